// Swim: the failure detector that all daemons share: SWIM with Lifeguard's refinements. Core
// thread.
//
// Each node probes another one each interval. A node that answers neither directly nor by way of
// others is suspected, and held for dead unless it refutes the suspicion in time. News of all this
// travels with the probes.
//
// Random probes reach some nodes twice before they reach another. So in a *settled* mesh, which has
// had no news for a while, each node probes only its successor in the order of ids. Half as many
// probes then find a death as soon, over one connection.
//
// A pure state machine: each input takes the time, and appends to `actions` what the caller must
// do. Its parts: swim_policy (the numbers), member_table (what this node believes), suspicion,
// local_health, probe_order, broadcast_queue. This class is split over swim.cc (time, calls, what
// this node says of itself), swim_merge.cc (what others say) and swim_probe.cc (probes).
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/mesh/swim/broadcast_queue.h"
#include "daemon/core/mesh/swim/local_health.h"
#include "daemon/core/mesh/swim/member_table.h"
#include "daemon/core/mesh/swim/probe_order.h"
#include "daemon/core/mesh/swim/suspicion.h"
#include "daemon/core/mesh/swim/swim_policy.h"
#include "daemon/core/messages/swim_actions.h"
#include "daemon/core/messages/swim_message.h"

namespace weightmesh::swim {

// Limits for this node's own open probes, and for those that it makes for others. Beyond the first
// it probes nobody else; beyond the second it answers a nack at once.
constexpr size_t kOpenProbesMax = 64;
constexpr size_t kRelaysMax = 64;

class Swim {
 public:
  // How long a call to a node may take. For a far node this replaces the shorter times of the
  // options. Null: all nodes are near.
  using CallTimeout = std::function<absl::Duration(NodeId)>;

  // REQUIRES: self.node_id is not zero.
  Swim(const SwimOptions& options, const NodeInfo& self, absl::Time now,
       CallTimeout call_timeout = nullptr);

  // Calls wait so long in queues at present. Probes and gossip slow down by it.
  void set_backlog(absl::Duration backlog) { backlog_ = backlog; }

  // --- what this node believes ---

  const Member& self() const { return *table_.Find(self_); }
  const std::map<NodeId, Member>& members() const { return table_.members(); }  // self included
  const Member* Find(NodeId node) const { return table_.Find(node); }
  size_t living() const { return table_.living(); }  // self included, and suspects
  uint64_t digest() const { return table_.digest(); }
  uint32_t health_score() const { return health_.score(); }
  // Whether another node has told this one what the mesh believes of it. From then on its
  // incarnation is higher than that of any earlier process of this node.
  bool told_of_self() const { return told_of_self_; }
  // Updates that broke a limit or were malformed.
  uint64_t updates_refused() const { return updates_refused_; }

  // --- time ---

  // Does what is due. Must be called at next_deadline(); earlier calls are harmless.
  void Tick(absl::Time now, SwimActions* actions);
  absl::Time next_deadline() const { return next_deadline_; }

  // --- calls ---

  // Another node has sent a probe, gossip or a push-pull. Returns the answer.
  Message Answer(absl::Time now, const Message& request, SwimActions* actions);
  // Another node asks this one to probe `target`. AnswerIndirectProbe answers within `timeout`.
  void IndirectProbeAsked(absl::Time now, CallId call, const NodeInfo& target,
                          absl::Duration timeout, const Message& request, SwimActions* actions);
  // This node's own calls have ended.
  void ProbeAnswered(absl::Time now, ProbeId id, const Message& answer, SwimActions* actions);
  void ProbeFailed(absl::Time now, ProbeId id, SwimActions* actions);
  void IndirectProbeAnswered(absl::Time now, ProbeId id, bool ack, const Message& answer,
                             SwimActions* actions);
  void IndirectProbeFailed(absl::Time now, ProbeId id, SwimActions* actions);
  // The answer to Gossip, to PushPull, or to a message that Whole() made.
  void Answered(absl::Time now, const Message& answer, SwimActions* actions);
  // A message with all that this node knows. A new daemon sends it to its seeds.
  Message Whole() const;

  // --- the data plane's evidence ---

  // The process `session` of `node` gave a sign of life. That answers an open probe. It does not
  // refute a suspicion, because only the node itself may raise its incarnation. But the suspect's
  // time begins anew here, and it is told at once that it is suspected, so that it refutes.
  void Heard(absl::Time now, NodeId node, SessionId session, SwimActions* actions);
  // `node` did not answer a call or a pull, or its link broke. It is probed at once.
  void ProbeNow(absl::Time now, NodeId node, SwimActions* actions);

  // --- this node ---

