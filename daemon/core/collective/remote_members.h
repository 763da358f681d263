// RemoteMembers: what one machine under `weightmesh run --ddp` knows of the job's other machines
// (its *members*): their last status, and which of them are present. Barriers and all-gathers wait
// only for present members. It runs on the daemon's core thread.
//
// A machine is absent as soon as its *agent*, the process that takes the place of torchrun there,
// has ended. If its daemon falls silent, it stays present for a few seconds, so that a lost packet
// or a restarted daemon changes no result. Where its loss would end the world, it gets a minute.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <vector>

#include "daemon/core/collective/link/reliable_sender.h"

namespace weightmesh::collective {

// How long a silent machine stays present. With less, a daemon's restart would exclude its machine
// from a collective. With more, every death would stall the job for longer.
inline constexpr absl::Duration kAbsentAfter = absl::Seconds(5);
// The same if the loss of that machine ends the world, which costs far more than a wait.
inline constexpr absl::Duration kLostAfter = absl::Minutes(1);
// A job that can restart waits only this long for a daemon that has certainly ended. A launcher
// starts its daemon again sooner.
inline constexpr absl::Duration kGoneDaemonAwaited = absl::Seconds(10);

// A job that deals its work takes over that of a silent machine after this time, and at once after
// kAbsentAfter if its daemon has ended. A mistake costs only that machine's restart.
inline constexpr absl::Duration kTakenOverAfter = absl::Seconds(15);

struct RemoteMember {
  MemberStatus status;
  NodeId node;             // its daemon
  SessionId session = 0;   // the process of that daemon
  absl::Time answered_at;  // when that daemon was last known to answer
  // 0 while the member is absent. Otherwise it changes whenever the member may have missed
  // messages, which tells the senders to repeat them.
  uint64_t epoch = 0;
  bool is_daemon_gone = false;  // it is silent, and not merely cut off

  bool is_present() const { return epoch != 0; }
  const MemberPosition& position() const { return status.position; }
  Address address() const { return {node, status.position.id}; }
};

class RemoteMembers {
 public:
  // The pointers must outlive this. It keeps own->dropped up to date.
  RemoteMembers(MemberStatus* own, NodeContext* context, ReliableSender* sender)
      : own_(*own), context_(context), sender_(sender) {}

  // Takes in the sender's status, and returns the sender. Returns null if the table is full.
  const RemoteMember* Receive(const MemberMessage& message);
  // Call it regularly. It updates who is present, and greets new daemons.
  void Tick();
  // Call it when this machine has got its rank, with the ranks that are known to be taken.
  void Expect(const std::vector<uint32_t>& node_ranks);

  // By id, including absent members and those without a rank.
  const std::map<uint64_t, RemoteMember>& all() const { return others_; }
  // By node rank: the present members of this generation of the job, other than this one.
  // Each restart of all machines begins a new generation.
  const std::map<uint32_t, const RemoteMember*>& ranked() const { return ranked_; }
  // Ranks that are taken by machines from which no message has come yet.
  const std::set<uint32_t>& expected() const { return expected_; }
  // Ranks that were expected, and whose machines have never been heard from.
  const std::set<uint32_t>& vanished() const { return vanished_; }
  // Whether that machine's daemon has answered within kAbsentAfter.
  bool Answers(const RemoteMember& other) const;
  // Whether that rank's machine was cut off within the last `time`, and may still be alive.
  bool MayReturn(uint64_t node_rank, absl::Duration time) const;
  // Whether another machine has been given this one's rank.
  bool is_replaced() const { return is_replaced_; }
  // Whether the work of that machine, or of this one, has been taken over (takeover_rules.h). Such
  // a machine still gets messages, which tell it so, but is never ranked again.
  bool IsDropped(const RemoteMember& other) const;
  bool is_dropped() const { return is_dropped_; }

 private:
  // How long that machine stays present while its daemon is silent.
  absl::Duration PatienceWith(const RemoteMember& other) const;
  void SetPresent(RemoteMember& other, bool is_present);
  // Adds the known ones of these members to own_.dropped. Returns whether any is new there.
  bool Drop(const std::vector<uint64_t>& ids);
  // Rebuilds ranked_.
  void ListRanked();
  // Sends this member's status to the daemons that have not had it, so that their members answer.
  void Greet();

  MemberStatus& own_;
  NodeContext* const context_;
  ReliableSender* const sender_;
  std::map<uint64_t, RemoteMember> others_;
  std::map<uint32_t, const RemoteMember*> ranked_;
  std::set<uint32_t> expected_;
  std::set<uint32_t> vanished_;
  absl::Time expected_until_;            // then the expected ranks count as absent
  std::map<NodeId, SessionId> greeted_;  // the daemon processes that were greeted
  uint64_t last_epoch_ = 0;
  bool is_replaced_ = false;
  bool is_dropped_ = false;
};

}  // namespace weightmesh::collective
