// Swim: probes, directly and by way of others, and probes that others ask for.
#include <algorithm>
#include <utility>

#include "daemon/core/mesh/swim/swim.h"

namespace weightmesh::swim {
namespace {

// Both in probe intervals.
constexpr int kSettlesAfter = 25;
constexpr double kSettledInterval = 1.5;

}  // namespace

void Swim::ProbeTick(absl::Time now, SwimActions* actions) {
  if (has_left()) return;
  std::vector<ProbeId> overdue;
  for (const auto& [id, probe] : probes_) {
    if (probe.deadline <= now) overdue.push_back(id);
  }
  for (ProbeId id : overdue) Fail(now, id, actions);

  if (now < next_probe_ || order_.size() == 0) return;
  JudgeSettled(now);
  if (is_settled_) return ProbeSuccessor(now, actions);
  next_probe_ = now + ScaledByHealth(options_.probe_interval, health_.score()) + 2 * backlog_;
  StartProbe(now, *Find(order_.Next()), actions);
}

void Swim::JudgeSettled(absl::Time now) {
  if (std::exchange(settling_digest_, digest()) != digest() || !suspicions_.empty()) {
    is_settled_ = false;
    settles_at_ = now + kSettlesAfter * options_.probe_interval;
  }
  if (now < settles_at_) return;
  settles_at_ = absl::InfiniteFuture();
  is_settled_ = living() >= options_.settled_nodes_min;
}

const Member& Swim::SuccessorOf(NodeId node) const {
  for (auto next = members().upper_bound(node);; ++next) {
    if (next == members().end()) next = members().begin();
    if (next->second.MayLive()) return next->second;
  }
}

// While data comes from the successor, the probe waits for the first gap.
void Swim::ProbeSuccessor(absl::Time now, SwimActions* actions) {
  const Member& successor = SuccessorOf(self_);
  next_probe_ = successor.heard_at + options_.probe_timeout;
  if (now < next_probe_) return;
  next_probe_ = now + kSettledInterval * ScaledByHealth(options_.probe_interval, health_.score()) +
                2 * backlog_;
  StartProbe(now, successor, actions);
}

// Only one node has probed the suspect, so those just before that one confirm it. Nobody has probed
// the suspect's own successor, which may have died with it.
void Swim::Unsettle(absl::Time now, const Member& suspect, SwimActions* actions) {
  if (!std::exchange(is_settled_, false) || has_left()) return;
  next_probe_ = now;
  const Member* near = &self();
  for (uint32_t k = 0; k <= options_.confirmations && near != &suspect; ++k)
    near = &SuccessorOf(near->info.node_id);
  if (near != &suspect) return;
  for (const Member* member : {near, &SuccessorOf(near->info.node_id)}) {
    if (member != &self()) StartProbe(now, *member, actions);
  }
}

void Swim::StartProbe(absl::Time now, const Member& member, SwimActions* actions) {
  const NodeId node = member.info.node_id;
  if (probes_.size() >= kOpenProbesMax || probe_of_.contains(node)) return;
  const ProbeId id{++last_probe_};
  OpenProbe probe;
  probe.node = node;
  const absl::Duration near = ScaledByHealth(options_.probe_timeout, health_.score());
  const absl::Duration timeout = TimeoutFor(node, near);
  // The direct and the indirect probe both take longer to a far node.
  probe.deadline =
      now + ScaledByHealth(options_.probe_interval, health_.score()) + 2 * (timeout - near);
  probes_.emplace(id, probe);
  probe_of_.emplace(node, id);
  actions->push_back(Probe{id, node, member.info.control_address, timeout, MakeMessage(node, 0)});
}

void Swim::ProbeAnswered(absl::Time now, ProbeId id, const Message& answer, SwimActions* actions) {
  NoticeStall(now);
  MergeAnswer(now, answer, actions);
  EndRelay(id, answer.from.node_id, actions);
  const auto found = probes_.find(id);
  if (found != probes_.end()) {
    // Another node may answer at this address.
    if (found->second.node == answer.from.node_id) {
      Succeed(id);
    } else {
      AskOthers(now, id, &found->second, actions);
    }
  }
  Schedule(now);
}

void Swim::ProbeFailed(absl::Time now, ProbeId id, SwimActions* actions) {
  NoticeStall(now);
  EndRelay(id, NodeId{}, actions);
  const auto found = probes_.find(id);
  if (found != probes_.end()) AskOthers(now, id, &found->second, actions);
  Schedule(now);
}

void Swim::EndRelay(ProbeId id, NodeId answered_by, SwimActions* actions) {
  const auto found = relays_.find(id);
  if (found == relays_.end()) return;
  const Relay relay = found->second;
  relays_.erase(found);
  actions->push_back(AnswerIndirectProbe{relay.call, answered_by == relay.target, Header()});
}

void Swim::AskOthers(absl::Time now, ProbeId id, OpenProbe* probe, SwimActions* actions) {
  if (!probe->direct) return;
  probe->direct = false;
  const Member* target = Find(probe->node);
  if (probe->excused || target == nullptr || probe->deadline <= now) return Fail(now, id, actions);
  const auto can_help = [&](NodeId node) {
    return node != probe->node && Find(node)->state == MemberState::kAlive;
  };
  const std::vector<NodeId> helpers = order_.Sample(options_.indirect_probes, can_help);
  if (helpers.empty()) return Fail(now, id, actions);
  probe->pending = probe->silent = static_cast<uint32_t>(helpers.size());
  for (NodeId helper : helpers) {
    actions->push_back(IndirectProbe{id, helper, Find(helper)->info.control_address, target->info,
                                     probe->deadline - now, MakeMessage(helper, 0)});
  }
}

void Swim::IndirectProbeAsked(absl::Time now, CallId call, const NodeInfo& target,
                              absl::Duration timeout, const Message& request,
                              SwimActions* actions) {
  NoticeStall(now);
  MergeMessage(now, request, actions);
  const Member* member = Find(target.node_id);
  // This node calls only nodes that it knows, so that nobody can use it to call any address.
  if (member == nullptr || target.node_id == self_ || relays_.size() >= kRelaysMax) {
    const bool ack = target.node_id == self_;
    actions->push_back(AnswerIndirectProbe{
        call, ack, MakeMessage(request.from.node_id, request.from.session, &request)});
    return Schedule(now);
  }
  const ProbeId id{++last_probe_};
  relays_.emplace(id, Relay{call, target.node_id});
  const absl::Duration timeout_max =
      TimeoutFor(target.node_id, options_.health_max * options_.probe_interval);
  actions->push_back(Probe{id, target.node_id, member->info.control_address,
                           RelayTimeout(std::clamp(timeout, absl::ZeroDuration(), timeout_max)),
                           MakeMessage(target.node_id, 0)});
  Schedule(now);
}

void Swim::IndirectProbeAnswered(absl::Time now, ProbeId id, bool ack, const Message& answer,
                                 SwimActions* actions) {
  NoticeStall(now);
  MergeAnswer(now, answer, actions);
  const auto found = probes_.find(id);
  if (found != probes_.end() && found->second.pending > 0) {
    --found->second.pending;
    --found->second.silent;
    if (ack) {
      Succeed(id);
    } else if (found->second.pending == 0) {
      Fail(now, id, actions);
    }
  }
  Schedule(now);
}

void Swim::IndirectProbeFailed(absl::Time now, ProbeId id, SwimActions* actions) {
  NoticeStall(now);
  const auto found = probes_.find(id);
  if (found != probes_.end() && found->second.pending > 0 && --found->second.pending == 0) {
    Fail(now, id, actions);
  }
  Schedule(now);
}

void Swim::Succeed(ProbeId id) {
  const auto found = probes_.find(id);
  health_.ProbeAnswered();
  probe_of_.erase(found->second.node);
  probes_.erase(found);
}

void Swim::Fail(absl::Time now, ProbeId id, SwimActions* actions) {
  const auto found = probes_.find(id);
  const OpenProbe probe = found->second;
  probe_of_.erase(probe.node);
  probes_.erase(found);
  if (probe.excused) return;
  health_.ProbeFailed(probe.silent);
  Member* member = table_.Find(probe.node);
  if (member == nullptr || !member->MayLive()) return;
  if (!Suspect(now, member, {self_}, actions)) return;
  table_.Changed(member);
  queue_.Push(probe.node);
}

}  // namespace weightmesh::swim
