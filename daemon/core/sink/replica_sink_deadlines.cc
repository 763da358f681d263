// The timeouts of ReplicaSink, which *pulls* the segments (slices) of other replicas' weights in
// each gossip round. A *row* is one pull, and its *source* is the replica that is asked. A pull
// that fails only means less averaging, so the replica must never wait for one for long.
//
// - If a source is silent, the pull is given up there, and may go to another source.
// - With a hard deadline, all open pulls are late at round_deadline after the round's start.
// - Otherwise the round *follows progress*. It ends when no data has moved for round_deadline, or
//   for as long as the links explain. It also ends when only *stragglers* are left: sources that
//   need several times as long as the median source.
//
// Data may still arrive for a pull that was given up, so its buffer is *quarantined* until the
// transport lets go of it. A *site* is a group of machines that share an *uplink*.
//
// The owner calls Tick at next_deadline_, which ScheduleTick sets. A pull in pulls_ is kAsked until
// its source answers, kWaiting while that has not published the round, kQueued behind other
// transfers, and kMoving while data comes. It is *promised* in kWaiting and kQueued. kEnding and
// kRenewing wait for the transport to end a cancelled request, and the second then asks again.
// open_pulls_ counts those without an outcome.
//
// The round began at began_at_, and the trainer asked for its result at collected_at_. A segment
// last came or went at progress_at_. This daemon was paused until awake_since_. window_ is the flow
// control, which also measures the rate. traits() describes the kind of round: `trains` holds for
// ordinary training, and is_in_step if the sources publish this very round. A *consensus*, which
// averages all replicas, has needs_every_source. LinkPatience is how long a working link may bring
// nothing, as while other transfers fill it.
#include <algorithm>

#include "daemon/core/sink/replica_sink.h"

