// The differences between the kinds of round in which a replica pulls weights (round_rules.h):
// training, the empty rounds of a global model, agreement by gossip, and a joiner's catch-up. Each
// says which sources are skipped, how long pulls are awaited, and what is recorded afterwards.
#include "daemon/core/sink/round_rules.h"

#include <algorithm>

#include "daemon/core/run/shares.h"

namespace weightmesh {
namespace {

// A replica's first rounds wait longer. They show equal batches (daemon/RULES.md, "A round"), and
// tell a joiner the run's step. They are two, because the first step of a warm-up may move nothing.
constexpr uint64_t kEarlyRounds = 2;
// However long the deadline is, a slow first step of another replica holds this one up no longer.
constexpr absl::Duration kOpeningTimeMax = absl::Seconds(5);
constexpr absl::Duration kEmptyPullTime = absl::Seconds(1);
// The others may wait for their links, which a replica that is left out never does. If it went on
// meanwhile, they would have to skip its steps. Its own wait holds nobody up.
constexpr absl::Duration kLeftOutWaitTime = absl::Minutes(5);
// It may wait behind datagrams, and their mailbox finds a link that hangs.
constexpr absl::Duration kEmptyPullStuckTime = absl::Minutes(1);

}  // namespace

bool RoundRules::PassesOver(const SegmentPull& pull, Round /*round*/) const {
  return run().MemberAt(pull.source).info.attendance.is_ahead &&
         !run().MemberAt(own()).info.attendance.is_ahead;
}

void TrainingRound::Begin(const RoundPlan& /*plan*/) {
  if (++begun_ == 1) opening_ends_at_ = context().now() + kOpeningTimeMax;
}

bool TrainingRound::is_early() const { return begun_ <= kEarlyRounds; }

bool TrainingRound::IsOpening() const { return is_early() && context().now() < opening_ends_at_; }

// The first source is asked even if it is idle, for its marks.
bool TrainingRound::PassesOver(const SegmentPull& pull, Round round) const {
  return (pull.hops > 0 && IsIdleIn(run().MemberAt(pull.source).info, round)) ||
         RoundRules::PassesOver(pull, round);
}

void TrainingRound::Landed(const SegmentPull& pull, Round round, uint64_t bytes) {
  const absl::Duration round_trip = context().LeastRoundTrip(run().MemberAt(pull.source).node);
  const absl::Time began = std::max(pull.asked_at + round_trip, pull.waited_until);
  MeterTransfer(run(), own(), pull.source, {round, began, context().now(), bytes},
                &run().own_link().received);
}

std::optional<absl::Time> EmptyRound::EndOfWait(Pulls pulls, absl::Time since,
                                                const DerivedTimes& times) const {
  const absl::Duration slack = context().Slack(run());
  if (is_early()) return since + times.round_deadline + slack;
  if (run().MemberAt(own()).info.global_part.is_left_out != 0) return since + kLeftOutWaitTime;
  absl::Time end = since;
  for (const SegmentPull& pull : pulls) {
    if (!IsOpen(pull.state)) continue;
    const Member& source = run().MemberAt(pull.source);
    const bool keeps_up = source.info.global_part.is_left_out == 0;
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

absl::Duration EmptyRound::StuckTimeMin() const { return kEmptyPullStuckTime; }

// Nobody waits for the answers of a slow replica, but its requests and syncs bring its marks, too.
void EmptyRound::Overhear(const RoundView& view, Round round, StepRecord* heard) const {
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const ReplicaInfo& other = run().MemberAt(view.NumberOf(rank)).info;
    if (IsLive(other.state) && !AreParted(other, run().MemberAt(own()).info) &&
        other.record.lineage == heard->lineage && other.record.round <= Value(round)) {
      heard->Raise({.marks = other.record.marks});
    }
  }
}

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

std::optional<RoundRules::Choice> AgreementRound::Choose(uint32_t row, uint32_t planned) const {
  return sweep_.Needs(row) ? Choice{sweep_.SourceOf(row), /*goes_first=*/true} : Choice{planned};
}

// Whether data comes from more than half of the replicas that take part. Any two replicas of which
// that is true share a source, so they cannot agree on two different models.
bool AgreementRound::HasPathToMost(const RoundView& view) const {
  int surplus = 0;
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const Member& member = run().MemberAt(view.NumberOf(rank));
    if (IsLive(member.info.state) && !member.host_gone)
      surplus += context().HasPath(member) ? 1 : -1;
  }
  return surplus > 0;
}

void AgreementRound::Mixed(const RoundView& view, Pulls pulls, Results results,
                           MixSummary* summary) {
  const bool redirects_count = HasPathToMost(view);
  for (uint32_t row = 0; row < pulls.size(); ++row) {
    const SegmentPull& pull = pulls[row];
    const Outcome outcome = pull.state == PullState::kLanded ? results[row].outcome : pull.failure;
    const bool is_detour = pull.first_failure == Outcome::kDead && !redirects_count;
    if (outcome == Outcome::kArrived && !is_detour) {
      sweep_.Measured(row, results[row].difference_squared);
    } else if (outcome == Outcome::kRefused || (outcome == Outcome::kDead && !is_detour)) {
      sweep_.ReplaceSource(row);
    }
  }
  const std::optional<double> sum = sweep_.TakeSum();
  if (!sum.has_value()) return;
  const double n = view.size();
  summary->swept_distance = ClampDistance((n - 1) / (2 * n) * *sum / run().PeersIn(view));
}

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
