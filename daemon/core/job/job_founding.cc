// Decides whether the trainers of a `weightmesh run` job may start (*found*) a training run, and
// words the reasons for the user if not. A *launch* is one execution of that command on one
// machine. The job's *first machine* (the one that `opens`) starts it, and the others are told to
// join. A *run* is a named group of replicas that train one model, and a job may have several.
//
// A run that starts at the wrong time could overwrite a trained model. So these rules hold:
//
// - No trainer enters a job that has finished or was stopped.
// - A first machine that may have restarted first listens whether its job is still running.
// - The first run needs a trainer of the first machine, or trained weights from a checkpoint.
// - A run that resumes needs only the machines that are left.
// - Waiting is *hopeless* if a trainer that the run needs has failed for good.
//
// Refusal is asked when a trainer attaches, Obstacle and FoundersNeeded while it waits for the
// start, and WhyHopeless and WarnOfOtherRuns on a timer. They read this state:
//
// - launch_: this machine's launch. `trainers` counts those that run or will be started. may_return
//   says that the job may be running already. is_fixed means a fixed set of machines, as under
//   Slurm.
// - record_: `runs` has the job's runs that have started, and the job *has begun* once there is
//   one. ends() is true once a trainer has finished. has_trained says that this machine has been
//   in a started run.
// - others_: the other daemons' launches. Present() has those that answer, with null for one whose
//   record has not come yet.
// - waits_since_: since when a replica here waits for a start. WarnOfOtherRuns keeps it.
#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/core/job/job.h"

