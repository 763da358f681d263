// Handles an operator's gRPC calls to checkpoint or stop a run. Both make the trainers save.
//
// 1. BeginSave finds the run, checks that its trainers can obey, and gives an *order*, which
//    Steering spreads to all daemons. A stop is refused unless all trainers can obey it.
// 2. Each daemon reports a TrainerRow for each of its trainers, with the orders that it has
//    answered.
// 3. UpdateSaves collects those, until each replica has answered or is lost, or the caller's time
//    is over.
//
// steer_calls_machines.cc has the calls about machines.
//
// On begins a call, and keeps it in calls_. AnswerFinished runs on all news and on a timer, and
// answers each call exactly once. A Call has its `order`, the `result` so far, and in seen_at the
// time at which each replica was last reachable. A stop `at_next_save` lets the trainers go on
// until their script writes its own next checkpoint. steering_->RowOf is a trainer's last
// TrainerRow, in which has_stopped says that it has saved for a stop.
#include "daemon/core/steering/steer_calls.h"

#include <algorithm>
#include <optional>
#include <set>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {
namespace {

// A replica counts as lost after it has been unreachable for this long. One that rejoins its run is
// gone for a moment, and may still answer afterwards.
constexpr absl::Duration kReturnAwaited = absl::Seconds(3);
// A trainer that has joined reports within this many gossip rounds that it takes requests.
constexpr uint64_t kRoundsUntilReport = 2;

bool IsActionOnRun(SteerAction action) {
  return action == SteerAction::kCheckpoint || action == SteerAction::kStop;
}

// Whether the member may just not have reported yet that it takes requests.
bool HasJustJoined(const Run& run, const Member& member) {
  const Round first = member.info.active_from;  // kNoRound unless it has joined late
  return first != kNoRound && Value(run.newest_round()) <= Value(first) + kRoundsUntilReport;
}

// Words the problem of the first replica that cannot obey, and names all that have the same one.
std::string DescribeUnable(const std::vector<ReplicaSave>& replicas) {
  std::vector<std::string> names;
  std::string problem;
  for (const ReplicaSave& replica : replicas) {
    if (replica.state != SaveState::kUnable) continue;
    if (names.empty()) problem = replica.problem;
    if (replica.problem == problem) names.push_back(replica.name);
  }
  return names.empty() ? "" : absl::StrCat(problem, " (", ListNames(names), ")");
}

}  // namespace

void SteerCalls::On(const SteerRequested& event) {
  const SteerRequest& request = event.request;
  Call call{.action = request.action,
            .deadline = context_->now() + request.wait,
            .at_next_save = request.at_next_save};
  absl::Status begun = absl::ResourceExhaustedError(absl::StrCat(
      kSteerCallsMax, " actions wait for their results here; try again later, or elsewhere"));
  if (calls_.size() < kSteerCallsMax) {
    begun = IsActionOnRun(request.action) ? BeginSave(request.name, &call)
                                          : BeginOnMachine(request.name, &call);
  }
  if (!begun.ok()) return context_->Emit(AnswerSteer{event.call, begun});
  calls_.emplace(event.call, std::move(call));
  AnswerFinished();
}

void SteerCalls::AnswerFinished() {
  for (auto entry = calls_.begin(); entry != calls_.end();) {
    Call& call = entry->second;
    const bool is_finished = IsActionOnRun(call.action) ? UpdateSaves(&call) : UpdateNodes(&call);
    if (is_finished || context_->now() >= call.deadline) {
      context_->Emit(AnswerSteer{entry->first, std::move(call.result)});
      entry = calls_.erase(entry);
    } else {
      ++entry;
    }
  }
}

// Whether an operator still waits for the result of a stop.
bool SteerCalls::AwaitsStop() const {
  return std::ranges::any_of(
      calls_, [](const auto& entry) { return entry.second.action == SteerAction::kStop; });
}

// Whether the replica takes part in the run's rounds, and its daemon is not known to be dead.
bool SteerCalls::Trains(const Member& member) const {
  return TakesPart(member.info.state) && !member.host_gone;
}

bool SteerCalls::HasStopped(const Member& member) const {
  const std::optional<TrainerRow> row = steering_->RowOf(member);
  return row.has_value() && row->has_stopped;
}

// Resolves the operator's name for a run. An empty name means the only one. The shards of an FSDP2
// model count as one run. A run that has stopped counts, too, so that a repeated stop gets the same
// answer.
absl::StatusOr<std::string> SteerCalls::FindRun(const std::string& name) const {
  std::set<std::string> training;
  std::set<std::string> stopped;
  for (const auto& [run_id, run] : runs_) {
    if (run->config().is_transfer) continue;  // it only copies data
    for (const auto& [replica, member] : run->members()) {
      if (Trains(member)) training.emplace(WithoutShard(run_id));
      if (HasStopped(member)) stopped.emplace(WithoutShard(run_id));
    }
  }
  std::string unsharded_name(WithoutShard(name));
  if (training.contains(unsharded_name) || stopped.contains(unsharded_name)) return unsharded_name;
  const std::set<std::string>& known = training.empty() ? stopped : training;
  if (known.empty()) return absl::FailedPreconditionError("no run trains in this mesh");
  if (name.empty() && known.size() == 1) return *known.begin();
  const std::string list = ListNames({known.begin(), known.end()});
  if (name.empty()) return absl::InvalidArgumentError("name one of the runs: " + list);
  return absl::NotFoundError(absl::StrCat("no run named \"", CleanText(name, kHostNameBytesMax),
                                          "\" trains; there are ", list));
}

