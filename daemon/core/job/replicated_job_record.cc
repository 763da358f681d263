// Merges the daemons' records of a job. A *launch* is one execution of `weightmesh run` on one
// machine, and a *job* is all launches that train together. Its *first machine* (`opens`,
// `first_node`) draws the id. The job has *begun* once one of its runs has started. The rules are:
//
// - Records with different ids are of one job, as after a restart, unless one job has finished.
// - The latest end counts. `ends_at` is one more than the step at which a trainer has finished, or
//   0.
// - The first failure counts, until its machine starts again.
#include "daemon/core/job/replicated_job_record.h"

#include <set>
#include <tuple>
#include <utility>

namespace weightmesh {
namespace {

// A failure's age is wrong by the delays of the messages that have carried it, up to about this.
constexpr absl::Duration kAgeError = absl::Milliseconds(500);

// Adds `more` to `all`, as far as its size limit allows.
template <typename T>
void AddUpTo(size_t size_max, const std::set<T>& more, std::set<T>* all) {
  for (const T& each : more) {
    if (all->size() < size_max) all->insert(each);
  }
}

}  // namespace

// Whether the launch of `next` belongs to a later job than `job`, which has finished. Only a first
// machine draws an id, so after that of `job` has finished, another id is that of a new job.
// REQUIRES: their ids differ.
bool IsOfLaterJob(const JobRecord& next, const JobRecord& job) {
  if (job.first_node_has_finished && next.id != 0) return true;
  return job.finished.contains(next.machine) || job.finished.contains(next.first_node);
}

// launch.known is the last record of this launch's previous daemon, if that has died.
ReplicatedJobRecord::ReplicatedJobRecord(const Launch& launch, uint64_t new_id, absl::Time now)
    : started_at_(now),
      record_(launch.known),
      end_received_at_(started_at_),
      failed_at_(started_at_) {
  record_.machine = launch.machine;
  record_.opens = launch.opens;
  record_.trainers = launch.trainers;
  record_.failure_age = {};
  // The first machine draws the job's id, unless its previous daemon has left one.
  if (!launch.opens || record_.id != 0) return;
  record_.id = new_id;
  record_.first_node = launch.machine;
  record_.replicas = launch.replicas;
}

// Clocks need not agree, so the time of a failure travels as an age.
JobRecord ReplicatedJobRecord::ToSend(absl::Time now) const {
  JobRecord record = record_;
  if (!record.failure.empty()) record.failure_age = now - failed_at_;
  return record;
}

void ReplicatedJobRecord::LaunchChanged(const Launch& before, const Launch& launch,
                                        absl::Time now) {
  if (launch.has_finished && record_.ends_at != 0) {
    AddUpTo(kFinishedMachinesMax, {before.machine}, &record_.finished);
  }
  record_.first_node_has_finished |= launch.has_finished && before.opens && !record_.runs.empty();
  // Only the first failure is kept.
  if (launch.failure != before.failure && record_.failure.empty()) {
    record_.failure = launch.failure;
    record_.failed_machine = before.machine;
    failed_at_ = now;
  }
  record_.trainers = launch.trainers;
}

void ReplicatedJobRecord::AddStartedRun(RunKey run) { AddUpTo(kJobRunsMax, {run}, &record_.runs); }

// `uptime` is how long the sender of `theirs` has been running.
void ReplicatedJobRecord::Merge(const JobRecord& theirs, absl::Duration uptime, absl::Time now) {
  if (theirs.id != record_.id) MergeIdentity(theirs);
  AddUpTo(kJobRunsMax, theirs.runs, &record_.runs);
  MergeEnd(theirs, now);
  MergeFailure(theirs, uptime, now);
}

// Both records are of one job, so they must settle on one id. That of a job that has begun wins, so
// a first machine that restarts takes its earlier id again. Otherwise the lower one wins.
void ReplicatedJobRecord::MergeIdentity(const JobRecord& theirs) {
  const auto preference = [](const JobRecord& record) {
    return std::tuple(record.id == 0, record.runs.empty(), record.id);
  };
  if (preference(record_) < preference(theirs)) return;
  record_.id = theirs.id;
  record_.first_node = theirs.first_node;
  record_.replicas = theirs.replicas;
}

void ReplicatedJobRecord::MergeEnd(const JobRecord& theirs, absl::Time now) {
  record_.first_node_has_finished |= theirs.first_node_has_finished;
  // An end that this daemon has already seen the others train beyond is old news.
  if (theirs.ends_at <= outdated_end_) return;
  MarkEnd(theirs.ends_at, now);
  AddUpTo(kFinishedMachinesMax, theirs.finished, &record_.finished);
}

// Records the job's end, unless a later one is known.
void ReplicatedJobRecord::MarkEnd(uint64_t ends_at, absl::Time now) {
  if (ends_at <= record_.ends_at) return;
  record_.ends_at = ends_at;
  end_received_at_ = now;
}

// Takes over a failure that the sender knows, unless it is old news or from an earlier launch of
// this machine. Forgets the failure if the sender is the failed machine, and has started since.
void ReplicatedJobRecord::MergeFailure(const JobRecord& theirs, absl::Duration uptime,
                                       absl::Time now) {
  const absl::Time failed_at = now - theirs.failure_age;
  const bool is_own_past = theirs.failed_machine == record_.machine && failed_at < started_at_;
  const bool is_news = failed_at > forgotten_failure_at_ + kAgeError && !is_own_past;
  if (record_.failure.empty() && !theirs.failure.empty() && is_news) {
    record_.failure = theirs.failure;
    record_.failed_machine = theirs.failed_machine;
    failed_at_ = failed_at;
  }
  if (theirs.machine == record_.failed_machine && now - uptime > failed_at_) ForgetFailure();
}

// The time is remembered, so that other daemons' records cannot bring this failure back.
void ReplicatedJobRecord::ForgetFailure() {
  if (record_.failure.empty()) return;
  record_.failure.clear();
  record_.failed_machine = 0;
  forgotten_failure_at_ = failed_at_;
}

// Called when the job has trained on beyond its recorded end. outdated_end_ keeps other daemons'
// records from bringing that end back.
void ReplicatedJobRecord::ForgetEnd() {
  outdated_end_ = std::exchange(record_.ends_at, 0);
  record_.finished.clear();
}

}  // namespace weightmesh
