// The rules by which a launcher's Job (job.h) lets trainers start ("found") a run: how many must be
// there, whose settings count, and when waiting for the missing ones is hopeless. It also words
// those reasons for the user.
#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/core/job/job.h"

namespace weightmesh {
namespace {

// The machines of a running job call its first machine once a second. TCP may repeat their first
// packet only after 4 s, but not if the way to this machine has been open for a while.
constexpr absl::Duration kCalledWithin = absl::Seconds(5);
constexpr absl::Duration kCalledSoonWithin = absl::Seconds(2);
// A daemon that its launcher starts again is back within this time.
constexpr absl::Duration kLostAfter = absl::Seconds(10);
// After this time a launch that has never trained may be one that runs no trainer.
constexpr absl::Duration kTrainerAwaited = absl::Seconds(10);
// The processes of a group come to their runs within this time.
constexpr absl::Duration kWarnsAfter = absl::Seconds(3);

bool IsOn(const Run& run, const std::vector<ReplicaId>& replicas, NodeId node) {
  return std::ranges::any_of(
      replicas, [&](ReplicaId replica) { return run.members().at(replica).node == node; });
}

bool HasTrainedWeights(const Run& run, const std::vector<ReplicaId>& waiting) {
  return std::ranges::any_of(waiting, [&](ReplicaId replica) {
    const ReplicaInfo& info = run.members().at(replica).info;
    return info.first_step > 0 && !info.is_foreign;
  });
}

bool AwaitsStart(const Run& run) { return !run.started() && !run.config().is_transfer; }

}  // namespace

std::string Job::Refusal(const std::string& run_id, const RunConfig& config) {
  if (config.is_transfer) return "";
  const bool has_stopped = HasStopped();
  const bool is_next_run =
      launch_.opens && record_.has_trained && !record_.runs.contains(MakeRunKey(run_id));
  if (is_next_run || !(has_stopped || state_.is_over)) return "";
  state_.has_refused = true;
  NotifyLauncherOfChange();
  if (has_stopped) return "an operator has stopped the job. The same commands resume it";
  return absl::StrCat("the job has ended: another trainer has finished it, and no replica of run ",
                      run_id, " is left to join. Start the first machine again for a new job");
}

std::string Job::Obstacle(const Run& run, const std::vector<ReplicaId>& waiting) const {
  if (!is_launched() || run.config().is_transfer) return "";
  const std::map<NodeId, const Other*> present = Present();
  const absl::Duration listens = present.empty() ? kCalledWithin : kCalledSoonWithin;
  if (launch_.may_return && context_->now() < started_at_ + listens) {
    return "listens whether the job is running already";
  }
  const bool has_run = record_.runs.contains(run.key());
  if ((record_.ends_at != 0 || is_told_to_stop()) && (has_run || !record_.has_trained))
    return "waits for the end of the job";

  const bool is_patient = context_->now() < waits_since_ + kTrainerAwaited;
  bool has_first_node = launch_.opens && IsOn(run, waiting, context_->self().node_id);
  std::string absent;
  for (const auto& [node, other] : present) {
    if (IsOn(run, waiting, node)) {
      has_first_node |= other != nullptr && (other->opens || other->machine == 0);
    } else if (other == nullptr || (other->trainers > 0 && (other->has_trained || is_patient))) {
      absent = context_->mesh().Find(node)->info.control_address;
    } else if (other->opens && other->trainers > 0) {
      // The first machine has asked for this many replicas, and only relays.
      has_first_node |= !has_begun() && run.config().replicas_min > 1;
    }
  }
  if (has_first_node && !has_run) return "";
  const bool is_later_run = has_begun() && !has_run;
  if (!has_first_node && !is_later_run && !HasTrainedWeights(run, waiting)) {
    return "waits for a trainer of the job's first machine, or for one with a checkpoint: a "
           "machine "
           "that joins does not begin from untrained weights";
  }
  // That trainer may have left the run with better weights, and be about to finish.
  if (!absent.empty()) return absl::StrCat("waits until the trainer at ", absent, " comes or ends");
  return "";
}

bool Job::Resumes(const Run& run, const std::vector<ReplicaId>& waiting) const {
  return record_.runs.contains(run.key()) && HasTrainedWeights(run, waiting);
}

// A run that has lost all of its replicas goes on from a checkpoint with the machines that are
// left.
size_t Job::FoundersNeeded(const Run& run, const std::vector<ReplicaId>& waiting) const {
  const size_t wanted = run.config().replicas_min;
  return Resumes(run, waiting) ? std::clamp<size_t>(TrainersPresent(), 1, wanted) : wanted;
}

bool Job::DecidesSettings(NodeId node) const {
  if (!has_open_settings()) return false;
  if (node == context_->self().node_id) return launch_.opens;
  const auto other = others_.find(node);
  return !launch_.opens && other != others_.end() && other->second.opens;
}

bool Job::HasSettings(const Run& run) const {
  return std::ranges::any_of(run.members(), [this](const auto& entry) {
    return DecidesSettings(entry.second.node) && context_->IsReachable(entry.second);
  });
}

size_t Job::TrainersPresent() const {
  size_t trainers = launch_.trainers;
  for (const auto& [node, other] : Present()) {
    trainers += other == nullptr || other->machine == 0 ? 1 : other->trainers;
  }
  return trainers;
}

// A trainer that will not come, or nothing. Unless the machines are fixed, another machine's launch
// may be started again. This one must end for that.
std::string Job::DescribeLoss() const {
  if (!launch_.is_fixed) return has_begun() ? "" : launch_.failure;
  if (!record_.failure.empty()) return record_.failure;
  for (const auto& [node, other] : others_) {
    const Peer* peer = context_->mesh().Find(node);
    if (peer != nullptr && peer->silent() && other.trainers > 0 &&
        context_->now() >= peer->silence->since + kLostAfter) {
      return absl::StrCat("the machine at ", peer->info.control_address, " is gone");
    }
  }
  return "";
}

std::string Job::WhyHopeless() const {
  std::string loss = DescribeLoss();
  if (loss.empty() || record_.ends_at != 0) return "";
  const bool has_first_node =
      (launch_.opens && launch_.trainers > 0) ||
      std::ranges::any_of(Present(), [](const auto& entry) {
        const Other* other = entry.second;
        return other == nullptr || other->machine == 0 || (other->opens && other->trainers > 0);
      });
  for (const auto& [run_id, run] : runs_) {
    if (!AwaitsStart(*run)) continue;
    const std::vector<ReplicaId> waiting = context_->ReachableWaiting(*run);
    if (waiting.empty()) continue;
    const size_t may_come = std::max(waiting.size(), TrainersPresent());
    const bool is_later_run = has_begun() && !record_.runs.contains(run->key());
    const bool may_begin = has_first_node || is_later_run || HasTrainedWeights(*run, waiting);
    if (!may_begin || may_come < FoundersNeeded(*run, waiting)) return loss;
  }
  return "";
}

// Warns if a replica waits here, and a trainer of the job is in another run instead.
void Job::WarnOfOtherRuns() {
  const NodeId self = context_->self().node_id;
  const auto waits = std::ranges::find_if(runs_, [&](const auto& entry) {
    const Run& run = *entry.second;
    return AwaitsStart(run) && IsOn(run, context_->ReachableWaiting(run), self);
  });
  const absl::Time now = context_->now();
  waits_since_ = waits == runs_.end() ? absl::InfiniteFuture() : std::min(waits_since_, now);
  if (now < waits_since_ + kWarnsAfter) return;
  const Run& own = *waits->second;
  // The ranks of a sharded replica have a run each. So only a launch that is alone is judged, too.
  const bool is_alone = launch_.opens && launch_.replicas == 0;
  for (const auto& [run_id, run] : runs_) {
    const bool has_left_it = run->started() && run->HasMemberOn(self);
    if (run.get() == &own || run->config().is_transfer || has_left_it) continue;
    for (const auto& [id, member] : run->members()) {
      if (!context_->IsReachable(member) || (own.HasMemberOn(member.node) && !is_alone)) continue;
      if (warned_.size() >= kJobRunsMax || !warned_.insert(own.key()).second) return;
      context_->Warn(absl::StrCat("a trainer here waits in run ", own.run_id(), ", but ",
                                  member.info.name, " is in run ", run_id,
                                  ": give all trainers of the job the same run_id and the same "
                                  "WEIGHTMESH_RUN_ID, or none"));
    }
  }
}

}  // namespace weightmesh
