// Mesh: the other daemons as this one sees them. It alone answers whether a node is there, whether
// data comes from it, and which process speaks for it. Core thread.
//
// It joins what two parts find out. Membership (membership.h) notices at once that a node does not
// answer this daemon. Swim (swim.h) finds out within seconds, together with all other daemons, that
// a node is dead. A node is there while neither has lost it; any sign of life brings it back.
//
// The implementation is split over mesh.cc (syncs, and what is forgotten), mesh_gossip.cc (Swim's
// calls, and what it finds out), mesh_links.cc (silence, links and pulls) and mesh_claims.cc (which
// process speaks for a node).
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "absl/container/node_hash_map.h"
#include "absl/functional/function_ref.h"
#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/mesh/last_members.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/core/mesh/node_identity.h"
#include "daemon/core/mesh/swim/swim.h"
#include "daemon/core/mesh/unread_reports.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {

// What Mesh asks of the node that it belongs to, and what it tells that node. Called only while the
// node calls Mesh.
class MeshHost {
 public:
  virtual ~MeshHost() = default;

  // The time and the actions of the Step that runs.
  virtual absl::Time now() const = 0;
  virtual Actions* actions() = 0;
  // Whether other daemons may pull from a replica here.
  virtual bool HostsReplicas() const = 0;
  // Whether a trainer here takes part in a run.
  virtual bool Trains() const = 0;
  // Whether the job is at its end, so that other daemons are expected to go.
  virtual bool JobEnds() const = 0;

  // Another node reports its runs and transfers. Never called with outdated news.
  virtual void Synced(const SyncMessage& message) = 0;
  // All daemons hold the node for dead, or it has left; or it is back.
  virtual void NodeGone(NodeId node) = 0;
  virtual void NodeReturned(NodeId node) = 0;
  // Another process speaks for the node now: the trainers of the former one are lost.
  virtual void ProcessReplaced(const NodeInfo& node) = 0;
  // Nothing is kept of the node any more.
  virtual void NodeForgotten(NodeId node) = 0;
};

struct MeshOptions {
  NodeInfo self;
  std::vector<std::string> seeds;
  std::vector<LastMember> last_members;  // that an earlier process of this node kept
  uint64_t generation = 0;               // likewise
  absl::Duration sync_interval;
  absl::Duration detection_target;
  uint32_t nodes_max = 4096;
};

class Mesh {
 public:
  // `host` must outlive the mesh.
  Mesh(const MeshOptions& options, MeshHost* host, absl::Time now);

  // --- who is there ---

  // Whether this process of the node answers. Always true of this node itself.
  bool Answers(NodeId node, SessionId session) const;
  // Whether data comes from it, too. Otherwise it must not be asked for any.
  bool HasPath(NodeId node, SessionId session) const;
  // InfinitePast: never.
  absl::Time HeardFrom(NodeId node) const;
  // As in Membership.
  absl::Duration CallTimeout(NodeId node) const { return membership_.CallTimeout(node); }
  absl::Duration LeastRoundTrip(NodeId node) const { return membership_.LeastRoundTrip(node); }
  absl::Duration Backlog() const { return membership_.Backlog(); }
  absl::Duration Slack() const { return membership_.Slack(); }
  bool CallsAreSlow() const { return membership_.CallsAreSlow(); }
  bool IsStarved() const { return membership_.IsStarved(); }
  void set_datagram_delay(absl::Duration delay) { membership_.set_datagram_delay(delay); }
  // The longest CallTimeout among the nodes that answer.
  absl::Duration LongestCallTimeout() const;
  // Whether the data plane is connected to the node's present process.
  bool IsLinked(NodeId node) const { return membership_.IsLinked(node); }
  // All that is known of another node; null when it is not known.
  const Peer* Find(NodeId node) const { return membership_.Find(node); }
  const std::map<NodeId, Peer>& peers() const { return membership_.peers(); }
  // For the log: id and address, as far as they are known.
  std::string Describe(NodeId node) const;
  // The expected time to detect a death, given how many nodes live now.
  absl::Duration detection_time() const;
  // How often another node has stopped answering, or has left.
  uint64_t nodes_lost() const { return membership_.nodes_lost(); }

  // Whether calls of that process are answered: NodeCore::CheckCaller.
  absl::Status CheckCaller(const NodeInfo& from) const;
  // Whether that process may offer a link: NodeCore::CheckLinkOffer.
  absl::Status CheckLinkOffer(const NodeInfo& from) const;

  // --- time ---

  void Tick();
  absl::Time next_deadline() const;
  // To be called several times a second.
  void TimerWasLate(absl::Duration late);
  // To be called several times a second. Forgets nodes that have been silent for long, unless
  // `is_needed` keeps them. Looks for the members that an earlier process knew, and keeps the
  // present ones for the next process. Looks for lost nodes.
  void ForgetAndRemember(absl::FunctionRef<bool(NodeId)> is_needed);
  // This one node is never lost or forgotten, so its address gets a sync in each interval. Replaces
  // the node of the last call. Zero: none.
  void KeepCalling(NodeId node) { always_called_ = node; }

  // --- calls of other daemons, and answers to this one's ---

