// The rules of a meeting, one function each.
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

// The highest step that half of the callers have reached. Callers that are outdated at that step
// have no vote, and neither have newcomers. REQUIRES: there is a caller.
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

// Newcomers count only as callers, so a join never takes the majority from a run.
Census CountCallers(Attendees attendees, Attendees callers) {
  const auto size = static_cast<uint32_t>(attendees.size());
  return {static_cast<uint32_t>(callers.size()),
          size - CountAttendees(attendees, IsNewcomer) + CountAttendees(callers, IsNewcomer)};
}

// A newcomer that calls at a later stop has begun its loop after the stop at `step`.
bool AwaitsLaterStop(const Attendee& each, uint64_t step) {
  return each.calls && IsNewcomer(each) && CallOf(each).is_at_stop && CallOf(each).step > step;
}

// A caller that has passed the step of its result waits longer. If the others train on, they will
// call again at its stop.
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

// A call that names no stop is content with the next consensus, if that has begun.
bool HasMissed(Attendees attendees, const Attendee& own) {
  const ConsensusCall& call = CallOf(own);
  return call.step != 0 && std::ranges::any_of(attendees, [&](const Attendee& other) {
           const Attendance& theirs = AttendanceOf(other);
           return theirs.agreed_round > AttendanceOf(own).agreed_round &&
                  theirs.agreed_step >= call.step &&
                  (!other.calls || (call.is_at_stop && theirs.call.step > call.step));
         });
}

// Whether half of the run, which calls at `step`, may go on without `other`.
bool IsExcused(const Attendee& other, uint64_t step, const ConsensusTimes& times) {
  if (other.calls) return true;
  if (times.waited_as_half < kPassedWait) return false;
  if (IsNewcomer(other)) return true;
  return StepOf(*other.info) > step &&
         times.waited_as_half + AttendanceOf(other).time_to_stop > times.patience;
}

// The members are those that pass `is_member`.
template <typename Test>
ConsensusDecision PlanMean(Attendees attendees, const Test& is_member, ConsensusDecision meeting) {
  const std::vector<Attendee> members = SelectAttendees(attendees, is_member);
  meeting.next = ConsensusDecision::Next::kAverage;
  meeting.step = CommonStep(members);
  meeting.are_equal = true;
  uint64_t outdated_at = 0;
  for (uint32_t k = 0; k < attendees.size(); ++k) {
    if (!is_member(attendees[k])) continue;
    const Attendance& member = AttendanceOf(attendees[k]);
    if (member.call.outdated_at <= meeting.step)
      meeting.receivers.push_back(meeting.members.size());
    meeting.members.push_back(k);
    meeting.are_equal &=
        member.call.is_repeat && member.agreed_round == AttendanceOf(members[0]).agreed_round;
    outdated_at = std::max(outdated_at, member.call.outdated_at);
  }
  meeting.census = CountCallers(attendees, members);
  const uint32_t gone_on = CountAttendees(attendees, [&](const Attendee& each) {
    return !is_member(each) && !IsNewcomer(each) && !AttendanceOf(each).is_ahead &&
           StepOf(*each.info) >= outdated_at;
  });
  if (gone_on != 0 && gone_on >= members.size() - meeting.receivers.size()) {
    meeting.census.holders = 0;
  }
  return meeting;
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
  ConsensusDecision meeting;
  meeting.has_half =
      !is_for_later && JudgeModel(CountCallers(attendees, callers)) != ModelOf::kMinority;

  // The end of one caller's wait ends that of its whole step. Half of the run closes together.
  std::vector<uint64_t> closed_steps;
  bool all_close = callers.size() == attendees.size();
  for (const Attendee& each : SelectAttendees(callers, HasClosed)) {
    closed_steps.push_back(CallOf(each).step);
    all_close |= meeting.has_half && !each.info->is_outdated;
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
    if (!std::ranges::all_of(attendees, has_settled)) return meeting;
    return PlanMean(attendees, is_member, meeting);
  }
  if (is_member(self)) {
    meeting.reason = "another caller has ended the wait";
  } else if (times.waited >= times.patience) {
    meeting.reason = "the others have not come in time";
  } else if (meeting.has_half && std::ranges::all_of(attendees, is_excused)) {
    meeting.reason = "the others have passed its step, or have just joined";
  } else {
    return meeting;
  }
  meeting.next = ConsensusDecision::Next::kClose;
  return meeting;
}

}  // namespace weightmesh
