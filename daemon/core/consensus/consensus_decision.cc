// Decides what a replica does after its trainer has asked for a *consensus*, an exact average of
// the replicas' weights. Some replicas may never call, so the callers must decide when to go on
// without them. The *attendees* are the live replicas of the *run*, the group that trains one
// model. The functions are pure, so all daemons with the same information reach the same decision.
//
// DecideConsensus applies these rules in order:
//
// 1. If no weights have changed since the caller's last consensus, that result stands.
// 2. If the others have already averaged at the caller's step, it has missed the consensus.
// 3. If all attendees call, or this caller has *closed* (stopped waiting), it averages as soon as
//    the other members are ready.
// 4. It closes if another caller has closed, at its timeout, or if half of the run calls and nobody
//    else is worth waiting for.
//
// A *newcomer* has just joined the run. A replica is *ahead* if it has trained past the step at
// which the run waits. A trainer's *stop* is the step at which its loop ends.
//
// An attendee `calls` while its trainer waits in a consensus. It reports these fields:
//
// - call.step: the step at which it has called. call.is_at_stop: its loop has ended there.
// - call.outdated_at: in a mean of this step or a later one, its weights are too old to count.
// - call.is_repeat: its weights are still the result of its last call.
// - call.attempt: rises whenever the callers must plan their average again.
// - agreed_round and agreed_step: of its last consensus with at least half of the run.
// - time_to_stop: the estimated time until its loop ends. record.step: its last published step.
//
// A Census counts the `holders` of a model against the run's size. JudgeModel gives kMinority if
// they are fewer than half.
#include "daemon/core/consensus/consensus_decision.h"

#include <algorithm>
#include <iterator>

