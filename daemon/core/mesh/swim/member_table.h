// MemberTable: what a node believes of every node, including itself. Core thread.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/mesh/swim/swim_policy.h"
#include "daemon/core/messages/swim_message.h"

namespace weightmesh::swim {

// An incarnation or a record's version that leaps further than this is refused. Otherwise a liar
// could use the highest number there is, and its victim could never refute it.
constexpr uint64_t kLeapMax = uint64_t{1} << 32;
// A node that is new here may begin with a number up to this one, for it may have lived long.
constexpr uint64_t kFirstNumberMax = uint64_t{1} << 62;
constexpr size_t kAddressBytesMax = 255;
constexpr size_t kVersionBytesMax = 64;

struct Member {
  NodeInfo info;
  uint64_t incarnation = 0;
  MemberState state = MemberState::kAlive;
  absl::Time changed_at = absl::InfinitePast();  // the state
  absl::Time heard_at = absl::InfinitePast();    // the last sign of life that came here
  uint64_t record_version = 0;                   // 0: the record is not known
  std::string record;

  bool MayLive() const { return state == MemberState::kAlive || state == MemberState::kSuspect; }

 private:
  friend class MemberTable;
  uint64_t digest_term = 0;
};

// Nodes that are dead or have left stay in the table as tombstones, because delayed news may say
// that they live. After dead_kept no node sends such news any more: a node that missed the death
// probes the dead one, and finds out within seconds. Only a process that stood still for longer
// than dead_kept may still send it; then the next probe fails, and the node is dead again. An
// unknown node gets no tombstone, so two nodes cannot pass one back and forth for ever.
class MemberTable {
 public:
  MemberTable(const SwimOptions& options, const NodeInfo& self);

  const Member* Find(NodeId node) const;
  Member* Find(NodeId node);
  const std::map<NodeId, Member>& members() const { return members_; }

  bool is_full() const { return members_.size() >= options_.nodes_max; }
  // REQUIRES: `node` is not known, and the table is not full.
  Member* Insert(const NodeInfo& node, uint64_t incarnation, absl::Time now);
  // Must follow every change of a member's incarnation, state or record.
  void Changed(Member* member);

  // Forgets old tombstones by the limits dead_kept and dead_max, and one more if the table is full.
  // Returns their nodes.
  std::vector<NodeInfo> Reap(absl::Time now);
  absl::Time next_reap() const;
  // A random node that died, and did not leave; null when there is none.
  const Member* RandomDead(CounterRng* rng) const;

  // Number of nodes that may live, including this one.
  size_t living() const { return living_; }
  // Two tables have the same digest when the same nodes live, with the same incarnations and
  // records. Suspicions do not count, because they pass.
  uint64_t digest() const { return digest_; }

 private:
  void Forget(NodeId node);

  const SwimOptions options_;
  const NodeId self_;
  std::map<NodeId, Member> members_;
  // Tombstones, by the time when they were made.
  std::set<std::pair<absl::Time, NodeId>> gone_;
  std::map<NodeId, absl::Time> gone_at_;
  size_t living_ = 0;
  uint64_t digest_ = 0;
};

// Whether the texts, counts and state of an update are within their limits.
bool IsWellFormed(const SwimOptions& options, const MemberUpdate& update);

}  // namespace weightmesh::swim
