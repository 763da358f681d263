// Handles an operator's gRPC calls about a machine:
//
// - *Evict* bans it from the mesh. Its replicas leave, and its daemons refuse trainers.
// - *Admit* lifts that ban.
// - *Undrain* lets a daemon accept trainers again after a *drain*, in which its replicas have left.
//
// Each call finds the machine's daemons by name, and hands the action to Steering, which spreads it
// to all daemons. It then waits until the machine's own daemons confirm it in their status.
//
// BeginOnMachine starts a call. UpdateNodes then runs on all news, until it returns true or the
// caller's time is over. A *node* is one daemon. `machine` is an id that all daemons of one
// machine's launchers share, or 0. steering_->evictions().Find returns a row that currently bans
// the node or its machine. SteeringStateOf is what a daemon last said of itself: whether it knows
// that it is evicted, and its *readiness*. That is kOpen if it accepts trainers, kDraining and then
// kDrained in a drain, and kEnding if its process ends after the drain.
#include <map>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/steering/steer_calls.h"

namespace weightmesh {
namespace {

// An eviction counts as complete once the daemon has been silent for this long, even if it has not
// heard of it.
constexpr absl::Duration kSilenceOfGone = absl::Seconds(5);

absl::Status CannotSteer(const NamedNode& node, absl::string_view why) {
  return absl::FailedPreconditionError(
      absl::StrCat(DescribeMachine(node.node, node.host_name, node.control_address), " ", why));
}

}  // namespace

bool SteerCalls::Answers(NodeId node) const {
  const Peer* peer = context_->mesh().Find(node);
  return node == context_->self().node_id || (peer != nullptr && !peer->silent());
}

// All daemons that an operator can name, with their names. The mesh forgets a daemon that is gone,
// but an evicted one must stay nameable, so that it can be admitted again.
std::vector<NamedNode> SteerCalls::AllNodes() const {
  std::map<NodeId, NamedNode> nodes;
  const auto add = [&](const NodeInfo& info) {
    const NodeSteeringState state = steering_->SteeringStateOf(info.node_id);
    nodes[info.node_id] = {.node = info.node_id,
                           .machine = state.machine,
                           .host_name = state.host_name,
                           .control_address = info.control_address,
                           .answers = Answers(info.node_id)};
  };
  add(context_->self());
  for (const auto& [node, peer] : context_->mesh().peers()) add(peer.info);
  for (const auto& [node, row] : steering_->evictions().all()) {
    if (Answers(node)) continue;
    nodes[node] = {node, row.machine, row.host_name, row.control_address};
  }
  for (const auto& [run_id, run] : runs_) {
    for (const auto& [replica, member] : run->members()) {
      const auto host = nodes.find(member.node);
      if (host != nodes.end()) host->second.replica_names.push_back(member.info.name);
    }
  }
  std::vector<NamedNode> all;
  all.reserve(nodes.size());
  for (auto& [node, named] : nodes) all.push_back(std::move(named));
  return all;
}

// Starts the action on each daemon of the machine, unless one of them has not reported yet.
absl::Status SteerCalls::BeginOnMachine(const std::string& name, Call* call) {
  const bool means_self = name.empty() && call->action == SteerAction::kUndrain;
  // The operator may name a machine by a daemon's id, host name or address, or by one of its
  // replicas.
  const absl::StatusOr<std::vector<NamedNode>> found =
      FindMachine(means_self ? context_->self().node_id.ToString() : name, AllNodes());
  if (!found.ok()) return found.status();
  for (const NamedNode& node : *found) {
    // An evicted daemon that is gone has no readiness either, but a row with a version above 0.
    const bool is_unheard =
        steering_->SteeringStateOf(node.node).readiness == Readiness::kUnknown &&
        steering_->evictions().VersionOf(node.node) == 0;
    if (is_unheard && call->action != SteerAction::kAdmit) {
      return CannotSteer(node, "has not reported to this daemon yet; try again");
    }
  }
  for (const NamedNode& node : *found) {
    absl::Status begun;
    if (call->action == SteerAction::kEvict) begun = Evict(node);
    if (call->action == SteerAction::kAdmit) Admit(node);
    if (call->action == SteerAction::kUndrain) begun = Undrain(node);
    if (!begun.ok()) return begun;
    call->result.nodes.push_back({node.node, node.host_name, node.control_address});
  }
  return absl::OkStatus();
}

// An eviction is a row with a version that counts the changes: odd is evicted, and even admitted.
absl::Status SteerCalls::Evict(const NamedNode& node) {
  const Evictions& evictions = steering_->evictions();
  if (evictions.Find(node.node, node.machine) != nullptr) return absl::OkStatus();
  // Change fails only if the table of evictions is full.
  if (steering_->Change({node.node, node.machine, node.host_name, node.control_address,
                         evictions.VersionOf(node.node) + 1})) {
    return absl::OkStatus();
  }
  return absl::ResourceExhaustedError(absl::StrCat(
      kEvictionsMax, " machines are evicted already; admit one that no longer exists"));
}

// Several rows may evict the daemon, one for each daemon of its machine.
void SteerCalls::Admit(const NamedNode& node) {
  while (const Eviction* row = steering_->evictions().Find(node.node, node.machine)) {
    Eviction admitted = *row;
    ++admitted.version;
    steering_->Change(admitted);
  }
}

// This daemon may not have heard of a recent drain yet, so it gives the order in any case.
absl::Status SteerCalls::Undrain(const NamedNode& node) {
  if (steering_->evictions().Find(node.node, node.machine) != nullptr) {
    return CannotSteer(node, "is evicted; admit it instead");
  }
  if (steering_->SteeringStateOf(node.node).readiness == Readiness::kEnding) {
    return CannotSteer(node, "drains because its daemon ends; start that again");
  }
  steering_->Give({.kind = OrderKind::kUndrain, .target = node.node});
  return absl::OkStatus();
}

// Whether the action is complete at `node`. It is when:
//
// - after an undrain, the daemon accepts trainers;
// - after an admission, it no longer takes itself for evicted, or does not answer;
// - after an eviction, its replicas have left, or it is ending or gone.
bool SteerCalls::IsConfirmed(SteerAction action, NodeId node) const {
  const NodeSteeringState state = steering_->SteeringStateOf(node);
  const bool answers = Answers(node);
  if (action == SteerAction::kUndrain) return answers && state.readiness == Readiness::kOpen;
  if (action == SteerAction::kAdmit) return !answers || !state.knows_eviction;
  const Peer* peer = context_->mesh().Find(node);
  const bool is_gone =
      !answers && (peer == nullptr || context_->now() >= peer->silence->since + kSilenceOfGone);
  return is_gone || state.readiness == Readiness::kEnding ||
         (state.knows_eviction && state.readiness == Readiness::kDrained);
}

// Updates the result for each daemon. Returns whether all have confirmed the action, or do not
// answer.
bool SteerCalls::UpdateNodes(Call* call) const {
  bool is_finished = true;
  for (SteeredNode& node : call->result.nodes) {
    if (IsConfirmed(call->action, node.node)) {
      node.problem = "";
    } else if (Answers(node.node)) {
      node.problem = "its daemon has not confirmed it yet";
      is_finished = false;
    } else {
      node.problem = "its daemon does not answer, and is told when it does again";
    }
  }
  return is_finished;
}

}  // namespace weightmesh
