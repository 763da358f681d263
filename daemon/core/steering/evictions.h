// Evictions: the machines that operators have evicted from the mesh, or admitted again. Pure.
//
// Each sync carries all rows, and the higher version of a row wins. So all daemons come to the same
// table in any order of messages. A row of an admitted machine stays, to outrank older copies.
#pragma once

#include <map>
#include <vector>

#include "daemon/core/messages/steering.h"

namespace weightmesh {

class Evictions {
 public:
  // Returns whether that has changed a row. A new row in a table of kEvictionsMax replaces that of
  // an admitted machine. If there is none, it is ignored.
  bool Merge(const Eviction& row);
  // The row that evicts this node, or its machine (0: it has no launcher). Null: there is none.
  const Eviction* Find(NodeId node, MachineId machine) const;
  // 0 if the node has no row.
  uint64_t VersionOf(NodeId node) const;
  std::vector<Eviction> Report() const;

  const std::map<NodeId, Eviction>& all() const { return rows_; }

 private:
  std::map<NodeId, Eviction> rows_;
};

}  // namespace weightmesh
