// The replicated table of machines that operators have evicted or readmitted (evictions.h). Rows
// from other daemons are merged one by one, and the higher version wins, so the order of messages
// does not matter.
#include "daemon/core/steering/evictions.h"

#include <algorithm>

namespace weightmesh {

bool Evictions::Merge(const Eviction& row) {
  if (row.version <= VersionOf(row.node)) return false;
  if (rows_.size() >= kEvictionsMax && !rows_.contains(row.node)) {
    const auto admitted =
        std::ranges::find_if(rows_, [](const auto& entry) { return !entry.second.holds(); });
    if (!row.holds() || admitted == rows_.end()) return false;
    rows_.erase(admitted);
  }
  rows_[row.node] = row;
  return true;
}

const Eviction* Evictions::Find(NodeId node, MachineId machine) const {
  for (const auto& [evicted, row] : rows_) {
    if (row.holds() && (evicted == node || (machine != 0 && row.machine == machine))) return &row;
  }
  return nullptr;
}

uint64_t Evictions::VersionOf(NodeId node) const {
  const auto found = rows_.find(node);
  return found == rows_.end() ? 0 : found->second.version;
}

std::vector<Eviction> Evictions::Report() const {
  std::vector<Eviction> rows;
  rows.reserve(rows_.size());
  for (const auto& [node, row] : rows_) rows.push_back(row);
  return rows;
}

}  // namespace weightmesh
