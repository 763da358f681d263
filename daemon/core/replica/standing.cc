// Compares the step that a replica has received with those that the others have reached.
#include "daemon/core/replica/standing.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// Whether `gone` has ended with a consensus in which none of the remaining replicas was.
bool HasAgreedWithoutTheRest(const Run& run, const ReplicaInfo& gone) {
  const bool by_tree = gone.tree_ended_at != kNoRound && gone.tree_ended_at == gone.published_round;
  if (!by_tree && gone.stops_after == kNoRound) return false;
  return std::none_of(run.members().begin(), run.members().end(), [&](const auto& entry) {
    const ReplicaInfo& info = entry.second.info;
    if (!IsPresent(entry.second) || info.active_from > gone.published_round) return false;
    // The tree may have ended before its members learnt of a joiner.
    return !by_tree || info.active_from == kNoRound || gone.state != ReplicaState::kLeft ||
           info.tree_ended_at >= gone.tree_ended_at;
  });
}

}  // namespace

void Standing::BeginConsensus(uint64_t step, bool is_outdated) {
  knows_step_ = step != 0;
  standstill_->StepReached(step);
  own().is_outdated |= is_outdated;
}

void Standing::Agreed() {
  if (std::exchange(own().is_outdated, false))
    standstill_->StepReached(context_->LeadOf(*run_).step);
}

void Standing::Update(bool waits) {
  ReplicaInfo& info = own();
  if (info.record.lineage == 0 || run_->config().is_transfer) return;
  uint64_t of_present = 0;
  const ReplicaInfo* gone = nullptr;  // the one with the highest step
  for (const auto& [replica, member] : run_->members()) {
    if (member.info.record.lineage != info.record.lineage) continue;
    const StepRecord& record = member.info.record;
    if (IsPresent(member)) {
      of_present = std::max(of_present, record.step);
    } else if (gone == nullptr || record.step > gone->record.step) {
      gone = &member.info;
    }
  }
  const bool is_behind = standstill_->MissedSteps(of_present);
  if (!is_behind && gone != nullptr &&
      (standstill_->MissedSteps(gone->record.step) || HasAgreedWithoutTheRest(*run_, *gone))) {
    missed_step_ = gone->record.step;
  }
  // Those that are gone may have taken some steps after their last publish.
  if (of_present >= missed_step_ + standstill_->StepsOfStandstill()) missed_step_ = 0;

  const bool is_outdated = is_behind && (info.is_outdated || (waits && knows_step_));
  if (std::exchange(info.is_outdated, is_outdated) == is_outdated) return;
  context_->TellHosts();
  if (!is_outdated) return;
  context_->Emit(Log{LogLevel::kInfo,
                     absl::StrCat("replica ", info.name, " of run ", run_->run_id(),
                                  " waits in a consensus, and others have trained on to step ",
                                  of_present, ": it will get their weights")});
}

bool Standing::is_apart() const {
  return !run_->config().is_transfer && (is_outdated() || missed_step_ != 0 || !run_->has_quorum());
}

const ReplicaInfo* Standing::FindWaiter() const {
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& info = member.info;
    const bool waits = info.is_outdated && AwaitsTree(info) && TakesPart(info.state);
    if (waits && !member.host_gone && replica != replica_) return &info;
  }
  return nullptr;
}

}  // namespace weightmesh
