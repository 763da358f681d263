// Compares the step times of the machines of a `weightmesh run --ddp` job, and warns of one that
// stays well above the median. All machines take the same steps, so the slowest sets the pace.
#include "daemon/core/collective/straggler_detector.h"

#include <algorithm>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/collective/member_queries.h"
#include "daemon/core/collective/step_barrier.h"

namespace weightmesh::collective {
namespace {

// A machine is reported as slow if its steps take this many times the median, and that has cost the
// job kSlowLossMin. Lower values would report passing hiccups.
constexpr double kSlowFactor = 1.5;
constexpr absl::Duration kSlowLossMin = absl::Seconds(3);
// A job that deals needs fewer steps than this to move work away from a slow machine, if it can.
constexpr uint64_t kStepsOfRedeal = 48;

}  // namespace

std::string StragglerDetector::CheckStep(const MemberStatus& own, const RemoteMembers& others) {
  std::vector<const MemberStatus*> all = {&own};
  for (const auto& [node_rank, other] : others.ranked()) {
    if (node_rank < own.position.node_rank) return "";  // only the lowest node rank reports it
    if (Trains(other->status) && other->status.step_us != 0) all.push_back(&other->status);
  }
  std::ranges::stable_sort(all, {}, &MemberStatus::step_us);
  const absl::Duration usual = absl::Microseconds(all[(all.size() - 1) / 2]->step_us);
  const absl::Duration longest = absl::Microseconds(all.back()->step_us);
  const bool is_slow = own.step_us != 0 && longest > kSlowFactor * std::max(usual, kJudgedStepMin);
  lost_to_slowest_ = is_slow ? lost_to_slowest_ + longest - usual : absl::ZeroDuration();
  slow_steps_ = is_slow ? slow_steps_ + 1 : 0;
  if (lost_to_slowest_ < kSlowLossMin || (own.deals && slow_steps_ < kStepsOfRedeal)) return "";
  const bool is_first_report = reported_slow_.insert(all.back()->position.node_rank).second;
  if (!is_first_report) return "";
  return absl::StrCat(NameOf(*all.back()), " is slow, and sets the pace: its step takes ",
                      absl::ToInt64Milliseconds(longest), " ms, and the others' ",
                      absl::ToInt64Milliseconds(usual), " ms. Replace it, or ",
                      own.deals
                          ? "accumulate gradients over more passes, so that it can make fewer"
                          : "port the script to mesh.until, in which a slow machine skips steps");
}

}  // namespace weightmesh::collective
