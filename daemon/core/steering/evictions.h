// Evictions: the table of machines that operators have banned from the mesh, or admitted again.
// Every daemon keeps a copy, with one *row* for each such daemon.
//
// Daemons send each other all rows in their regular status messages, and the higher version of a
// row wins. So all come to the same table in any order of messages. The row of a machine that was
// admitted again stays, so that an older copy cannot evict it once more.
#pragma once

#include <map>
#include <vector>

#include "daemon/core/messages/steering.h"

namespace weightmesh {

class Evictions {
 public:
  // Takes in a row, and returns whether the table has changed. If it is full, a new eviction
  // replaces the row of an admitted machine. If there is none, the new row is ignored.
  bool Merge(const Eviction& row);
  // The row that evicts this daemon, or any daemon of its `machine`. Null: there is none. `machine`
  // is 0 for a daemon that no launcher has started.
  const Eviction* Find(NodeId node, MachineId machine) const;
  // 0 if the node has no row.
  uint64_t VersionOf(NodeId node) const;
  // All rows, to be sent to other daemons.
  std::vector<Eviction> Report() const;

  const std::map<NodeId, Eviction>& all() const { return rows_; }

 private:
  std::map<NodeId, Eviction> rows_;
};

}  // namespace weightmesh
