// The rules by which a replica that has called a consensus waits for others, closes the call, or
// averages with those present (consensus_decision.h). Each rule is one function over the
// *attendees*, the run's live replicas. All daemons with the same information reach the same
// decision.
#include "daemon/core/run/consensus_decision.h"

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

// The step of the mean: the highest that half of the callers have reached. Callers whose weights
// are outdated at that step have no vote, and neither have joiners. REQUIRES: there is a caller.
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

// Counts the callers against the size of the run. A joiner counts only if it calls, so a join never
// costs the run its majority.
Census CountCallers(Attendees attendees, Attendees callers) {
  const auto size = static_cast<uint32_t>(attendees.size());
  return {static_cast<uint32_t>(callers.size()),
          size - CountAttendees(attendees, IsNewcomer) + CountAttendees(callers, IsNewcomer)};
}

// Whether a joiner has begun its loop after the consensus at `step`, and so waits for a later one.
bool AwaitsLaterStop(const Attendee& each, uint64_t step) {
  return each.calls && IsNewcomer(each) && CallOf(each).is_at_stop && CallOf(each).step > step;
}

// Whether the caller's last consensus is still valid, because no weights have changed since. A
// caller that is past the step of that result waits longer: if the others train on, they will call
// again at the end of its loop.
bool StillHolds(Attendees attendees, const Attendee& own, absl::Duration waited) {
  if (!CallOf(own).is_repeat) return false;
  const bool was_early = CallOf(own).step > AttendanceOf(own).agreed_step;
  if (HasRunGoneOn(attendees, *own.info)) return !was_early;
  const auto has_changed = [](const Attendee& each) {
    return each.calls && !CallOf(each).is_repeat && !AttendanceOf(each).is_ahead;
  };
  if (std::ranges::any_of(attendees, has_changed)) return false;
  if (std::ranges::all_of(attendees, &Attendee::calls)) return attendees.size() == 1;
  return waited >= (was_early ? kPassedWait : kRepeatWait);
}

// Whether the others have already had the consensus that the caller means. A call from a loop
// without a declared end accepts the next consensus instead, if that has begun.
bool HasMissed(Attendees attendees, const Attendee& own) {
  const ConsensusCall& call = CallOf(own);
  return call.step != 0 && std::ranges::any_of(attendees, [&](const Attendee& other) {
           const Attendance& theirs = AttendanceOf(other);
           return theirs.agreed_round > AttendanceOf(own).agreed_round &&
                  theirs.agreed_step >= call.step &&
                  (!other.calls || (call.is_at_stop && theirs.call.step > call.step));
         });
}

// Whether the half of the run that calls at `step` may average without `other`. It may if that
// replica has just joined, or has passed the step and will not call before the timeout.
bool IsExcused(const Attendee& other, uint64_t step, const ConsensusTimes& times) {
  if (other.calls) return true;
  if (times.waited_as_half < kPassedWait) return false;
  if (IsNewcomer(other)) return true;
  return StepOf(*other.info) > step &&
         times.waited_as_half + AttendanceOf(other).time_to_stop > times.timeout;
}

// Plans the average among the attendees that pass `is_member`. If at least as many others have
// trained far beyond them, their mean is not the run's model.
template <typename Test>
ConsensusDecision PlanMean(Attendees attendees, const Test& is_member, ConsensusDecision decision) {
  const std::vector<Attendee> members = SelectAttendees(attendees, is_member);
  decision.next = ConsensusDecision::Next::kAverage;
  decision.step = CommonStep(members);
  decision.are_equal = true;
  uint64_t outdated_at = 0;
  for (uint32_t k = 0; k < attendees.size(); ++k) {
    if (!is_member(attendees[k])) continue;
    const Attendance& member = AttendanceOf(attendees[k]);
    if (member.call.outdated_at <= decision.step)
      decision.receivers.push_back(decision.members.size());
    decision.members.push_back(k);
    decision.are_equal &=
        member.call.is_repeat && member.agreed_round == AttendanceOf(members[0]).agreed_round;
    outdated_at = std::max(outdated_at, member.call.outdated_at);
  }
  decision.census = CountCallers(attendees, members);
  const uint32_t gone_on = CountAttendees(attendees, [&](const Attendee& each) {
    return !is_member(each) && !IsNewcomer(each) && !AttendanceOf(each).is_ahead &&
           StepOf(*each.info) >= outdated_at;
  });
  if (gone_on != 0 && gone_on >= members.size() - decision.receivers.size()) {
    decision.census.holders = 0;
  }
  return decision;
}

}  // namespace

uint64_t StepOf(const ReplicaInfo& info) {
  const ConsensusCall& call = info.attendance.call;
  return std::max(info.record.step, call.is_running() || call.is_at_stop ? call.step : 0);
}

bool HasRunGoneOn(Attendees attendees, const ReplicaInfo& own) {
  return std::ranges::any_of(attendees, [&own](const Attendee& each) {
    const bool is_early = CallOf(each).is_at_stop && StepOf(*each.info) == CallOf(each).step &&
                          (!each.calls || CallOf(each).is_repeat) &&
                          AttendanceOf(each).agreed_round <= own.attendance.agreed_round;
    const uint64_t step = each.calls ? CallOf(each).step : each.info->record.step;
    return !is_early && !AttendanceOf(each).is_ahead && step > own.attendance.agreed_step;
  });
}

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

ConsensusDecision DecideConsensus(Attendees attendees, uint32_t own, const ConsensusTimes& times) {
  const Attendee& self = attendees[own];
  if (StillHolds(attendees, self, times.waited)) {
    return {ConsensusDecision::Next::kUnchanged, "its weights are those of the last consensus"};
  }
  if (HasMissed(attendees, self)) {
    return {ConsensusDecision::Next::kMissed, "the others have had this consensus already"};
  }
  const uint64_t step = CommonStep(SelectAttendees(attendees, &Attendee::calls));
  const bool is_for_later = AwaitsLaterStop(self, step);
  const auto is_caller = [&](const Attendee& each) {
    return each.calls && AwaitsLaterStop(each, step) == is_for_later;
  };
  const std::vector<Attendee> callers = SelectAttendees(attendees, is_caller);
  ConsensusDecision decision;
  decision.has_half =
      !is_for_later && JudgeModel(CountCallers(attendees, callers)) != ModelOf::kMinority;

  // When one caller stops waiting, so do all callers at the same step. If half of the run calls,
  // all callers stop together.
  std::vector<uint64_t> closed_steps;
  bool all_close = callers.size() == attendees.size();
  for (const Attendee& each : SelectAttendees(callers, HasClosed)) {
    closed_steps.push_back(CallOf(each).step);
    all_close |= decision.has_half && !each.info->is_outdated;
  }
  std::ranges::sort(closed_steps);
  const auto is_member = [&](const Attendee& each) {
    return is_caller(each) &&
           (all_close || std::ranges::binary_search(closed_steps, CallOf(each).step));
  };
  const auto has_settled = [&](const Attendee& each) {
    return !is_member(each) || (CallOf(each).attempt == CallOf(self).attempt &&
                                (HasClosed(each) || callers.size() == attendees.size()));
  };
  const auto is_excused = [&](const Attendee& each) { return IsExcused(each, step, times); };

  if (callers.size() == attendees.size() || HasClosed(self)) {
    if (!std::ranges::all_of(attendees, has_settled)) return decision;
    return PlanMean(attendees, is_member, decision);
  }
  if (is_member(self)) {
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