// Why the member's trainer cannot obey an order, for the operator. Empty if it can.
std::string SteerCalls::WhyUnable(const Member& member) const {
  if (!context_->IsReachable(member)) return "";  // it may come back, and answer then
  if (steering_->SteeringStateOf(member.node).readiness == Readiness::kUnknown) {
    return "its daemon has not reported yet: try again";
  }
  const std::optional<TrainerRow> row = steering_->RowOf(member);
  if (row.has_value() && row->status.is_steerable) return "";
  return "the trainer takes no requests: it needs Mesh(checkpoint=), a MeshCallback or "
         "weightmesh_poll_requests, and must have begun to train";
}

// Lists the run's replicas in the call's result, and gives the order if they can obey it.
absl::Status SteerCalls::BeginSave(const std::string& name, Call* call) {
  const absl::StatusOr<std::string> found = FindRun(name);
  if (!found.ok()) return found.status();
  const bool stops = call->action == SteerAction::kStop;
  std::vector<ReplicaSave>& replicas = call->result.replicas;
  bool any_trains = false;
  for (const auto& [run_id, run] : runs_) {
    if (WithoutShard(run_id) != *found || run->config().is_transfer) continue;
    for (const auto& [replica, member] : run->members()) {
      // A repeated stop also reports the checkpoints of the replicas that have stopped already.
      const bool is_listed = Trains(member) || (stops && HasStopped(member));
      if (!is_listed) continue;
      any_trains |= Trains(member);
      // A replica that has just joined counts as able, or its join would make the whole stop fail.
      const std::string problem = stops && HasJustJoined(*run, member) ? "" : WhyUnable(member);
      replicas.push_back({.run_id = run_id,
                          .name = member.info.name,
                          .node = member.node,
                          .host_name = steering_->SteeringStateOf(member.node).host_name,
                          .state = problem.empty() ? SaveState::kPending : SaveState::kUnable,
                          .problem = problem});
    }
  }
  if (replicas.empty()) return absl::FailedPreconditionError("run " + *found + " has stopped");
  std::ranges::stable_sort(replicas, {}, &ReplicaSave::name);
  const std::string unable = DescribeUnable(replicas);
  if (stops && !unable.empty()) {
    return absl::FailedPreconditionError(absl::StrCat(
        "run ", *found, " trains on, because not all of its replicas can stop: ", unable));
  }
  if (!std::ranges::contains(replicas, SaveState::kPending, &ReplicaSave::state)) {
    return absl::FailedPreconditionError(
        absl::StrCat("no trainer of run ", *found, " can write a checkpoint: ", unable));
  }
  call->result.run_id = *found;
  call->seen_at.assign(replicas.size(), context_->now());
  const OrderKind kind = stops ? OrderKind::kStop : OrderKind::kCheckpoint;
  // If all have stopped already, the call only reports their checkpoints.
  if (any_trains)
    call->order =
        steering_->Give({.kind = kind, .run_id = *found, .at_next_save = call->at_next_save});
  return absl::OkStatus();
}

// Updates each pending replica from its daemon's last report. Returns whether none is pending.
bool SteerCalls::UpdateSaves(Call* call) const {
  bool is_finished = true;
  for (size_t k = 0; k < call->result.replicas.size(); ++k) {
    ReplicaSave& save = call->result.replicas[k];
    // A wait for the next save is long enough for a lost replica to come back.
    if (call->at_next_save && save.state == SaveState::kLost) save.state = SaveState::kPending;
    if (save.state != SaveState::kPending) continue;
    Run* const run = runs_.Find(save.run_id);
    const Member* member =
        run == nullptr ? nullptr : run->Find(MakeReplicaId(save.run_id, save.name));
    const std::optional<TrainerRow> row =
        member == nullptr ? std::nullopt : steering_->RowOf(*member);
    if (member != nullptr && context_->IsReachable(*member)) call->seen_at[k] = context_->now();
    const bool has_answered =
        row.has_value() && (row->has_stopped || std::ranges::contains(row->answered, call->order));
    if (has_answered) {
      save.problem = row->status.checkpoint_error;
      save.state = save.problem.empty() ? SaveState::kSaved : SaveState::kFailed;
      if (save.state == SaveState::kFailed) continue;
      save.step = row->status.checkpoint_step;
      save.path = row->status.checkpoint_path;
      save.resume_step = row->status.resume_step;
    } else if (context_->now() >= call->seen_at[k] + kReturnAwaited) {
      save.state = SaveState::kLost;
      save.problem = member != nullptr && IsLive(member->info.state)
                         ? "its daemon does not answer"
                         : "it has left the run or died, without an answer";
    } else {
      save.problem = row.has_value() && row->status.stops_at_next_save
                         ? "it stops at its script's next checkpoint; a plain `stop` ends it now"
                         : "it has not answered yet, and saves after its present step";
      is_finished = false;
    }
  }
  return is_finished;
}

}  // namespace weightmesh