  void On(const SyncReceived& event);
  void On(const SyncAnswered& event);
  void On(const SyncFailed& event);
  void On(const SyncRefused& event);
  void On(const ProbeAnswered& event);
  void On(const ProbeFailed& event);
  void On(const GossipReceived& event);
  void On(const GossipAnswered& event);
  void On(const GossipFailed& event);
  void On(const IndirectProbeReceived& event);
  void On(const IndirectProbeAnswered& event);
  void On(const IndirectProbeFailed& event);
  void On(const SeedsFound& event);
  // As in Membership.
  void AskSuccessor(NodeId node, bool is_wanted) {
    membership_.AskSuccessor(now(), node, is_wanted, host_->actions());
  }

  // --- news ---

  // Fills in what a sync says of this process. `asked`: the sync that this one answers; null when
  // this node begins.
  void FillSender(const SyncMessage* asked, SyncMessage* message);
  // Something has changed in a replica here. The nodes `concerned` are told at once, all others by
  // Swim; in a small mesh all are told at once.
  void SpreadNews(absl::FunctionRef<std::set<NodeId>()> concerned);
  // The first half of that.
  void SyncSoon(absl::FunctionRef<std::set<NodeId>()> concerned);
  void On(const ProgressWatched&) { membership_.Watch(now()); }
  // `node` knows something that it has not told: it is asked soon.
  void SyncAgain(NodeId node) { membership_.SyncAgain(now(), node); }

  // This node tells some others that it leaves.
  void Leave();
  bool has_left() const { return swim_.has_left(); }
  // Whether all of them have answered, or cannot be reached.
  bool leave_is_heard() const { return told_of_leave_.empty() || swim_.living() <= 1; }

  // --- links and data ---

  void On(const LinkDown& event);
  void On(const LinkDoubted& event);
  void On(const LinkFailed& event);
  void On(const FramesRefused& event);
  // Another daemon offers a link: it is known from now on.
  void LinkOffered(const NodeInfo& from) { membership_.Meet(now(), from); }
  // False when the node was forgotten while the link was made.
  bool LinkReady(NodeId node, SessionId session);
  // Makes a link, unless there is one or an attempt is under way.
  void Connect(NodeId node) { membership_.ConnectNow(now(), node, host_->actions()); }
  // The node sent a frame: a sign of life, and of a working path.
  void FrameCame(NodeId node);
  // StepContext describes the next four functions.
  void AskForLife(NodeId node, absl::Duration timeout, bool follows_loss = false);
  void PullFailed(NodeId node, absl::Duration timeout);
  void PullUnanswered(NodeId node, absl::Time asked_at, absl::Duration timeout,
                      absl::Duration patience);
  void RequestRefused(NodeId peer, RequestRefusal reason);
  // Breaks the link by force; it is made anew.
  void CutLink(NodeId node, absl::string_view reason);
  LinkStatistics& link(NodeId node) { return links_[node]; }
  const LinkStatistics* FindLink(NodeId node) const;  // null: nothing has crossed it
  std::vector<LinkSnapshot> Links() const;            // in the order of their nodes

  const UnreadReports& unread_reports() const { return unread_reports_; }

 private:
  absl::Time now() const { return host_->now(); }
  void Warn(std::string text);
  void Inform(std::string text);
  void WarnOfLoss(std::string text);

  // mesh.cc
  void LookForLost();
  void TakeInSync(const SyncMessage& message, absl::string_view answered_at);
  void NoteUnread(NodeId from, const std::string& run_id, const std::string& reason);

  // mesh_claims.cc
  bool Admits(const NodeInfo& sender, const Tenure& tenure, absl::string_view answered_at,
              bool* is_successor);
  absl::Status TakeInSpeaker(const swim::Message& message, absl::string_view answered_at);
  bool AskKnownProcessAgain(NodeId node, bool answered);
  bool SettleClaim(NodeId node, bool known_process_lives);
  void ReplaceProcess(const NodeInfo& node);

  // mesh_gossip.cc
  // `meant_for`: as in swim::Message; zero in an answer.
  swim::Message WithSender(swim::Message message, NodeId meant_for = {}) const;
  void Perform(swim::SwimActions actions);
  void Introduce(const NodeInfo& node);
  void OnNotice(const swim::Notice& notice);
  void OnReturned(const NodeInfo& node);
  // `how` continues the log's sentence about the node. `reason` is shown in the topology.
  void OnGone(const NodeInfo& node, const std::string& how, const std::string& reason);
  void DropLink(const NodeInfo& dead);
  void FollowNews(NodeId node);
  std::string DescribeAccuser(NodeId by) const;

  // mesh_links.cc
  const Peer* FindAnswering(NodeId node, SessionId session) const;  // null: it does not answer
  void Heard(NodeId node);
  void HandleSignOfLife(NodeId node, const SignOfLife& sign);
  void CallUnanswered(NodeId node, absl::string_view reason);
  void MarkSilent(NodeId node, absl::string_view reason);
  void ProbeBySwim(NodeId node);
  void WarnIfOnlyCallsCome(NodeId node);

  MeshHost* const host_;
  const swim::SwimOptions swim_options_;
  NodeIdentity identity_;
  Membership membership_;
  LastMembers last_members_;
  swim::Swim swim_;
  UnreadReports unread_reports_;
  absl::node_hash_map<NodeId, LinkStatistics> links_;
  NodeId always_called_;
  uint64_t last_sync_ = 0;
  uint64_t news_ = 0;                         // counts this node's records
  std::multiset<std::string> told_of_leave_;  // addresses that have not answered yet
};

}  // namespace weightmesh