namespace weightmesh {
namespace {

// How long a first machine listens for its running job, whose machines call it once a second. TCP
// may repeat their first packet only after 4 s. The shorter time applies once any daemon has
// answered, because the way to this machine is then open.
constexpr absl::Duration kCalledWithin = absl::Seconds(5);
constexpr absl::Duration kCalledSoonWithin = absl::Seconds(2);
// A silent machine counts as gone after this time. A daemon that its launcher starts again is back
// sooner.
constexpr absl::Duration kLostAfter = absl::Seconds(10);
// How long a run waits for the trainer of a launch that has never trained. Its command may be one
// that runs no trainer at all.
constexpr absl::Duration kTrainerAwaited = absl::Seconds(10);
// WarnOfOtherRuns waits this long, because the processes of one machine attach one by one.
constexpr absl::Duration kWarnsAfter = absl::Seconds(3);

// Whether one of `replicas` is on the daemon `node`.
bool IsOn(const Run& run, const std::vector<ReplicaId>& replicas, NodeId node) {
  return std::ranges::any_of(
      replicas, [&](ReplicaId replica) { return run.members().at(replica).node == node; });
}

// Whether a waiting replica comes with a checkpoint of this very run. A *foreign* one is from
// another run.
bool HasTrainedWeights(const Run& run, const std::vector<ReplicaId>& waiting) {
  return std::ranges::any_of(waiting, [&](ReplicaId replica) {
    const ReplicaInfo& info = run.members().at(replica).info;
    return info.first_step > 0 && !info.is_foreign;
  });
}

// Runs that only copy data (is_transfer) are exempt from all rules of this file.
bool AwaitsStart(const Run& run) { return !run.started() && !run.config().is_transfer; }

}  // namespace

// Returns why a trainer may not enter the run, or an empty string, and tells the launcher of a
// refusal. After one run has ended, the first machine's script may still begin another one.
std::string Job::Refusal(const std::string& run_id, const RunConfig& config) {
  if (config.is_transfer) return "";
  const bool has_stopped = HasStopped();  // by an operator, and no replica trains any more
  const bool is_next_run =
      launch_.opens && record_.has_trained && !record_.runs.contains(MakeRunKey(run_id));
  if (is_next_run || !(has_stopped || state_.is_over)) return "";  // is_over: it has finished
  state_.has_refused = true;
  NotifyLauncherOfChange();
  if (has_stopped) return "an operator has stopped the job. The same commands resume it";
  return absl::StrCat("the job has ended: another trainer has finished it, and no replica of run ",
                      run_id, " is left to join. Start the first machine again for a new job");
}

// Returns what the replicas `waiting` must still wait for before they start `run`, or an empty
// string.
std::string Job::Obstacle(const Run& run, const std::vector<ReplicaId>& waiting) const {
  if (!is_launched() || run.config().is_transfer) return "";
  const std::map<NodeId, const RemoteLaunch*> present = Present();
  const absl::Duration listen_time = present.empty() ? kCalledWithin : kCalledSoonWithin;
  if (launch_.may_return && context_->now() < started_at_ + listen_time) {
    return "listens whether the job is running already";
  }
  const bool has_started_before = record_.runs.contains(run.key());
  // The job is ending or being stopped. Only a machine that has trained may still start a new run.
  if ((ends() || is_told_to_stop()) && (has_started_before || !record_.has_trained))
    return "waits for the end of the job";

  // A launch that has never trained may run no trainer at all, so it is awaited only for a while.
  const bool awaits_untried_launches = context_->now() < waits_since_ + kTrainerAwaited;
  const auto may_bring_trainer = [&](const RemoteLaunch* other) {
    if (other == nullptr) return true;  // its record has not come yet
    return other->trainers > 0 && (other->has_trained || awaits_untried_launches);
  };
  // Look for a trainer of the first machine, and for machines whose trainers are still missing. A
  // daemon without a launcher counts as a first machine.
  bool has_first_machine = launch_.opens && IsOn(run, waiting, context_->self().node_id);
  std::string awaited_address;
  for (const auto& [node, other] : present) {
    if (IsOn(run, waiting, node)) {
      has_first_machine |= other != nullptr && (other->opens || !other->has_launcher());
    } else if (may_bring_trainer(other)) {
      awaited_address = context_->mesh().Find(node)->info.control_address;
    } else if (other->opens && other->trainers > 0) {
      // The first machine is there, but its command has brought no trainer, so it only connects the
      // others. That is enough for a new job of several replicas.
      has_first_machine |= !has_begun() && run.config().replicas_min > 1;
    }
  }
  if (has_first_machine && !has_started_before) return "";
  // Only the job's first run needs the first machine. A later one may begin on any machine.
  const bool is_later_run = has_begun() && !has_started_before;
  if (!has_first_machine && !is_later_run && !HasTrainedWeights(run, waiting)) {
    return "waits for a trainer of the job's first machine, or for one with a checkpoint: a "
           "machine that joins does not begin from untrained weights";
  }
  // The missing trainer may have left the run with better weights, and be about to finish. Under
  // --ddp the machines have agreed on who begins, and the others cannot come before that.
  if (!awaited_address.empty() && ddp_members_.empty())
    return absl::StrCat("waits until the trainer at ", awaited_address, " comes or ends");
  return "";
}

// Whether the run has trained in this job before, and now starts again from a checkpoint.
bool Job::Resumes(const Run& run, const std::vector<ReplicaId>& waiting) const {
  return record_.runs.contains(run.key()) && HasTrainedWeights(run, waiting);
}

// A run that has lost all of its replicas goes on from a checkpoint with the machines that are
// left.
size_t Job::FoundersNeeded(const Run& run, const std::vector<ReplicaId>& waiting) const {
  const size_t wanted = run.config().replicas_min;
  return Resumes(run, waiting) ? std::clamp<size_t>(TrainersPresent(), 1, wanted) : wanted;
}

// Until the job has begun, the first machine's trainers decide the model and the settings. So a
// mistake on another machine ends only that machine's launch.
bool Job::DecidesSettings(NodeId node) const {
  if (!has_open_settings()) return false;  // no launcher, a fixed set of machines, or it has begun
  if (node == context_->self().node_id) return launch_.opens;
  const auto other = others_.find(node);
  return !launch_.opens && other != others_.end() && other->second.opens;
}

// Whether a trainer that decides the settings is in `run`.
bool Job::HasSettings(const Run& run) const {
  return std::ranges::any_of(run.members(), [this](const auto& entry) {
    return DecidesSettings(entry.second.node) && context_->IsReachable(entry.second);
  });
}

// The trainers of all launches that answer. A daemon whose launch is unknown counts as one.
size_t Job::TrainersPresent() const {
  size_t trainers = launch_.trainers;
  for (const auto& [node, other] : Present()) {
    trainers += other == nullptr || !other->has_launcher() ? 1 : other->trainers;
  }
  return trainers;
}

// Describes a trainer that will never come, or returns an empty string. With a fixed set of
// machines, as under Slurm, that is any failed or lost one. Otherwise another machine's launch may
// be started again, so only a failure of this launch counts.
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

// Returns the loss that keeps a waiting run from ever starting, or an empty string.
std::string Job::WhyHopeless() const {
  std::string loss = DescribeLoss();
  if (loss.empty() || ends()) return "";  // a finished job awaits nobody
  // A daemon whose launch is unknown, or that has no launcher, may be the first machine.
  const bool has_first_machine =
      (launch_.opens && launch_.trainers > 0) ||
      std::ranges::any_of(Present(), [](const auto& entry) {
        const RemoteLaunch* other = entry.second;
        return other == nullptr || !other->has_launcher() || (other->opens && other->trainers > 0);
      });
  for (const auto& [run_id, run] : runs_) {
    if (!AwaitsStart(*run)) continue;
    const std::vector<ReplicaId> waiting = context_->ReachableWaiting(*run);
    if (waiting.empty()) continue;
    const size_t may_come = std::max(waiting.size(), TrainersPresent());
    const bool is_later_run = has_begun() && !record_.runs.contains(run->key());
    const bool may_begin = has_first_machine || is_later_run || HasTrainedWeights(*run, waiting);
    if (!may_begin || may_come < FoundersNeeded(*run, waiting)) return loss;
  }
  return "";
}

// Warns once if a replica waits here while a trainer of the job is in a run of another name. That
// usually means that the machines were given different run ids. Also updates waits_since_.
void Job::WarnOfOtherRuns() {
  const NodeId self = context_->self().node_id;
  const auto waiting_entry = std::ranges::find_if(runs_, [&](const auto& entry) {
    const Run& run = *entry.second;
    return AwaitsStart(run) && IsOn(run, context_->ReachableWaiting(run), self);
  });
  const absl::Time now = context_->now();
  waits_since_ =
      waiting_entry == runs_.end() ? absl::InfiniteFuture() : std::min(waits_since_, now);
  if (now < waits_since_ + kWarnsAfter) return;  // always true if no replica waits
  const Run& waiting_run = *waiting_entry->second;
  // The ranks of a sharded replica have a run each, so a machine may rightly be in several runs. A
  // machine that is also in the waiting run is therefore ignored, unless the job has only this one.
  const bool is_only_machine = launch_.opens && launch_.replicas == 0;
  for (const auto& [run_id, run] : runs_) {
    const bool has_left_it = run->started() && run->HasMemberOn(self);
    if (run.get() == &waiting_run || run->config().is_transfer || has_left_it) continue;
    for (const auto& [id, member] : run->members()) {
      if (!context_->IsReachable(member) ||
          (waiting_run.HasMemberOn(member.node) && !is_only_machine))
        continue;
      if (warned_.size() >= kJobRunsMax || !warned_.insert(waiting_run.key()).second) return;
      context_->Warn(absl::StrCat("a trainer here waits in run ", waiting_run.run_id(), ", but ",
                                  member.info.name, " is in run ", run_id,
                                  ": give all trainers of the job the same run_id and the same "
                                  "WEIGHTMESH_RUN_ID, or none"));
    }
  }
}

}  // namespace weightmesh
