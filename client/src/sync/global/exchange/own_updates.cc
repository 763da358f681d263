// Sends this replica's updates to the segments' owners, and follows each until the owner's outer
// step arrives. From that it counts included and dropped updates, and measures the latency and the
// share of late updates. An update is *late* if an outer step comes without it. A replica with many
// late updates concludes that its link is slow.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - An update is *open* until an outer step includes or drops it, and then it is *settled*.
// - A *tag* identifies one update by its sender and a sequence number.
// - A *copy* is a message with all values of a segment, for a replica that has missed outer steps.
// - A segment's *record* holds its version, and says which updates it has settled.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
// - A replica on a much slower link than most is *left out*: it owns no segments, and nobody waits
//   for its updates.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce. A nonzero
//   *key* identifies it, and the key 0 means ordinary training.
//
// The life of an update: Submit opens and sends it. Send repeats it after a loss or a change of
// owners, and TakeOverdue reports it if nothing comes back. FollowStep or FollowCopy then closes
// it.
//
// State:
// - `open_` has at most one update per segment. Its `is_late` is set by the first outer step that
//   lacks it, and its `is_in_weights` is cleared by Detach.
// - `accounts_` counts, by segment, the updates that were `made`, those that the model lacks
//   (`dropped`), and the dropped ones that the next merge will bring back (`merged`).
// - `lateness_` is the moving share of late updates, over `lateness_samples_` samples.
// - `sender_` is this replica's random id in tags, and `owner_` its own work as an owner.
#include "client/src/sync/global/exchange/own_updates.h"

#include <utility>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The weight of one sample in the moving average of the latency. Timeouts derive from it, so a
// higher weight would make them jumpy, and a lower one slow to follow the link.
constexpr double kLatencyRate = 0.1;
// A replica asks the owner about an overdue update after a growing pause. The pause grows by at
// most this many seconds. Frequent questions would load a slow link, and rare ones would leave a
// lost update unnoticed.
constexpr double kProbePauseMax = 30;
// A fast trainer may be this many steps ahead of the others without any delay on its link.
constexpr uint64_t kLeadStepsMax = 8;

}  // namespace

// Gives a new update its tag, keeps it as open, and sends it.
void OwnUpdates::Submit(UpdateMessage update) {
  const uint32_t segment = update.segment;
  WEIGHTMESH_INVARIANT(!open_.contains(segment));
  update.version = context_.model.VersionOf(segment);
  Account& account = accounts_[segment];
  const uint32_t merged = std::exchange(account.merged, 0);
  ++account.made;
  update.tags = {{.sender = sender_, .number = account.made}};
  // A tag's `count` is normally 1, and adds one to this replica's included updates in the record. A
  // merge also brings back updates that had counted as dropped, so its count is the new total.
  const uint32_t still_dropped = account.dropped - merged;
  if (update.is_merge && merged != 0) update.tags[0].count = account.made - still_dropped;
  open_[segment] = {.update = std::move(update), .since = context_.now};
  Settle(segment);
  Send(segment);
}

const UpdateMessage* OwnUpdates::Find(uint32_t segment) const {
  const auto found = open_.find(segment);
  return found == open_.end() ? nullptr : &found->second.update;
}

// Sends or resends the segment's open update to the replica that collects it, which may be this
// one.
void OwnUpdates::Send(uint32_t segment) {
  const auto found = open_.find(segment);
  const PeerId to = context_.membership.targets()[segment];
  // The target is 0 while no replica can own segments. The update is sent when that changes.
  if (found == open_.end() || to == 0) return;
  UpdateMessage& update = found->second.update;
  // A merge is valid only for the version that it was computed from, so it keeps that one.
  if (!update.is_merge) update.version = context_.model.VersionOf(segment);
  found->second.overdue_at = context_.now + context_.ReplyTimeout();
  if (to == context_.membership.self()) {
    owner_.AddUpdate(to, update);
  } else {
    context_.outbox.Post(to, update);
  }
}

// Closes the segment's open update if the record has settled it. It also recounts the dropped
// updates from the record, because a switch to another branch can change that number either way.
void OwnUpdates::Settle(uint32_t segment) {
  const Record& record = context_.model.RecordOf(segment);
  Account& account = accounts_[segment];
  Counters& counts = context_.counts;
  const auto found = open_.find(segment);
  const bool closes = found != open_.end() && found->second.update.IsSettledBy(record);
  const bool stays_open = found != open_.end() && !closes;
  const uint32_t settled = stays_open ? account.made - 1 : account.made;
  // The record counts only the included updates of each sender. The other settled ones are dropped.
  const Record::Sender* const recorded = record.Find(sender_);
  const uint32_t included = recorded != nullptr ? recorded->included : 0;
  const uint32_t dropped = settled - std::min(settled, included);
  if (closes) {
    const Open open = std::move(open_.extract(found).mapped());
    // The trainer next adds the segment's outer steps to its weights, and subtracts `change.own`.
    // An included update comes back as part of the average, and a dropped one is gone.
    Change& change = context_.model.changes()[segment];
    if (open.is_in_weights) change.own = open.update.code;
    // If this update had been dropped, the count would have risen.
    const bool was_included = dropped <= account.dropped;
    ++counts.settled_updates;
    if (was_included) ++counts.updates;
    if (was_included && open.is_late) ++counts.late_updates;
  }
  // Replaces this segment's part of the total.
  counts.dropped_updates += dropped;
  counts.dropped_updates -= account.dropped;
  account.dropped = dropped;
  account.merged = std::min(account.merged, dropped);
  WEIGHTMESH_INVARIANT(counts.late_updates <= counts.updates &&
                       counts.updates <= counts.settled_updates);
  WEIGHTMESH_INVARIANT(counts.dropped_updates <= counts.settled_updates);
}

