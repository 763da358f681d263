// The differences between the kinds of round in which a replica pulls weights. In every round,
// replicas *publish* their weights, and *pull* the segments (slices of the model) from other
// replicas, their *sources*. A *row* is one pull. The kinds here are:
//
// - TrainingRound: ordinary gossip between training steps.
// - EmptyRound: for a run with a global model, whose updates travel separately as *datagrams*. It
//   carries no weights, and only keeps the replicas at one step. A replica that is *left out* there
//   has a link too slow for most exchanges.
// - AgreementRound: gossip without training, until the replicas are close enough.
// - CatchUpRound: a joining replica copies the run's weights.
//
// *Marks* are counters that travel with the pulls, and that replicas merge by taking the maximum.
//
// In each round the sink calls Begin, Choose for each row, and PassesOver before it asks a source.
// Landed follows for each pull that arrives. When the trainer asks for the result, EndOfWait limits
// its wait, and Overhear runs before it is handed over. Mixed comes after the trainer has verified
// and averaged the segments, with an outcome for each row.
//
// The *sink* is the replica's receiving side, and the *run* is the group that trains one model.
// own() is this replica's number in the run, and a *view* lists a round's replicas. A pull's
// waited_until is when its source's weights became ready. `failure` is why it has failed in the
// end, and first_failure why its first source has. kDead means a dead or silent source, and
// kRefused one whose weights are not finite.
#include "daemon/core/sink/round_rules.h"

#include <algorithm>

#include "daemon/core/run/shares.h"

namespace weightmesh {
namespace {

// A replica's first rounds wait longer for their sources. Only they can compare weights of the same
// step, which shows whether replicas train on identical batches. They also tell a joiner the run's
// step. They are two, because the first step of a warm-up may change nothing.
constexpr uint64_t kEarlyRounds = 2;
// The limit of that longer wait, so that another replica's slow first step cannot hold this one up.
constexpr absl::Duration kOpeningTimeMax = absl::Seconds(5);
// How long an empty pull may take, plus a few round trips, before its link counts as congested.
constexpr absl::Duration kEmptyPullTime = absl::Seconds(1);
// How long a replica that is left out waits for the others. They may wait for their links, which it
// never does. If it went on meanwhile, they would have to skip its steps. Its wait holds nobody up.
constexpr absl::Duration kLeftOutWaitTime = absl::Minutes(5);
// An empty pull may queue behind datagrams for long. A link that really hangs is found by those.
constexpr absl::Duration kEmptyPullStuckTime = absl::Minutes(1);

}  // namespace

// Whether the pull skips this source. One that has trained *ahead* while the run waited in an
// average is not read, except by another such replica.
bool RoundRules::PassesOver(const SegmentPull& pull, Round /*round*/) const {
  return run().MemberAt(pull.source).info.attendance.is_ahead &&
         !run().MemberAt(own()).info.attendance.is_ahead;
}

void TrainingRound::Begin(const RoundPlan& /*plan*/) {
  ++begun_;
  if (begun_ == 1) opening_ends_at_ = context().now() + kOpeningTimeMax;
}

bool TrainingRound::is_early() const { return begun_ <= kEarlyRounds; }

bool TrainingRound::IsOpening() const { return is_early() && context().now() < opening_ends_at_; }

// A pull that was redirected (hops > 0) also skips a source that is idle, waiting for an average.
// The planned source is asked even then, because its answer brings its marks.
bool TrainingRound::PassesOver(const SegmentPull& pull, Round round) const {
  return (pull.hops > 0 && IsIdleIn(run().MemberAt(pull.source).info, round)) ||
         RoundRules::PassesOver(pull, round);
}

// Measures the link. The transfer counts from when its data could begin to arrive.
void TrainingRound::Landed(const SegmentPull& pull, Round round, uint64_t bytes) {
  const absl::Duration round_trip = context().LeastRoundTrip(run().MemberAt(pull.source).node);
  const absl::Time began = std::max(pull.asked_at + round_trip, pull.waited_until);
  MeterTransfer(run(), own(), pull.source, {round, began, context().now(), bytes},
                &run().own_link().received);
}

// Returns the time at which the open pulls count as late. The trainer has waited since `since`.
std::optional<absl::Time> EmptyRound::EndOfWait(Pulls pulls, absl::Time since,
                                                const DerivedTimes& times) const {
  // Overload in a large mesh makes every wait longer.
  const absl::Duration slack = context().Slack(run());
  if (is_early()) return since + times.round_deadline + slack;
  if (run().MemberAt(own()).info.global_part.is_left_out != 0) return since + kLeftOutWaitTime;
  absl::Time end = since;
  for (const SegmentPull& pull : pulls) {
    if (!IsOpen(pull.state)) continue;
    const Member& source = run().MemberAt(pull.source);
    const bool keeps_up = source.info.global_part.is_left_out == 0;
    // A source that has not published this step gets a whole deadline, unless it is left out. An
    // answer that is merely on its way gets a short time, and none if its link was congested.
    absl::Time due = std::max(pull.asked_at, pull.waited_until);
    if (AwaitsSnapshot(pull.state) && keeps_up) {
      due = since + times.round_deadline;
    } else if (!congested_.contains(pull.source)) {
      due += kEmptyPullTime + 4 * context().LeastRoundTrip(source.node);
    }
    end = std::max(end, keeps_up ? due + slack : due);
  }
  return end;
}

// How long a transfer whose pull was given up may go on before its link is cut.
absl::Duration EmptyRound::StuckTimeMin() const { return kEmptyPullStuckTime; }

// Nobody waits for the answers of a slow replica, but its marks also arrive with its requests and
// its daemon's status. This adds to `heard` the marks of the replicas that train together with this
// one, unless they are from a later round than `round`.
void EmptyRound::Overhear(const RoundView& view, Round round, StepRecord* heard) const {
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const ReplicaInfo& other = run().MemberAt(view.NumberOf(rank)).info;
    // They are *parted* if only one is ahead. Equal lineages mean that they descend from one model.
    if (IsLive(other.state) && !AreParted(other, run().MemberAt(own()).info) &&
        other.record.lineage == heard->lineage && other.record.round <= Value(round)) {
      heard->Raise({.marks = other.record.marks});
    }
  }
}

