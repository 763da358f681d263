// Spreads what an operator asks of one daemon to all daemons, and carries out what concerns this
// one.
//
// - An *order* asks a run's trainers to checkpoint or stop, or a drained daemon to accept trainers
//   again (*undrain*).
// - An *eviction* bans a machine from the mesh. Its daemon then *drains*: it refuses trainers, and
//   lets its replicas leave. An *admission* lifts the ban.
//
// Both travel in the regular status messages between daemons: Record is what this one sends, and
// Merge takes in another one's. After each change, Follow applies them here.
//
// Give and Change start an action for an operator who has called this daemon. On takes a local
// trainer's report, and Tick runs on a timer.
//
// A *run* is a named group of replicas that train one model, each in a *trainer* process. A *node*
// is one daemon. orders_ and evictions_ have what all daemons know of these, and peer_reports_ each
// other daemon's last status.
#include "daemon/core/steering/steering.h"

#include <algorithm>
#include <set>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/steering/machine_names.h"

namespace weightmesh {
namespace {

// How long after their last transfer the replicas of an evicted daemon may still take to leave.
constexpr absl::Duration kEvictionTimeout = absl::Seconds(5);

}  // namespace

Steering::Steering(std::string host_name, MachineId machine, NodeContext* context,
                   const LocalReplicas* replicas, Draining* draining, Job* job)
    : host_name_(std::move(host_name)),
      machine_(machine),
      context_(context),
      draining_(draining),
      job_(job),
      trainers_(context, replicas, &orders_) {}

// --- operators of this daemon ---

OrderId Steering::Give(Order order) {
  const NodeInfo& self = context_->self();
  order.origin = self.node_id;
  // The id is a hash of this daemon's process and a counter, so it is unique in the mesh.
  ++orders_given_;
  // MakeRunKey serves only as a hash function here.
  order.id =
      MakeRunKey(absl::StrCat(self.node_id.ToString(), " ", self.session, " ", orders_given_));
  Take(order);
  Follow();
  SpreadToAll();
  return order.id;
}

// Spreads an eviction or an admission. Returns false if nothing has changed, as when the table is
// full.
bool Steering::Change(const Eviction& row) {
  if (!Take(row)) return false;
  Follow();
  SpreadToAll();
  return true;
}

// Sends this daemon's status to all others at once, instead of with the next regular message.
void Steering::SpreadToAll() {
  context_->mesh().SpreadNews([this] {
    std::set<NodeId> all;
    for (const auto& [node, other] : peer_reports_) all.insert(node);
    return all;
  });
}

// --- other daemons, trainers and time ---

// The *readiness* says whether this daemon accepts trainers, and is kDraining while replicas are
// still leaving. is_evicted_ is as of the last Follow.
SteeringRecord Steering::Record() const {
  return {.host_name = host_name_,
          .readiness = draining_->readiness(),
          .is_evicted = is_evicted_,
          .trainers = trainers_.Report(),
          .orders = orders_.Report(context_->now()),
          .evictions = evictions_.Report()};
}

void Steering::Merge(const SyncMessage& message) {
  const SteeringRecord& theirs = message.steering;
  peer_reports_[message.self.node_id] = {.state = {.host_name = theirs.host_name,
                                                   .machine = message.job.machine,
                                                   .readiness = theirs.readiness,
                                                   .knows_eviction = theirs.is_evicted},
                                         .trainers = theirs.trainers,
                                         .reported_at = context_->now()};
  for (const Eviction& row : theirs.evictions) Take(row);
  for (const Order& order : theirs.orders) Take(order);
  NoteFailedStops(theirs.trainers);
  if (!theirs.evictions.empty() || !theirs.orders.empty()) Follow();
}

void Steering::On(const TrainerReported& event) {
  trainers_.Take(event.attach, event.report);
  NoteFailedStops(trainers_.Report());
  Follow();
}

void Steering::Tick() {
  orders_.ForgetOld(context_->now());
  std::erase_if(failed_stops_, [this](OrderId id) { return !orders_.all().contains(id); });
  Follow();
}

// Stores and logs an order if it is new. An undrain of this daemon is carried out here.
void Steering::Take(const Order& order) {
  if (!orders_.Add(context_->now(), order)) return;
  const std::string who = absl::StrCat("an operator at ", Describe(order.origin));
  if (order.kind != OrderKind::kUndrain) {
    const char* const what = order.kind == OrderKind::kStop ? " to stop" : " for a checkpoint";
    return context_->Inform(absl::StrCat(who, " asks run ", order.run_id, what,
                                         order.at_next_save ? " at its next save" : ""));
  }
  context_->Inform(absl::StrCat(who, " undrains ", Describe(order.target)));
  // The drain of an evicted daemon ends only with its admission.
  if (order.target != context_->self().node_id || is_evicted_) return;
  // Only a drain that had begun before the order ends, so an old order cannot end a later drain.
  draining_->End(/*begun_by=*/context_->now() - order.age);
}

// Stores and logs an eviction or an admission. Returns whether it has changed the table.
bool Steering::Take(const Eviction& row) {
  const bool was_evicted = evictions_.VersionOf(row.node) % 2 == 1;  // odd versions are evictions
  if (!evictions_.Merge(row)) return false;
  if (row.holds() != was_evicted) {
    context_->Inform(absl::StrCat("an operator has ", row.holds() ? "evicted " : "admitted ",
                                  DescribeMachine(row.node, row.host_name, row.control_address)));
  }
  return true;
}

std::string Steering::Describe(NodeId node) const {
  const Peer* peer = context_->mesh().Find(node);
  if (peer == nullptr && node != context_->self().node_id) return "node " + node.ToString();
  const NodeInfo& info = peer != nullptr ? peer->info : context_->self();
  return DescribeMachine(node, SteeringStateOf(node).host_name, info.control_address);
}

// Applies the orders and evictions to the local trainers, the drain and the launcher's job.
// trainers_ passes the orders on, and keeps the answers. job_ is that of the `weightmesh run`
// launcher that has started this daemon, if any.
void Steering::Follow() {
  // A trainer that attaches while its job or its run is being stopped gets the stop, too.
  trainers_.Follow([this](const Run& run) { return job_->is_told_to_stop() || IsStopping(run); });
  FollowEviction();
  // The launcher kills its trainers when it hears of an eviction. So it is told only after their
  // replicas have left.
  job_->Steer({.stopped_runs = StoppedRuns(),
               .trainer_stops = trainers_.AnyStops(),
               .is_evicted = is_evicted_ && draining_->readiness() != Readiness::kDraining});
}

// A trainer that could not save trains on. The orders that it has answered so have not stopped the
// run.
void Steering::NoteFailedStops(const std::vector<TrainerRow>& rows) {
  for (const TrainerRow& row : rows) {
    // A failed save withdraws the trainer's stop, so it then reports an error and no stop.
    if (row.status.stops || row.status.checkpoint_error.empty()) continue;
    for (const OrderId id : row.answered) {
      if (orders_.all().contains(id)) failed_stops_.insert(id);
    }
  }
}

// The runs that operators have stopped, without those in which a trainer could not save.
std::set<std::string> Steering::StoppedRuns() const {
  std::set<std::string> runs;
  for (const auto& [id, entry] : orders_.all()) {
    if (entry.order.kind == OrderKind::kStop && !failed_stops_.contains(id)) {
      runs.insert(entry.order.run_id);
    }
  }
  return runs;
}

// Drains this daemon when it is evicted. The admission ends that drain, but not one that had begun
// before for another reason.
void Steering::FollowEviction() {
  const bool is_evicted = IsEvicted(context_->self().node_id);
  if (std::exchange(is_evicted_, is_evicted) == is_evicted) return;
  if (is_evicted) {
    drains_for_eviction_ = !draining_->has_begun();
    if (drains_for_eviction_) {
      draining_->Begin({.deadline = kEvictionTimeout, .follows_progress = true});
    }
  } else if (drains_for_eviction_) {
    draining_->End(/*begun_by=*/context_->now());
  }
  SpreadToAll();
}

// Whether a reachable trainer of the run is obeying a stop.
bool Steering::IsStopping(const Run& run) const {
  return std::ranges::any_of(run.members(), [this](const auto& entry) {
    if (!context_->IsReachable(entry.second)) return false;
    const std::optional<TrainerRow> row = RowOf(entry.second);
    return row.has_value() && row->status.stops;
  });
}

// --- what is known ---

NodeSteeringState Steering::SteeringStateOf(NodeId node) const {
  if (node == context_->self().node_id) {
    return {host_name_, machine_, draining_->readiness(), is_evicted_};
  }
  const auto found = peer_reports_.find(node);
  return found == peer_reports_.end() ? NodeSteeringState{} : found->second.state;
}

// evictions_ has a row for each node that was ever evicted. Find returns one that currently bans
// the node or its machine.
bool Steering::IsEvicted(NodeId node) const {
  return !evictions_.all().empty() &&
         evictions_.Find(node, SteeringStateOf(node).machine) != nullptr;
}

// The status of the member's trainer. For a remote one it is from its daemon's last report.
std::optional<TrainerRow> Steering::RowOf(const Member& member) const {
  if (member.node == context_->self().node_id) return trainers_.Find(member.info.replica_id);
  const auto other = peer_reports_.find(member.node);
  if (other == peer_reports_.end()) return std::nullopt;
  const std::vector<TrainerRow>& rows = other->second.trainers;
  const auto found = std::ranges::find(rows, member.info.replica_id, &TrainerRow::replica);
  if (found == rows.end()) return std::nullopt;
  TrainerRow row = *found;
  // The checkpoint has aged since that report.
  if (!row.status.checkpoint_path.empty()) {
    row.status.checkpoint_age += context_->now() - other->second.reported_at;
  }
  return row;
}

}  // namespace weightmesh
