// LastMembers: the nodes that this one last knew. The daemon keeps them on disk, and its next
// process looks for them, besides the seeds. Core thread.
//
// A kept address may belong to another daemon by now, even to one of another mesh. A sync with that
// daemon would join the two meshes. So this class only probes the address, and the node is met if
// the answer comes from the node that was kept.
#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/last_member.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {

// Limit for the kept nodes. In a larger mesh each node keeps different ones, and prefers nodes that
// answer.
constexpr size_t kLastMembersMax = 64;
// How long the nodes that an earlier process knew are looked for.
constexpr absl::Duration kLastMembersSought = absl::Minutes(10);
// Least time between two writes, unless a node has moved.
constexpr absl::Duration kKeepInterval = absl::Seconds(5);

class LastMembers {
 public:
  // An earlier process of `self` has kept `kept`. Each of them is probed once an `interval`.
  LastMembers(NodeId self, std::vector<LastMember> kept, absl::Duration interval, absl::Time now);

  // The process `session` of `node` has answered a probe. Returns the node if it was looked for.
  std::optional<NodeInfo> Answered(NodeId node, SessionId session);
  // A probe of `node` has failed. Returns false when this class did not emit it.
  bool Failed(NodeId node);

  // Emits Probe for nodes that are looked for and not known to `membership` yet, ForgetNode for
  // those that are given up, and KeepMembers when the known nodes differ from the kept ones.
  void Tick(absl::Time now, const Membership& membership, Actions* actions);

 private:
  struct Sought {
    LastMember member;
    bool probe_open = false;
    absl::Time next_probe;
  };
  void Seek(absl::Time now, const Membership& membership, Actions* actions);
  void GiveUp(Actions* actions);
  void Keep(absl::Time now, const Membership& membership, Actions* actions);
  uint64_t Fingerprint(const Membership& membership) const;
  std::vector<LastMember> KnownNow(const Membership& membership) const;

  const NodeId self_;
  const absl::Duration interval_;
  const absl::Time sought_until_;
  std::vector<LastMember> kept_;
  std::vector<Sought> sought_;
  absl::Time next_keep_;
  absl::Time kept_at_ = absl::InfinitePast();
  uint64_t compared_ = 0;  // Fingerprint of the nodes that were last compared with kept_
};

}  // namespace weightmesh
