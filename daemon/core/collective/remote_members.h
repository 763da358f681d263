// RemoteMembers: the other machines of one member's world, and which of them are present; core
// thread.
//
// A machine is absent at once when its agent has ended. If its daemon falls silent, it stays
// present for a few seconds, so that a lost packet or a restarted daemon changes no result.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <vector>

#include "daemon/core/collective/reliable_sender.h"

namespace weightmesh::collective {

inline constexpr absl::Duration kAbsentAfter = absl::Seconds(5);

struct RemoteMember {
  MemberStatus status;
  NodeId node;
  SessionId session = 0;
  absl::Time answered_at;
  // Changes whenever it may have missed notes. 0: it is absent.
  uint64_t epoch = 0;

  const MemberPosition& position() const { return status.position; }
  Address address() const { return {node, status.position.id}; }
};

class RemoteMembers {
 public:
  // The pointers must outlive this.
  RemoteMembers(const MemberStatus* own, NodeContext* context, ReliableSender* sender)
      : own_(*own), context_(context), sender_(sender) {}

  // Returns the sender; null if there is no room for it.
  const RemoteMember* Receive(const MemberMessage& message);
  void Tick();
  // This machine has a member now, and these members are known to be taken.
  void Expect(const std::vector<uint32_t>& node_ranks);

  // By id; also absent ones, and those without a member.
  const std::map<uint64_t, RemoteMember>& all() const { return others_; }
  // The present ones with another member of this generation, by member.
  const std::map<uint32_t, const RemoteMember*>& ranked() const { return ranked_; }
  // LocalMembers that are taken by machines from which nothing has come yet.
  const std::set<uint32_t>& expected() const { return expected_; }
  // Whether the member's machine was cut off within the last `time`, and may still live.
  bool MayReturn(uint64_t node_rank, absl::Duration time) const;
  // Whether another machine has got this one's member.
  bool is_replaced() const { return is_replaced_; }

 private:
  void SetPresent(RemoteMember& other, bool is_present);
  void ListRanked();
  void Greet();

  const MemberStatus& own_;
  NodeContext* const context_;
  ReliableSender* const sender_;
  std::map<uint64_t, RemoteMember> others_;
  std::map<uint32_t, const RemoteMember*> ranked_;
  std::set<uint32_t> expected_;
  absl::Time expected_until_;
  std::map<NodeId, SessionId> greeted_;
  uint64_t last_epoch_ = 0;
  bool is_replaced_ = false;
};

}  // namespace weightmesh::collective
