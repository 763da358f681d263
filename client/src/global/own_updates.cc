// Sends this replica's updates to the segments' owners, and settles them when the owner's step
// arrives (own_updates.h). From that it counts included and dropped updates, and measures the
// latency and the share of late updates, by which the replica finds out that its link is slow.
#include "client/src/global/own_updates.h"

#include <utility>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The weight of one sample in the moving average of the latency. Timeouts derive from it, so a
// higher weight would make them jumpy, and a lower one slow to follow the link.
constexpr double kLatencyRate = 0.1;
// The most seconds by which the pause between two probes of an overdue update grows. Frequent
// probes would load a slow link, and rare ones leave a lost update unnoticed.
constexpr double kProbePauseMax = 30;
// A fast trainer may be this many steps ahead of the others without any delay on its link.
constexpr uint64_t kLeadStepsMax = 8;

}  // namespace

void OwnUpdates::Submit(UpdateMessage update) {
  const uint32_t segment = update.segment;
  WEIGHTMESH_INVARIANT(!open_.contains(segment));
  update.version = context_.model.VersionOf(segment);
  Account& account = accounts_[segment];
  const uint32_t merged = std::exchange(account.merged, 0);
  update.tags = {{sender_, ++account.made}};
  if (update.is_merge && merged != 0)
    update.tags[0].count = account.made - (account.dropped - merged);
  open_[segment] = {std::move(update), context_.now};
  Settle(segment);
  Send(segment);
}

const UpdateMessage* OwnUpdates::Find(uint32_t segment) const {
  const auto found = open_.find(segment);
  return found == open_.end() ? nullptr : &found->second.update;
}

void OwnUpdates::Send(uint32_t segment) {
  const auto found = open_.find(segment);
  const PeerId to = context_.membership.targets()[segment];
  if (found == open_.end() || to == 0) return;
  UpdateMessage& update = found->second.update;
  if (!update.is_merge) update.version = context_.model.VersionOf(segment);
  found->second.overdue_at = context_.now + context_.ReplyTimeout();
  to == context_.membership.self() ? (void)owner_.Hold(to, update)
                                   : context_.outbox.Post(to, update);
}

void OwnUpdates::Settle(uint32_t segment) {
  const Record& record = context_.model.RecordOf(segment);
  Account& account = accounts_[segment];
  Counters& counts = context_.counts;
  const auto found = open_.find(segment);
  const bool closes = found != open_.end() && found->second.update.IsSettledBy(record);
  const uint32_t settled = account.made - (found != open_.end() && !closes ? 1 : 0);
  const Record::Sender* const recorded = record.Find(sender_);
  const uint32_t dropped =
      settled - std::min(settled, recorded != nullptr ? recorded->included : 0);
  if (closes) {
    const Open open = std::move(open_.extract(found).mapped());
    // The update is subtracted from x in either case. If it was included, the step brings it back.
    Change& change = context_.model.changes()[segment];
    if (open.is_in_weights) change.own = open.update.code;
    const uint64_t entered = dropped <= account.dropped ? 1 : 0;
    ++counts.settled_updates;
    counts.updates += entered;
    counts.late_updates += open.is_late ? entered : 0;
  }
  counts.dropped_updates += dropped;
  counts.dropped_updates -= std::exchange(account.dropped, dropped);
  account.merged = std::min(account.merged, dropped);
  WEIGHTMESH_INVARIANT(counts.late_updates <= counts.updates &&
                       counts.updates <= counts.settled_updates);
  WEIGHTMESH_INVARIANT(counts.dropped_updates <= counts.settled_updates);
}

void OwnUpdates::FollowCopy(uint32_t segment, bool merges) {
  if (const auto found = open_.find(segment); found != open_.end()) found->second.is_late = true;
  Account& account = accounts_[segment];
  const uint32_t before = account.dropped;
  Settle(segment);
  if (merges && account.dropped > before) account.merged += account.dropped - before;
}

void OwnUpdates::Judge(bool is_late) {
  // A joiner's updates are delayed by the copies that it fetches, which says nothing about its
  // link.
  const Peer* const own = context_.membership.own();
  if (own != nullptr && own->is_quantized && !own->is_slow) return;
  // The average covers about one exchange of the whole model, and at least 16 updates. A large
  // model sends hundreds of updates in one training step, and one late step must not make it slow.
  const uint32_t segments = context_.model.layout().count();
  judged_ = std::min(judged_ + 1, std::max(std::clamp(segments, 16U, 256U), segments / 4));
  lateness_ += ((is_late ? 1 : 0) - lateness_) / judged_;
}

// A replica with a full downlink makes few updates, so their lateness alone would take minutes to
// show the problem. Steps that arrive long after they were made show it sooner. The first exchange
// is ignored, because all updates of a run's start leave at once and queue on any link.
bool OwnUpdates::HasQueued(const StepMessage& step) const {
  const uint64_t local_steps = step.local_steps / step.tags.size();
  return accounts_[step.segment].made > 1 && !context_.membership.Owns(step.segment) &&
         context_.trainer.step > step.run_step + local_steps + kLeadStepsMax;
}

void OwnUpdates::FollowStep(const StepMessage& step) {
  const auto found = open_.find(step.segment);
  const bool is_in =
      found != open_.end() && ContainsUpdate(step.tags, found->second.update.tags.front());
  // Missing a step shows that this replica is slow only if most replicas have made it into that
  // step.
  const bool is_of_most = 2 * step.tags.size() > context_.membership.peers().size();
  // A slow replica sends only what its link carries, so an update that it has not made counts as
  // late.
  if (context_.is_left_out() && is_of_most && found == open_.end()) Judge(true);
  if (!context_.is_left_out() && is_of_most && !is_in && HasQueued(step)) Judge(true);
  if (found == open_.end()) return Settle(step.segment);
  Open& open = found->second;
  const bool is_usual = open.update.consensus == 0 && open.update.is_training();
  if (is_usual && !open.is_late && (is_in || is_of_most) &&
      !context_.membership.Owns(step.segment)) {
    open.is_late = !is_in;
    Judge(open.is_late);
  }
  // One sample is capped, because a pause of the whole run says little about the next exchange.
  const double latency = std::min(context_.now - open.since, 0.1 + 3 * context_.latency);
  if (is_in && is_usual) context_.latency += kLatencyRate * (latency - context_.latency);
  Settle(step.segment);
}

void OwnUpdates::Detach() {
  for (auto& [segment, open] : open_) open.is_in_weights = false;
}

void OwnUpdates::EnterConsensus() {
  const double end = context_.now + kProbePauseMax + context_.OverloadAllowance();
  for (auto& [segment, open] : open_) open.overdue_at = std::min(open.overdue_at, end);
}

void OwnUpdates::LeaveConsensus() {
  for (auto& [segment, open] : open_) {
    open.update.consensus_members = 0;
    if (std::exchange(open.update.consensus, 0) != 0) Send(segment);
  }
}

std::vector<uint32_t> OwnUpdates::TakeOverdue() {
  std::vector<uint32_t> overdue;
  for (const uint32_t segment : round_robin_.Next(open_)) {
    Open& open = open_.at(segment);
    if (context_.now < open.overdue_at) continue;
    open.overdue_at = context_.now + context_.ReplyTimeout() +
                      std::min((context_.now - open.since) / 4, kProbePauseMax);
    overdue.push_back(segment);
  }
  return overdue;
}

}  // namespace weightmesh::client::global
