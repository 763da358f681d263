// Records which machines a run has lost, at which step and why, and whether they came back. The run
// trains on without them, so the user would otherwise not notice.
//
// Each replica has a *role*. Under `weightmesh run --ddp` that is its range of process ranks, and
// otherwise its machine. A role is lost when all its replicas are missing, and is back when a
// replica with that role has trained beyond the lost one.
#include "daemon/core/progress/lost_machine_log.h"

#include <algorithm>
#include <map>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/progress/bottleneck.h"

namespace weightmesh {
namespace {

// A trainer that fails this close to the run's end has done its part, and is not reported.
constexpr uint64_t kMissedStepsMax = 2;
// Data shards may be uneven, so a --ddp script may end normally this many steps before the others.
constexpr uint64_t kUnevenStepsMax = 16;

// The machine, or under --ddp the first rank. A replica with the same role replaces a lost one.
using ReplicaRole = std::pair<NodeId, uint32_t>;
ReplicaRole RoleOf(const ReplicaFate& replica) {
  return {replica.ranks.count != 0 ? NodeId{} : replica.node, replica.ranks.first};
}

// Whether the run has gone on without this replica, in a way that the user should hear of.
bool IsMissing(const ReplicaFate& replica, uint64_t run_step) {
  if (replica.ranks.have_timed_out) return true;
  const uint64_t missed = run_step - replica.step;
  // Other replicas may leave at any time. But under --ddp nobody takes over a replica's data.
  if (replica.state == ReplicaFate::kLeft)
    return replica.ranks.count != 0 && missed > kUnevenStepsMax;
  return replica.state != ReplicaFate::kPresent && missed > kMissedStepsMax;
}

const char* CauseOfLoss(const ReplicaFate& replica) {
  if (replica.ranks.have_timed_out)
    return "its script hung beyond the timeout of init_process_group";
  if (replica.state == ReplicaFate::kLeft) return "its script ended early";
  return replica.state == ReplicaFate::kFailed ? "its trainer failed or was killed"
                                               : "it died or was cut off";
}

}  // namespace

void LostMachineLog::Update(const std::vector<ReplicaFate>& replicas) {
  uint64_t run_step = 0;
  for (const ReplicaFate& each : replicas) run_step = std::max(run_step, each.step);
  // The roles that have a replica that is not missing, with the highest step of those.
  std::map<ReplicaRole, uint64_t> filled;
  for (const ReplicaFate& each : replicas) {
    if (IsMissing(each, run_step)) continue;
    uint64_t& step = filled[RoleOf(each)];
    step = std::max(step, each.step);
  }
  // Record the replicas of all other roles as lost.
  for (const ReplicaFate& each : replicas) {
    if (filled.contains(RoleOf(each))) continue;
    const auto known = std::ranges::find_if(entries_, [&each](const Entry& entry) {
      return entry.replica.node == each.node && RoleOf(entry.replica) == RoleOf(each);
    });
    if (known == entries_.end()) {
      entries_.push_back({each});
    } else if (each.step > known->replica.step) {
      known->replica = each;
    }
  }
  for (Entry& entry : entries_) {
    const auto found = filled.find(RoleOf(entry.replica));
    entry.is_back = found != filled.end() && found->second > entry.replica.step;
  }
  std::ranges::stable_sort(entries_, {}, [](const Entry& entry) { return entry.replica.step; });
  if (entries_.size() > kLostMachinesMax)
    entries_.erase(entries_.begin(), entries_.end() - kLostMachinesMax);
}

std::vector<LostMachine> LostMachineLog::List() const {
  std::vector<LostMachine> lost;
  lost.reserve(entries_.size());
  for (const auto& [replica, is_back] : entries_) {
    std::string finding = absl::StrCat("lost ", NameWithRanks(replica.machine, replica.ranks),
                                       " after step ", replica.step, ": ", CauseOfLoss(replica));
    if (is_back) finding += ". It came back or was replaced";
    lost.push_back({replica.node, replica.machine, replica.step, is_back, std::move(finding)});
  }
  return lost;
}

}  // namespace weightmesh