namespace weightmesh {
namespace {

// A source that takes so many times as long as the median source is a straggler.
constexpr int kStragglerFactor = 3;
// A source may publish its weights this many transfer times late, because it is still pulling its
// previous round.
constexpr int kTransfersBehindMax = 2;
// Others may pull more segments over the uplink than this replica, and need so many times as long.
constexpr int kUplinkFactor = 2;
// The estimate of the uplink's time rises at once, and falls by at most this factor in each round.
constexpr double kUplinkTimeKept = 0.8;

}  // namespace

// Checks all timeouts. repeats() holds in the rounds of an exact mean, which have no deadline.
void ReplicaSink::Tick() {
  if (context_->now() < next_deadline_) return;
  // A tick that is so late means that this daemon was paused. Answers may be unread, so the sources
  // get more time.
  if (context_->now() - next_deadline_ >= times_.probe_timeout) awake_since_ = context_->now();
  if (repeats()) RepeatPulls();
  LeaveSilentSources();
  if (!repeats()) MeetDeadline();
  // In the modes that overlap transfers with training, the trainer waits only for a short *grace*.
  if (context_->now() >= grace_ends_at_) EndGrace();
  const auto stuck_after = [this](NodeId peer) { return StuckAfter(peer); };
  for (NodeId peer : inbox_.FindStuck(context_->now(), stuck_after)) context_->CutLink(peer);
  AskQueued();      // starts the pulls that now have room
  FinishCollect();  // hands the round to the trainer if no pull is open
  ScheduleTick();
}

// A transfer that is in quarantine for so long will never end by itself, so its link is cut.
absl::Duration ReplicaSink::StuckAfter(NodeId peer) const {
  return std::max(
      {training_->StuckTimeMin(), 2 * times_.round_deadline, context_->LinkPatience(peer)});
}

// Gives up the pulls from silent sources. It also renews requests that have waited for a whole
// deadline, because their sources forget them then.
void ReplicaSink::LeaveSilentSources() {
  for (uint32_t row = 0; open_pulls_ > 0 && row < pulls_.size(); ++row) {
    SegmentPull& pull = pulls_[row];
    const bool is_silent = SourceIsSilent(pull);
    const bool is_forgotten = FollowsProgress() && pull.state == PullState::kWaiting &&
                              context_->now() - pull.asked_at >= times_.round_deadline;
    if (is_silent && pull.state == PullState::kMoving) {
      Quarantine(row);
      Refused(row, Outcome::kDead);  // goes on to another source, if there is one
    } else if (is_silent || is_forgotten) {
      SetState(&pull, is_silent ? PullState::kEnding : PullState::kRenewing);
      pull.failure = Outcome::kDead;
      context_->Emit(CancelPull{pull.request});
    }
  }
}

// A source is silent only since it was asked, since this daemon woke, and since its last data.
absl::Time ReplicaSink::SilentSince(const SegmentPull& pull) const {
  return std::max({pull.asked_at, awake_since_, window_.LandedAt(pull.source)});
}

// A source is silent if it has not answered for probe_timeout, and its link does not explain that.
// One that has promised data may take longer, as long as its daemon gives signs of life. This also
// asks for such signs, and reports an unanswered pull to the failure detector.
bool ReplicaSink::SourceIsSilent(const SegmentPull& pull) {
  const bool is_asked = pull.state == PullState::kAsked;
  const bool is_moving = pull.state == PullState::kMoving && FollowsProgress();
  if (!is_asked && !is_moving && !IsPromised(pull.state)) return false;
  const Member& source = run_->MemberAt(pull.source);
  const absl::Duration silence = context_->now() - SilentSince(pull);
  if ((is_asked || is_moving) && silence < times_.probe_timeout) return false;
  if (is_asked && silence >= context_->LinkPatience(source.node)) {
    context_->PullUnanswered(source.node, SilentSince(pull), times_.probe_timeout,
                             2 * times_.round_deadline);
    return true;
  }
  if (!context_->HasPath(source)) return true;  // its daemon is dead, or no data comes from it
  if (context_->now() - context_->HeardFrom(source.node) >= times_.probe_timeout) {
    context_->AskForLife(source.node, times_.probe_timeout);
  }
  return false;
}

// Estimates from the last round how long the site's uplink needs for a round.
void ReplicaSink::MeasureUplink() {
  if (view_ == nullptr || !traits().trains) return;
  const bool has_sites = view_->SiteOf(own_, own_) != SourceSite::kNoSites;
  site_size_ = has_sites ? view_->view().SiteSize(view_->RankOf(own_)) : 0;
  // How long pulls from other sites were in flight.
  const absl::Duration busy = window_.far_busy_time();
  if (!has_sites) {
    uplink_time_ = busy;
  } else if (busy > absl::ZeroDuration()) {
    uplink_time_ = std::max(kUplinkFactor * busy, uplink_time_ * kUplinkTimeKept);
  }
}

// How long the transfers of a round are expected to take. With sites, this replica's own rate says
// little, because its sources may need the uplink while it does not. In a consensus every replica
// of the site may pull across it.
absl::Duration ReplicaSink::TransferTime() const {
  if (window_.rate() == 0) return absl::ZeroDuration();
  const bool all_may_cross = traits().needs_every_source;
  return std::max(absl::Seconds(static_cast<double>(round_bytes()) / window_.rate()),
                  uplink_time_ * (all_may_cross ? site_size_ : 1));
}

// From when on the remaining sources are stragglers. A consensus needs every segment from its
// source, so it has none.
absl::Time ReplicaSink::StragglersBeginAt() const {
  if (traits().needs_every_source) return absl::InfiniteFuture();
  return began_at_ + kStragglerFactor * (window_.median_source_ended_at() - began_at_);
}

// The fixed end of this round, if the run has one. If the model does not fit the deadline, all
// rounds are equally long. A replica that has fallen behind would then stay behind, and the others
// could never read it. So it shortens its round, by up to a half, to catch up.
absl::Time ReplicaSink::HardDeadline() const {
  if (FollowsProgress()) return absl::InfiniteFuture();
  const absl::Time full = began_at_ + times_.round_deadline;
  // ran_out_of_time_: the last deadline has ended transfers that were making progress. If the run
  // has not reached this round, this replica is not behind.
  if (!ran_out_of_time_ || !traits().is_in_step || run_->newest_round() < round_) return full;
  const absl::Time half = began_at_ + times_.round_deadline / 2;
  if (run_->newest_round() > round_) return half;
  // It ends together with the replica that has begun this round first.
  return std::clamp(run_->newest_round_at() + times_.round_deadline, half, full);
}

// When the open pulls count as late, unless more data moves until then.
absl::Time ReplicaSink::EndOfPatience() {
  if (!FollowsProgress()) return hard_deadline_;
  const absl::Time waits_since = std::max(collected_at_, awake_since_);
  // Some kinds of round have a rule of their own.
  if (const auto end = rules_->EndOfWait(pulls_, waits_since, times_)) return *end;
  absl::Duration patience = times_.round_deadline;
  absl::Duration for_stragglers = times_.round_deadline;
  for (uint32_t source : window_.sources()) {
    if (!window_.HasPulls(source)) continue;
    const NodeId node = run_->MemberAt(source).node;
    patience = std::max(patience, context_->LinkPatience(node));
    for_stragglers = std::max(for_stragglers, context_->CallTimeout(node));
  }
  patience += kTransfersBehindMax * TransferTime();
  const absl::Time progress_ends_at = std::max(waits_since, progress_at_) + patience;
  const absl::Time stragglers_end_at = std::max(waits_since, StragglersBeginAt()) + for_stragglers;
  return std::min(progress_ends_at, stragglers_end_at);
}

// Gives up all open pulls once their time is over. A source that has published nothing for a whole
// round is noted as late, and so are all replicas that are no further than it. The next rounds do
// not wait for these. Otherwise each replica that pauses would cost a deadline, in which the rest
// of the run leaves this one behind.
void ReplicaSink::MeetDeadline() {
  if (open_pulls_ == 0 || context_->now() < EndOfPatience()) return;
  ran_out_of_time_ = bytes_landed_ > 0 && 2 * TransferTime() > times_.round_deadline;
  // The newest round that a late source has published. If it stays empty, no round compares below
  // it.
  std::optional<Round> late_round;
  for (const SegmentPull& pull : pulls_) {
    if (SourceWasLate(pull)) late_round = std::max(late_round, std::optional(pull.source_round));
  }
  for (uint32_t other = 0; other < run_->roster_size(); ++other) {
    if (run_->MemberAt(other).info.published_round <= late_round) NoteLateSource(other);
  }
  for (const SegmentPull& pull : pulls_) {
    // late_sources_ has the newest round of each late source. It is not awaited until it has a
    // newer one.
    if (SourceWasLate(pull)) late_sources_[pull.source] = pull.source_round;
  }
  AbandonAll(Outcome::kLate);
}

// No pull waits for this source until it publishes a newer round.
void ReplicaSink::NoteLateSource(uint32_t source) {
  late_sources_.resize(run_->roster_size());
  late_sources_[source] = run_->MemberAt(source).info.published_round;
}

// Whether the pull has failed because its source had not published new enough weights. In the async
// mode somewhat older weights will do. If the source had those, the pull has only waited behind
// this replica's other transfers.
bool ReplicaSink::SourceWasLate(const SegmentPull& pull) const {
  // AwaitsSnapshot: the source has yet to publish.
  if (!AwaitsSnapshot(pull.state) || !traits().is_in_step) return false;
  return run_->config().mode != Mode::kAsync ||
         pull.source_round < OldestRound(run_->config(), round_);
}

// In the overlap and async modes, the transfers run while the trainer computes. Returns whether the
// round should stay open for another training step. If rounds take several steps, the replicas
// begin them some steps apart, so a source that has not published yet gets that time.
bool ReplicaSink::GoesOnAfterStep() {
  if (!may_defer_) return false;  // the trainer wants the result now
  if (window_.has_pulls_in_flight()) return true;
  // IsOpening: this is one of the replica's first rounds, which wait longer for their sources.
  if (training_->IsOpening() && context_->now() < StragglersBeginAt()) return true;
  return std::any_of(window_.sources().begin(), window_.sources().end(), [this](uint32_t source) {
    const NodeId node = run_->MemberAt(source).node;
    // If the link takes most of a step here, it may take more than a step at the source.
    const bool link_fills_step =
        2 * (TransferTime() + context_->LeastRoundTrip(node)) > collected_at_ - began_at_;
    // A source gets that time only if rounds do take several steps: this round or the last one was
    // already kept open (*deferred*), or the link is that slow.
    if (!was_deferred_ && !last_was_deferred_ && !link_fills_step) return false;
    const absl::Duration time_apart = TransferTime() + context_->CallTimeout(node);
    return window_.HasPulls(source) &&
           context_->now() < std::min(began_at_ + time_apart, StragglersBeginAt());
  });
}

// Sets next_deadline_ to the earliest timeout. That may belong to a pull that ends before it. Tick
// then runs once for nothing, and calls this again.
void ReplicaSink::ScheduleTick() {
  next_deadline_ = inbox_.NextStuck([this](NodeId peer) { return StuckAfter(peer); });
  if (open_pulls_ == 0) return;
  const absl::Time now = context_->now();
  WakeBy(std::min({EndOfPatience(), grace_ends_at_, now + times_.probe_timeout}));
  for (const SegmentPull& pull : pulls_) {
    if (pull.state != PullState::kAsked) continue;
    const absl::Duration patience = context_->LinkPatience(run_->MemberAt(pull.source).node);
    WakeBy(SilentSince(pull) + std::max(times_.probe_timeout, patience));
  }
}

}  // namespace weightmesh