// Remembers the sources whose answers were late because of the network, and not their own step.
void EmptyRound::Mixed(const RoundView& /*view*/, Pulls pulls, Results /*results*/,
                       MixSummary* /*summary*/) {
  for (const SegmentPull& pull : pulls) {
    if (pull.state == PullState::kLanded) {
      congested_.erase(pull.source);
    } else if (pull.failure == Outcome::kLate && pull.why_late != ShortfallCause::kLateSource) {
      congested_.insert(pull.source);
    }
  }
}

// sweep_ measures the distance between the replicas. It needs one difference for each row, from a
// source that stays fixed until that has arrived. Such rows are requested first.
std::optional<RoundRules::Choice> AgreementRound::Choose(uint32_t row, uint32_t planned) const {
  return sweep_.Needs(row) ? Choice{sweep_.SourceOf(row), /*goes_first=*/true} : Choice{planned};
}

// Whether data comes from more than half of the replicas that take part. Any two replicas of which
// that is true share a source, so they cannot agree on two different models.
bool AgreementRound::HasPathToMost(const RoundView& view) const {
  int reachable = 0;
  int unreachable = 0;
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const Member& member = run().MemberAt(view.NumberOf(rank));
    if (!IsLive(member.info.state) || member.host_gone) continue;  // it has ended, or its daemon
    if (context().HasPath(member)) {
      ++reachable;
    } else {
      ++unreachable;
    }
  }
  return reachable > unreachable;
}

// Adds the round's differences to the sweep, and reports the distance when that is complete. A pull
// that was redirected around an unreachable source counts only if most replicas are reachable.
// Otherwise a cut-off minority would measure only itself, and seem to agree.
void AgreementRound::Mixed(const RoundView& view, Pulls pulls, Results results,
                           MixSummary* summary) {
  const bool redirects_count = HasPathToMost(view);
  for (uint32_t row = 0; row < pulls.size(); ++row) {
    const SegmentPull& pull = pulls[row];
    const Outcome outcome = pull.state == PullState::kLanded ? results[row].outcome : pull.failure;
    // Such a row stays unmeasured, and keeps its source until that answers again.
    const bool must_await_source = pull.first_failure == Outcome::kDead && !redirects_count;
    if (outcome == Outcome::kArrived && !must_await_source) {
      sweep_.Measured(row, results[row].difference_squared);
    } else if (outcome == Outcome::kRefused || (outcome == Outcome::kDead && !must_await_source)) {
      sweep_.ReplaceSource(row);
    }
  }
  const std::optional<double> sum = sweep_.TakeSum();
  if (!sum.has_value()) return;
  // Two random replicas are on average 2n / (n - 1) times as far apart, in squared distance, as one
  // is from the mean. The sum covers each segment once for each peer.
  const double n = view.size();
  summary->swept_distance = ClampDistance((n - 1) / (2 * n) * *sum / run().PeersIn(view));
}

// Only segments that are still missing, or too old by now, are pulled.
std::optional<RoundRules::Choice> CatchUpRound::Choose(uint32_t row, uint32_t planned) const {
  return progress_.Needs(row) ? std::optional(Choice{planned}) : std::nullopt;
}

void CatchUpRound::Mixed(const RoundView& /*view*/, Pulls pulls, Results results,
                         MixSummary* /*summary*/) {
  for (uint32_t row = 0; row < pulls.size(); ++row) {
    if (pulls[row].state == PullState::kLanded && results[row].outcome == Outcome::kArrived)
      progress_.Mixed(row, pulls[row].source_round);
  }
}

}  // namespace weightmesh