// A peer's copy has replaced the segment. With `merges`, the updates that this copy lacks are still
// in the trainer's weights, and the next update will bring them back. An open update counts as late
// from now on, and so gives no sample of the lateness.
void OwnUpdates::FollowCopy(uint32_t segment, bool merges) {
  if (const auto found = open_.find(segment); found != open_.end()) found->second.is_late = true;
  Account& account = accounts_[segment];
  const uint32_t before = account.dropped;
  Settle(segment);
  if (merges && account.dropped > before) account.merged += account.dropped - before;
}

// Adds one sample to the moving average of the share of late updates.
void OwnUpdates::AddLatenessSample(bool is_late) {
  // A joiner that has only an 8-bit copy of the model (`is_quantized`) still fetches the exact one.
  // That delays its updates, and says nothing about its link. One that is already marked as slow
  // keeps sampling, or it could not recover.
  const Peer* const own = context_.membership.own();
  if (own != nullptr && own->is_quantized && !own->is_slow) return;
  // The average covers about one exchange of the whole model, and at least 16 updates. A large
  // model sends hundreds of updates in one training step, and one late step must not make it slow.
  const uint32_t segments = context_.model.layout().count();
  const uint32_t samples_max = std::max(std::clamp(segments, 16U, 256U), segments / 4);
  lateness_samples_ = std::min(lateness_samples_ + 1, samples_max);
  lateness_ += ((is_late ? 1 : 0) - lateness_) / lateness_samples_;
}

// Whether an outer step has arrived more than one sync interval after it was made. A replica with a
// full downlink makes few updates, so their lateness alone would take minutes to show the problem,
// and delayed steps show it sooner. The first step is ignored, because all updates of a run's start
// leave at once and queue on any link.
bool OwnUpdates::IsDelayed(const StepMessage& step) const {
  // The step sums the optimizer steps of all its updates, so this is one replica's sync interval.
  const uint64_t local_steps = step.local_steps / step.tags.size();
  const bool is_past_first_update = accounts_[step.segment].made > 1;
  // `run_step` is the training step at which the outer step was made.
  return is_past_first_update && !context_.membership.Owns(step.segment) &&
         context_.trainer.step > step.run_step + local_steps + kLeadStepsMax;
}

// An outer step has arrived. This takes samples of the lateness and the latency from it, and
// settles the open update if the step names it.
void OwnUpdates::FollowStep(const StepMessage& step) {
  const auto found = open_.find(step.segment);
  const bool has_open_update = found != open_.end();
  // Whether the step names that update, be it as included or as dropped.
  const bool is_in_step =
      has_open_update && ContainsUpdate(step.tags, found->second.update.tags.front());
  // Missing a step shows that this replica is slow only if most replicas have made it into that
  // step.
  const bool has_most_replicas = 2 * step.tags.size() > context_.membership.peers().size();
  // A slow replica sends only what its link carries, so an update that it has not made counts as
  // late.
  if (context_.is_left_out() && has_most_replicas && !has_open_update)
    AddLatenessSample(/*is_late=*/true);
  // Otherwise an outer step that has waited in a queue on its way here counts as a late sample.
  if (!context_.is_left_out() && has_most_replicas && !is_in_step && IsDelayed(step))
    AddLatenessSample(/*is_late=*/true);
  if (!has_open_update) return Settle(step.segment);
  Open& open = found->second;
  // is_training() is false for a merge, and for weights that the script has set.
  const bool is_ordinary = open.update.consensus == 0 && open.update.is_training();
  // An update to this replica's own segment crosses no link, so it is no sample.
  const bool has_crossed_link = !context_.membership.Owns(step.segment);
  // Each update gives one sample: on time if this step has it, and late if it has most others.
  if (is_ordinary && has_crossed_link && !open.is_late && (is_in_step || has_most_replicas)) {
    open.is_late = !is_in_step;
    AddLatenessSample(open.is_late);
  }
  // The *latency* is the mean time from an update to its outer step. Each sample is capped, because
  // a pause of the whole run says little about the next update.
  const double latency = std::min(context_.now - open.since, 0.1 + 3 * context_.latency);
  if (is_in_step && is_ordinary) context_.latency += kLatencyRate * (latency - context_.latency);
  Settle(step.segment);
}

// The trainer's weights have been overwritten, so the open updates must not be subtracted from
// them.
void OwnUpdates::Detach() {
  for (auto& [segment, open] : open_) open.is_in_weights = false;
}

// Shortens the timeouts, because a consensus cannot wait as long as a slow replica would.
void OwnUpdates::EnterConsensus() {
  // OverloadAllowance is the time that is added to timeouts while the daemon is overloaded.
  const double end = context_.now + kProbePauseMax + context_.OverloadAllowance();
  for (auto& [segment, open] : open_) open.overdue_at = std::min(open.overdue_at, end);
}

// Resends the open updates of an abandoned consensus as ordinary ones, which need not wait for all
// members.
void OwnUpdates::LeaveConsensus() {
  for (auto& [segment, open] : open_) {
    open.update.consensus_members = 0;
    if (std::exchange(open.update.consensus, 0) != 0) Send(segment);
  }
}

// Returns some segments whose outer step is overdue, so that the caller asks their owners.
std::vector<uint32_t> OwnUpdates::TakeOverdue() {
  std::vector<uint32_t> overdue;
  // Each call checks only the next batch of segments, which bounds its time for a large model.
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
