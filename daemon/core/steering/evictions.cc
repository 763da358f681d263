// The table of machines that operators have banned from the mesh, or admitted again. Every daemon
// keeps a copy, and merges the *rows* that the others send it. The higher version of a row wins, so
// the order of messages does not matter.
//
// A row *holds* while its machine is evicted. Afterwards it stays in the table, so that an older
// copy cannot evict the machine once more.
#include "daemon/core/steering/evictions.h"

#include <algorithm>

namespace weightmesh {

bool Evictions::Merge(const Eviction& row) {
  if (row.version <= VersionOf(row.node)) return false;
  // If the table is full, only an eviction gets in, and only in place of an admitted machine.
  if (rows_.size() >= kEvictionsMax && !rows_.contains(row.node)) {
    const auto admitted =
        std::ranges::find_if(rows_, [](const auto& entry) { return !entry.second.holds(); });
    if (!row.holds() || admitted == rows_.end()) return false;
    rows_.erase(admitted);
  }
  rows_[row.node] = row;
  return true;
}

// An eviction covers the daemon that it names, and all other daemons of the same machine, such as
// that of a later launch. The machine 0 is unknown, and matches nothing.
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
