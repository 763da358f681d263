// Remembers since which step each member has been absent, and compares the two sides of a partition
// when a member of the other one asks for weights again. partition_watch.h has the rules.
#include "daemon/core/consensus/partition_watch.h"

#include <algorithm>

namespace weightmesh {
namespace {

// A member is judged for this long after its return. The two sides may count their sizes
// differently, and must then mix rather than refuse each other for good.
constexpr absl::Duration kReunionTime = absl::Seconds(10);
// Two sides still mix if one lacks less than 1 / kGapShare of the other's steps since they parted.
constexpr uint64_t kGapShare = 8;
// In lockstep, replicas that train together are always fewer rounds apart.
constexpr uint64_t kRoundsApart = 4;

}  // namespace

void PartitionWatch::Trained() {
  // In the other modes nobody skips steps, and a global model merges the two sides' training.
  const RunConfig& config = run_->config();
  if (config.mode != Mode::kLockstep || config.has_global_model() || config.is_transfer) return;
  const absl::Time now = context_->now();
  for (const auto& [replica, member] : run_->members()) {
    const auto found = absences_.find(replica);
    if (!context_->HasPath(member) && IsInRun(member)) {
      const Absence first = {.step = own().record.previous_step};
      absences_.try_emplace(replica, first).first->second.returned_at = absl::InfiniteFuture();
    } else if (found != absences_.end()) {
      found->second.returned_at = std::min(found->second.returned_at, now);
    }
  }
  std::erase_if(absences_, [&](const auto& entry) {
    return !run_->members().contains(entry.first) || entry.second.returned_at + kReunionTime < now;
  });
}

PartitionWatch::Verdict PartitionWatch::Judge(ReplicaId reader, const StepRecord& record) const {
  const auto absence = absences_.find(reader);
  const auto member = run_->members().find(reader);
  if (absence == absences_.end() || member == run_->members().end() ||
      record.lineage != own().record.lineage || !record.IsInRange()) {
    return Verdict::kServe;
  }
  const uint64_t parted_at = absence->second.step;
  const auto [lower, higher] = std::minmax(own().record.step, record.step);
  const uint64_t steps_since = higher - std::min(higher, parted_at);
  if (higher - lower < std::max(standstill_->StepsOfStandstill(), steps_since / kGapShare))
    return Verdict::kServe;
  // HeadStart and StalenessTracker judge the replicas that a consensus has set apart.
  const ReplicaInfo& other = member->second.info;
  if (!HasRunsWeights(own()) || own().attendance.call.is_running() ||
      other.attendance.call.is_running()) {
    return Verdict::kServe;
  }
  if (!context_->IsReachable(member->second) || !TakesPart(other.state) || !HasRunsWeights(other))
    return Verdict::kRefuse;
  const int majority = MajoritySince(parted_at);
  if (own().record.step == higher) return majority < 0 ? Verdict::kYield : Verdict::kRefuse;
  return majority <= 0 ? Verdict::kFollow : Verdict::kRefuse;
}

// Members that went missing at about `step` are the other side. Those that trained on with this
// replica are its own, also if they have gone since.
int PartitionWatch::MajoritySince(uint64_t step) const {
  const uint64_t near = standstill_->StepsOfStandstill();
  int majority = 0;
  for (const auto& [replica, member] : run_->members()) {
    uint64_t seen_until = IsInRun(member) ? UINT64_MAX : member.info.record.step;
    if (const auto found = absences_.find(replica); found != absences_.end())
      seen_until = found->second.step;
    if (seen_until > step + near) {
      ++majority;
    } else if (seen_until + near >= step && IsInRun(member)) {
      --majority;
    }
  }
  return majority;
}

Round PartitionWatch::resumes_at() const {
  const bool has_returned = std::ranges::any_of(absences_, [](const auto& entry) {
    return entry.second.returned_at != absl::InfiniteFuture();
  });
  const Round newest = run_->newest_round();
  const bool is_far = Value(newest) >= Value(own().published_round) + kRoundsApart;
  return has_returned && is_far ? newest : kNoRound;
}

}  // namespace weightmesh