namespace weightmesh {
namespace {

using Attendees = absl::Span<const Attendee>;

const Attendance& AttendanceOf(const Attendee& each) { return each.info->attendance; }
const ConsensusCall& CallOf(const Attendee& each) { return each.info->attendance.call; }
bool IsNewcomer(const Attendee& each) { return AttendanceOf(each).is_new; }
bool HasClosed(const Attendee& each) {
  return each.calls && CallOf(each).state == ConsensusCall::State::kClosed;
}

template <typename Test>
uint32_t CountAttendees(Attendees attendees, const Test& test) {
  return static_cast<uint32_t>(std::ranges::count_if(attendees, test));
}

template <typename Test>
std::vector<Attendee> SelectAttendees(Attendees attendees, const Test& test) {
  std::vector<Attendee> selected;
  std::ranges::copy_if(attendees, std::back_inserter(selected), test);
  return selected;
}

// The step that the mean will count as: the median of the callers' steps. Newcomers count only if
// all callers are newcomers. Callers whose weights would be too old at the median are dropped, and
// the median is taken again. REQUIRES: there is a caller.
uint64_t CommonStep(std::vector<Attendee> callers) {
  if (!std::ranges::all_of(callers, IsNewcomer)) std::erase_if(callers, IsNewcomer);
  std::ranges::sort(callers, {}, [](const Attendee& each) { return CallOf(each).step; });
  for (;;) {
    const uint64_t step = CallOf(callers[callers.size() / 2]).step;
    const auto is_outdated = [step](const Attendee& each) {
      return CallOf(each).outdated_at <= step;
    };
    if (std::erase_if(callers, is_outdated) == 0 || callers.empty()) return step;
  }
}

// Counts the callers against the size of the run. A newcomer counts only if it calls, so that a
// join never costs the run its majority.
Census CountCallers(Attendees attendees, Attendees callers) {
  const auto size = static_cast<uint32_t>(attendees.size());
  return {static_cast<uint32_t>(callers.size()),
          size - CountAttendees(attendees, IsNewcomer) + CountAttendees(callers, IsNewcomer)};
}

// Whether `each` is a newcomer whose loop ends after `step`. Its call means a later consensus than
// the one at `step`.
bool AwaitsLaterStop(const Attendee& each, uint64_t step) {
  return each.calls && IsNewcomer(each) && CallOf(each).is_at_stop && CallOf(each).step > step;
}

// Whether the caller can keep the result of its last consensus, instead of averaging again. That
// requires that its own weights have not changed since.
bool StillHolds(Attendees attendees, const Attendee& own, absl::Duration waited) {
  if (!CallOf(own).is_repeat) return false;
  // The caller *was early* if its own step is beyond the step of that result. The others may then
  // train on, and call again when they reach its step, so it waits for them.
  const bool was_early = CallOf(own).step > AttendanceOf(own).agreed_step;
  // Otherwise others that train on have left the caller's step behind, and will not call for it.
  if (HasRunGoneOn(attendees, *own.info)) return !was_early;
  const auto has_changed = [](const Attendee& each) {
    return each.calls && !CallOf(each).is_repeat && !AttendanceOf(each).is_ahead;
  };
  if (std::ranges::any_of(attendees, has_changed)) return false;
  // If all repeat their call, a lone replica is done. Several go on to an average in which no
  // weights move.
  if (std::ranges::all_of(attendees, &Attendee::calls)) return attendees.size() == 1;
  // Others may still call with changed weights, so the caller waits a little.
  return waited >= (was_early ? kPassedWait : kRepeatWait);
}

// Whether another replica has already completed the consensus that the caller means. If that
// replica is calling again, the caller takes part in the new consensus instead, unless the caller's
// loop has ended before the new step.
bool HasMissed(Attendees attendees, const Attendee& own) {
  const ConsensusCall& call = CallOf(own);
  if (call.step == 0) return false;  // the run counts no steps, or none was taken
  return std::ranges::any_of(attendees, [&](const Attendee& other) {
    const Attendance& theirs = AttendanceOf(other);
    const bool has_had_it =
        theirs.agreed_round > AttendanceOf(own).agreed_round && theirs.agreed_step >= call.step;
    const bool calls_beyond_own_stop = call.is_at_stop && theirs.call.step > call.step;
    return has_had_it && (!other.calls || calls_beyond_own_stop);
  });
}

// Whether the callers at `step`, who are at least half of the run, need not wait for `other` any
// longer. times.waited_as_half is the time since they became that many.
bool IsExcused(const Attendee& other, uint64_t step, const ConsensusTimes& times) {
  if (other.calls) return true;
  if (times.waited_as_half < kPassedWait) return false;
  if (IsNewcomer(other)) return true;
  // A replica that has passed the step may still call at the end of its loop.
  const bool has_passed = StepOf(*other.info) > step;
  const bool ends_too_late =
      times.waited_as_half + AttendanceOf(other).time_to_stop > times.timeout;
  return has_passed && ends_too_late;
}

// Plans the average among the attendees that pass `is_member`. Members whose weights are too old
// only receive the mean.
template <typename Test>
ConsensusDecision PlanMean(Attendees attendees, const Test& is_member, ConsensusDecision decision) {
  const std::vector<Attendee> members = SelectAttendees(attendees, is_member);
  decision.next = ConsensusDecision::Next::kAverage;
  decision.step = CommonStep(members);
  decision.are_equal = true;     // stays true if all still hold the result of one consensus
  uint64_t all_outdated_at = 0;  // the step from which the weights of all members are too old
  for (uint32_t k = 0; k < attendees.size(); ++k) {
    if (!is_member(attendees[k])) continue;
    const Attendance& member = AttendanceOf(attendees[k]);
    if (member.call.outdated_at <= decision.step)
      decision.receivers.push_back(decision.members.size());
    decision.members.push_back(k);
    decision.are_equal &=
        member.call.is_repeat && member.agreed_round == AttendanceOf(members[0]).agreed_round;
    all_outdated_at = std::max(all_outdated_at, member.call.outdated_at);
  }
  decision.census = CountCallers(attendees, members);
  // If at least as many replicas have trained far beyond the members as contribute to the mean, the
  // mean is stale. Zero holders say that it must not count as the run's model.
  const uint32_t gone_on = CountAttendees(attendees, [&](const Attendee& each) {
    return !is_member(each) && !IsNewcomer(each) && !AttendanceOf(each).is_ahead &&
           StepOf(*each.info) >= all_outdated_at;
  });
  const size_t contributors = members.size() - decision.receivers.size();
  if (gone_on != 0 && gone_on >= contributors) decision.census.holders = 0;
  return decision;
}

}  // namespace

// How far the replica has trained. A call may come between two gossip rounds, so its step can be
// beyond the last published one.
uint64_t StepOf(const ReplicaInfo& info) {
  const ConsensusCall& call = info.attendance.call;
  return std::max(info.record.step, call.is_running() || call.is_at_stop ? call.step : 0);
}

// Whether a replica has trained since the last consensus of `own`.
bool HasRunGoneOn(Attendees attendees, const ReplicaInfo& own) {
  return std::ranges::any_of(attendees, [&own](const Attendee& each) {
    // A replica whose loop had ended beyond the step of that consensus keeps its higher step. That
    // is no new training, unless it calls with changed weights or has had a later consensus.
    const bool rests_at_stop = CallOf(each).is_at_stop && StepOf(*each.info) == CallOf(each).step;
    const bool calls_with_new_weights = each.calls && !CallOf(each).is_repeat;
    const bool has_agreed_later = AttendanceOf(each).agreed_round > own.attendance.agreed_round;
    if (rests_at_stop && !calls_with_new_weights && !has_agreed_later) return false;
    const uint64_t step = each.calls ? CallOf(each).step : each.info->record.step;
    return !AttendanceOf(each).is_ahead && step > own.attendance.agreed_step;
  });
}

// The step at which the run as a whole waits in a consensus. It does so if the callers are at least
// half of it, and outnumber those that have trained past them. Callers that repeat a call, have
// just joined, or are outdated or ahead do not count.
std::optional<uint64_t> StepOfWaitingRun(Attendees attendees) {
  const std::vector<Attendee> callers = SelectAttendees(attendees, [](const Attendee& each) {
    return each.calls && !CallOf(each).is_repeat && HasRunsWeights(*each.info) && !IsNewcomer(each);
  });
  if (callers.empty()) return std::nullopt;
  if (JudgeModel(CountCallers(attendees, callers)) == ModelOf::kMinority) return std::nullopt;
  const uint64_t step = CommonStep(callers);
  const uint32_t passed = CountAttendees(attendees, [step](const Attendee& each) {
    return !each.calls && !IsNewcomer(each) && StepOf(*each.info) > step;
  });
  if (callers.size() <= passed) return std::nullopt;
  return step;
}

// Returns what the caller attendees[own] does now. A decision's `next` is kWait by default.
ConsensusDecision DecideConsensus(Attendees attendees, uint32_t own, const ConsensusTimes& times) {
  const Attendee& self = attendees[own];
  if (StillHolds(attendees, self, times.waited)) {
    return {ConsensusDecision::Next::kUnchanged, "its weights are those of the last consensus"};
  }
  if (HasMissed(attendees, self)) {
    return {ConsensusDecision::Next::kMissed, "the others have had this consensus already"};
  }
  const uint64_t step = CommonStep(SelectAttendees(attendees, &Attendee::calls));
  // Newcomers that mean a later consensus form a group of their own. Only the own group counts.
  const bool is_for_later = AwaitsLaterStop(self, step);
  const auto is_caller = [&](const Attendee& each) {
    return each.calls && AwaitsLaterStop(each, step) == is_for_later;
  };
  const std::vector<Attendee> callers = SelectAttendees(attendees, is_caller);
  ConsensusDecision decision;
  decision.has_half =
      !is_for_later && JudgeModel(CountCallers(attendees, callers)) != ModelOf::kMinority;

  // Find the *members*, the callers whose wait is over. When one caller closes, so do all callers
  // at the same step. If half of the run calls, all callers close together.
  const bool all_call = callers.size() == attendees.size();
  std::vector<uint64_t> closed_steps;
  bool all_close = all_call;
  for (const Attendee& each : SelectAttendees(callers, HasClosed)) {
    closed_steps.push_back(CallOf(each).step);
    // A caller with outdated weights lags behind the run, so it cannot end the wait for all.
    all_close |= decision.has_half && !each.info->is_outdated;
  }
  std::ranges::sort(closed_steps);
  const auto is_member = [&](const Attendee& each) {
    return is_caller(each) &&
           (all_close || std::ranges::binary_search(closed_steps, CallOf(each).step));
  };
  // The average begins when all members are in the same attempt, and none waits for more callers.
  const auto has_settled = [&](const Attendee& each) {
    if (!is_member(each)) return true;
    const bool has_stopped_waiting = HasClosed(each) || all_call;
    return CallOf(each).attempt == CallOf(self).attempt && has_stopped_waiting;
  };
  const auto is_excused = [&](const Attendee& each) { return IsExcused(each, step, times); };

  if (all_call || HasClosed(self)) {  // rule 3
    if (!std::ranges::all_of(attendees, has_settled)) return decision;
    return PlanMean(attendees, is_member, decision);
  }
  if (is_member(self)) {  // rule 4
    decision.reason = "another caller has ended the wait";
  } else if (times.waited >= times.timeout) {
    decision.reason = "the others have not come in time";
  } else if (decision.has_half && std::ranges::all_of(attendees, is_excused)) {
    decision.reason = "the others have passed its step, or have just joined";
  } else {
    return decision;
  }
  decision.next = ConsensusDecision::Next::kClose;
  return decision;
}

}  // namespace weightmesh