  void SetRecord(absl::Time now, std::string record);
  // Tells some others at once that this node leaves. It probes nobody from now on, and still
  // answers.
  void Leave(absl::Time now, SwimActions* actions);
  bool has_left() const { return self().state == MemberState::kLeft; }

 private:
  // This node probes another one: first directly, then by way of others.
  struct OpenProbe {
    NodeId node;
    absl::Time deadline;  // for both ways together
    bool direct = true;
    uint32_t silent = 0;   // nodes that were asked to probe, and have said nothing yet or failed
    uint32_t pending = 0;  // of them, those whose call is still open
    bool excused = false;  // this node stood still meanwhile, so a failure says nothing
  };

  // This node probes `target` because another one has asked it to.
  struct Relay {
    CallId call{};
    NodeId target;
  };

  // swim.cc
  absl::Duration TimeoutFor(NodeId node, absl::Duration least) const;
  absl::Time DeadlineOf(NodeId node, const Suspicion& suspicion) const;
  void NoticeStall(absl::Time now);
  void Schedule(absl::Time now);
  void Reap(absl::Time now, SwimActions* actions);
  void GossipTick(absl::Time now, SwimActions* actions);
  void PushPullTick(absl::Time now, SwimActions* actions);
  void SendGossip(const Member& to, SessionId session, SwimActions* actions);
  void SendPushPull(const Member& to, Message message, SwimActions* actions);
  void TellItsState(absl::Time now, const Member& member, SessionId session, SwimActions* actions);
  Message Header() const;
  Message MakeMessage(NodeId to, SessionId session, const Message* request = nullptr);
  MemberUpdate MakeUpdate(const Member& member) const;
  void MergeAnswer(absl::Time now, const Message& answer, SwimActions* actions);

  // swim_merge.cc
  void MergeMessage(absl::Time now, const Message& message, SwimActions* actions);
  void Merge(absl::Time now, MemberUpdate update, NodeId from, bool first_hand,
             SwimActions* actions);
  void MergeNew(absl::Time now, const MemberUpdate& update, bool first_hand, SwimActions* actions);
  bool MergeRecord(const MemberUpdate& update, Member* member, SwimActions* actions);
  bool MergeState(absl::Time now, const MemberUpdate& update, Member* member, SwimActions* actions);
  void MergeSelf(const MemberUpdate& update, NodeId from, SwimActions* actions);
  // `accusers` is not empty.
  bool Suspect(absl::Time now, Member* member, const std::vector<NodeId>& accusers,
               SwimActions* actions);
  void MarkGone(absl::Time now, Member* member, MemberState state, NodeId by, SwimActions* actions);
  void MarkAlive(absl::Time now, Member* member, SwimActions* actions);
  void MarkHeard(absl::Time now, Member* member);
  void RepairTick(absl::Time now, const Message& message, SwimActions* actions);

  // swim_probe.cc
  void ProbeTick(absl::Time now, SwimActions* actions);
  void JudgeSettled(absl::Time now);
  const Member& SuccessorOf(NodeId node) const;
  void ProbeSuccessor(absl::Time now, SwimActions* actions);
  void Unsettle(absl::Time now, const Member& suspect, SwimActions* actions);
  void StartProbe(absl::Time now, const Member& member, SwimActions* actions);
  void AskOthers(absl::Time now, ProbeId id, OpenProbe* probe, SwimActions* actions);
  void EndRelay(ProbeId id, NodeId answered_by, SwimActions* actions);
  void Succeed(ProbeId id);
  void Fail(absl::Time now, ProbeId id, SwimActions* actions);

  const SwimOptions options_;
  const NodeId self_;
  const CallTimeout call_timeout_;
  absl::Duration backlog_;
  MemberTable table_;
  CounterRng rng_;
  ProbeOrder order_;  // the other nodes that may live
  BroadcastQueue queue_;
  LocalHealth health_;
  std::map<NodeId, Suspicion> suspicions_;
  std::map<ProbeId, OpenProbe> probes_;
  std::map<NodeId, ProbeId> probe_of_;  // the open probe of a node
  std::map<ProbeId, Relay> relays_;
  uint64_t last_probe_ = 0;
  bool told_of_self_ = false;
  uint64_t updates_refused_ = 0;
  std::map<NodeId, absl::Time> told_its_state_;  // when a suspect or dead node was last told so

  bool is_settled_ = false;
  uint64_t settling_digest_ = 0;
  absl::Time settles_at_ = absl::InfiniteFuture();

  absl::Time next_probe_;
  absl::Time next_gossip_;
  absl::Time next_push_pull_;
  absl::Time next_retry_;  // of a dead node
  absl::Time next_repair_;
  uint64_t differed_digest_ = 0;  // this node's digest when another one first differed from it
  absl::Time next_deadline_;
};

}  // namespace weightmesh::swim
