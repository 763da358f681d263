// Detects a replica whose loop trains on after the rest of the run has finished, so that its
// weights do not replace the final model.
//
// A run ends with a *consensus*, an exact average of the replicas' weights. A replica skips steps
// when it joins late, or when a consensus moves it to the run's step. If its script counts steps by
// itself, and has not told the library its last step (its *stop*), it still has iterations left
// when the others end. It *overruns* the run if half of the run rests after a consensus, and the
// skipped steps explain how far this replica has trained beyond that.
#include "daemon/core/consensus/overrun.h"

#include <algorithm>
#include <map>
#include <utility>

#include "daemon/core/run/standstill_watch.h"

namespace weightmesh {
namespace {

// Whether the replica has not trained since its last consensus.
bool RestsAfterConsensus(const ReplicaInfo& info) {
  const Attendance& attendance = info.attendance;
  return attendance.agreed_round != kNoRound && attendance.agreed_round >= info.published_round &&
         !attendance.call.is_running();
}

}  // namespace

void Overrun::Trained(uint64_t stop) {
  const StepRecord& record = own().record;
  // A replica that has joined has skipped all steps up to its first one.
  if (is_joining_) {
    is_joining_ = false;
    skipped_steps_ = record.step;
    end_step_min_ = record.step;
  }
  counts_own_steps_ = stop == 0;
  if (counts_own_steps_ && skipped_steps_ != 0 && !was_off_step_) was_off_step_ = KeepsRunWaiting();
}

// Whether half of the run waits in a consensus at a step that this replica has passed. Normally
// that is any step before its own. Its own step counts, too, if it has published twice at that
// step, as a library does that knows its loop to be late.
bool Overrun::KeepsRunWaiting() const {
  const StepRecord& record = own().record;
  const uint64_t passed = record.step > record.previous_step ? record.step - 1 : record.step;
  uint32_t present = 0;
  uint32_t waiting = 0;
  for (const auto& [replica, member] : run_->members()) {
    if (!IsPresent(member)) continue;
    const ConsensusCall& call = member.info.attendance.call;
    ++present;
    if (call.is_running() && call.step > end_step_min_ && call.step <= passed) ++waiting;
  }
  return 2 * waiting >= present;
}

// Records the steps that this consensus has made the replica skip. One that overruns its run only
// agrees with other latecomers, so that consensus changes nothing.
void Overrun::Agreed(Round last, uint64_t step) {
  UpdateBefore(last);
  if (overruns_) return;
  const uint64_t called_at = own().attendance.call.step;
  if (std::exchange(is_joining_, false)) skipped_steps_ = called_at;
  was_off_step_ |= called_at != step;
  skipped_steps_ += step - std::min(step, called_at);
  end_step_min_ = step;
  agreed_round_ = last;
  counts_own_steps_ = false;
  departed_end_ = {};
}

// The likeliest end of the run: the consensus before the round `before` after which the most other
// replicas have stopped training.
Overrun::End Overrun::FindEnd(Round before) const {
  std::map<Round, End> ends;
  End largest = departed_end_;
  for (const auto& [replica, member] : run_->members()) {
    const Attendance& other = member.info.attendance;
    if (replica == replica_ || member.info.record.lineage != own().record.lineage) continue;
    if (!RestsAfterConsensus(member.info) || other.agreed_round >= before) continue;
    if (other.agreed_step < end_step_min_) continue;
    End& end = ends[other.agreed_round];
    end.round = other.agreed_round;
    end.step = other.agreed_step;
    ++end.members;
    if (IsPresent(member)) end.have_left = false;
    if (end.members > largest.members) largest = end;
  }
  return largest;
}

// Whether the run continues after that consensus, so that it was not the end. It does if a replica
// that started the run or knows its stop trains on, or if more replicas train than rest.
bool Overrun::GoesOnAfter(const End& end) const {
  uint32_t training = 1;  // this replica
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& info = member.info;
    if (replica == replica_ || !IsPresent(member) || info.published_round <= end.round) continue;
    const bool is_founder = info.active_from == kNoRound;
    if (is_founder || info.attendance.time_to_stop != absl::InfiniteDuration()) return true;
    ++training;
  }
  return training > end.members;
}

// Sets overruns_. Consensuses from the round `before` on are ignored.
void Overrun::UpdateBefore(Round before) {
  overruns_ = false;
  if (!counts_own_steps_ || skipped_steps_ == 0) return;
  const End end = FindEnd(before);
  // A replica that took part in that consensus at the right step is in step with the run.
  if (end.members == 0 || (end.round <= agreed_round_ && !was_off_step_)) return;
  // A joiner may skip some more steps in its first rounds.
  const uint64_t step_max = end.step + skipped_steps_ + StandstillWatch::kRoundsMin;
  overruns_ = own().record.step <= step_max && !GoesOnAfter(end);
  // The run forgets members that have left, so the verdict about their end is kept here.
  if (!end.have_left) return;
  departed_end_ = overruns_ ? end : End{};
  if (!overruns_) end_step_min_ = end.step + 1;
}

}  // namespace weightmesh
