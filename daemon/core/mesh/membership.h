// Membership: the daemons that this one talks to, by syncs and links, and which of them answer it.
// Core thread. Mesh (mesh.h) joins this with what Swim finds out; nobody else asks here.
//
// Each daemon syncs with the others at an interval: both tell what they know of runs. In a large
// mesh the others take turns. A daemon that does not answer is silent until its next sign of life,
// so training reacts at once; Swim needs seconds. A daemon that stays silent and is not expected
// back is lost. All lost daemons share one slow turn, so their number does not matter.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "absl/container/btree_map.h"
#include "absl/container/btree_set.h"
#include "absl/container/flat_hash_map.h"
#include "absl/functional/function_ref.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/base/round_trip.h"
#include "daemon/core/mesh/lateness.h"
#include "daemon/core/mesh/tenure.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {

// At most so many silent nodes without a part in any run are remembered, and each for so long. The
// node that has been silent longest is forgotten first.
constexpr size_t kSilentPeersMax = 32;
constexpr absl::Duration kSilentPeerKept = absl::Minutes(10);

// A process that says that it is a known node, while the node's known process may still live.
struct Claimant {
  NodeInfo info;
  Tenure tenure;
  absl::Time claimed_at;
};

// Of a node that does not answer.
struct Silence {
  std::string reason;
  absl::Time since;
  bool is_excused = false;  // nobody has been warned of it yet
};

// Of a node that answers no pulls. It may still answer calls.
struct PathLoss {
  absl::Time since;
  absl::Time link_since;  // its link has not been cut since then
  absl::Duration pause;   // after the last pull that failed
  absl::Time next_try;
  bool is_reported = false;             // that it answers no pulls
  bool only_calls_is_reported = false;  // that it answers calls nevertheless
};

// Another daemon. A mesh has thousands of them, so rare state is allocated apart. What each frame
// needs comes first, to lie in the same cache lines.
struct Peer {
  std::unique_ptr<Silence> silence;     // null: it is not silent
  std::unique_ptr<PathLoss> path_loss;  // null: it answers pulls, or was not asked for any
  absl::Time excused_until;             // InfinitePast once it has answered a sync or sent data
  absl::Time heard_at = absl::InfinitePast();
  absl::Time next_swim_news = absl::InfinitePast();  // when Swim is to be told that it lives
  SessionId left_session = 0;                        // of a process that has left; 0: none
  NodeInfo info;
  // Of the process info.session, as it says itself. The generation never falls.
  Tenure tenure;
  // Session that the data plane is connected to; 0: none.
  SessionId linked_session = 0;
  // Another process of this node_id that must end; 0: none. `refused_is_former`: because it has a
  // lower generation.
  SessionId refused_session = 0;
  bool refused_is_former = false;

  bool silent() const { return silence != nullptr; }
  // Whether its known process has left.
  bool HasLeft() const { return left_session != 0 && left_session == info.session; }
  bool Answers() const { return !silent() && heard_at != absl::InfinitePast(); }
  // Whether it may be asked for data.
  bool HasPath(absl::Time now) const { return path_loss == nullptr || now >= path_loss->next_try; }

 private:
  friend class Membership;
  bool is_lost = false;  // only while it is silent
  bool sync_open = false;
  bool sync_unheard = false;  // the open sync began while it did not answer
  bool probe_open = false;
  bool connect_open = false;
  std::optional<absl::Time> connects_fail_since;
  bool sync_is_unanswered = false;              // the last one is open, or has failed
  bool sync_has_begun = false;                  // ever
  bool sync_has_failed = false;                 // ever
  RoundTrip round_trip;                         // of syncs
  absl::Time synced_at = absl::InfinitePast();  // when the last sync began
  absl::Time next_sync;
  absl::Time due = absl::InfiniteFuture();      // its place in Membership::due_; infinite: none
  absl::Time probed_at = absl::InfinitePast();  // when the last probe began
  absl::Time next_connect = absl::InfinitePast();
  uint64_t sequence = 0;  // of the newest message of info.session
  std::unique_ptr<Claimant> claimant;
};

// What follows from a message for its sender's process.
enum class Admission {
  kKnown,      // the known process of the node, or the node is new
  kSuccessor,  // it replaces a process that is gone
  kContested,  // the known process must be probed first; until then the message must be ignored
  kRefused,    // the known process lives, and may stay: the message must be ignored
};

// What a peer's sign of life has changed.
struct SignOfLife {
  bool ended_silence = false;
  bool is_news_to_swim = false;  // Swim was not told for a while
  SessionId session = 0;         // with is_news_to_swim: the known process
  // Time since the first failed pull was requested, if this frame ends the loss; otherwise zero.
  absl::Duration path_was_lost_for;
};

// The first call to a daemon may take this long: it opens a connection, over any distance.
constexpr absl::Duration kFirstCallTimeout = absl::Seconds(5);
// A new daemon behind NAT is silent until it has dialed this one and then a tunnel.
constexpr absl::Duration kFirstSilenceExcused = absl::Seconds(10);

// Among so many, it costs much to tell news twice, and a newcomer drowns in handshakes.
constexpr size_t kCrowdPeersMin = 12;

// A near daemon that takes longer to answer a sync is silent. Longer than every interval.
absl::Duration SyncTimeout(absl::Duration sync_interval);

// Time between two syncs with the same one of `peers` others, so that this node syncs with
// kSyncsPerInterval of them each interval.
constexpr size_t kSyncsPerInterval = 8;
absl::Duration SyncSpacing(absl::Duration sync_interval, size_t peers);

// News is sent at once, so the other syncs only renew rounds and steps. If a node has had no news
// for so many intervals, and has more than kQuietPeersMin peers, it syncs with one in each
// interval.
constexpr int kQuietAfterIntervals = 10;
constexpr size_t kQuietPeersMin = 3;

// Time within which `peers` others ask one node for its news, so that kFollowersPerInterval of them
// do each interval.
constexpr size_t kFollowersPerInterval = 512;
absl::Duration FollowSpread(absl::Duration sync_interval, size_t peers);

// In a mesh of up to this size each node syncs with all others when it meets them, and whenever a
// run changes. In a larger mesh that would be n² syncs for each change. There a node syncs at once
// only with the nodes that the change concerns. Swim tells all others that there is news, and they
// ask for it (Follow).
constexpr size_t kAllSyncMax = 32;

// After a failed pull a node is asked for no data for this long. Each further failure doubles it.
constexpr absl::Duration kPathPauseMin = absl::Milliseconds(10);
constexpr absl::Duration kPathPauseMax = absl::Seconds(30);

struct MembershipOptions {
  NodeInfo self;
  std::vector<std::string> seeds;
  absl::Duration sync_interval;
  uint32_t nodes_max = 4096;
};

class Membership {
 public:
  // Syncs with the seeds start at once.
  Membership(MembershipOptions options, absl::Time now);

  const NodeInfo& self() const { return options_.self; }
  const std::map<NodeId, Peer>& peers() const { return peers_; }
  const Peer* Find(NodeId node) const;  // null: it is not known

  // --- which process speaks for a node (membership_claims.cc) ---

  // Whether a message's sender may speak for its node. `answered_at`: the address where it
  // answered; empty when it called.
  Admission Admit(absl::Time now, const NodeInfo& sender, const Tenure& tenure,
                  absl::string_view answered_at);
  // The probe of a contested node has ended. Returns the process that must end or is gone, and
  // whether that is the known one, which the claimant has replaced. Nothing when there is no
  // claimant.
  struct Settled {
    NodeInfo gone;
    bool replaced = false;
  };
  std::optional<Settled> Settle(absl::Time now, NodeId node, bool known_process_lives);
  // Whether another process claims to be the node, and Settle has not decided yet.
  bool IsClaimed(NodeId node) const;
  // Whether the node's last probe began after the claim.
  bool WasProbedSinceClaim(NodeId node) const;

  // --- what nodes say of themselves and of others ---

  // Takes over what a sync says of its sender. Returns false when the process has sent a newer one
  // before: then what this one says of runs is outdated.
  bool Learn(absl::Time now, const SyncMessage& message);
  // `sender` has spoken for itself, but not by a sync.
  void Speaks(absl::Time now, const NodeInfo& sender, const Tenure& tenure);
  // Adds a node that others tell of, or that asks for a link, unless nodes_max are known. It is
  // synced with at once; in a large mesh, in its turn.
  void Meet(absl::Time now, const NodeInfo& node) { LearnNode(now, node, /*first_hand=*/false); }
  // The known process of the node has another address now.
  void Moves(absl::Time now, const NodeInfo& node);

  // --- silence ---

  // The node gave a sign of life: a message, or a frame of data.
  SignOfLife Heard(absl::Time now, NodeId node);
  SignOfLife FrameCame(absl::Time now, NodeId node);
  // The node is silent from now on. Returns false when it was silent before.
  bool MarkSilent(absl::Time now, NodeId node, absl::string_view reason);
  // True once, if an excused silence has lasted too long.
  bool EndExcuse(absl::Time now, NodeId node);
  // How often any node has become silent.
  uint64_t nodes_lost() const { return nodes_lost_; }
  // Replaces the reason of a silence.
  void Explain(NodeId node, absl::string_view reason);
  // That process of the node has left on purpose, so its delayed messages are no signs of life.
  // `left` false: it has not; somebody was wrong.
  void MarkLeft(NodeId node, SessionId session, bool left);
  // Forgets silent nodes that `is_needed` does not keep, by the limits above. Returns them, and
  // those that made room for others since the last call. A node that comes back is learnt anew.
  std::vector<NodeInfo> ForgetSilent(absl::Time now, absl::FunctionRef<bool(NodeId)> is_needed);

  // --- lost nodes (membership_lost.cc); both are to be called several times a second ---

  // Decides which silent nodes are lost. Returns those that were not lost before.
  std::vector<NodeInfo> UpdateLost(absl::Time now, absl::FunctionRef<bool(NodeId)> is_expected);
  // Emits at most one Sync. Tick emits none for lost nodes.
  void SyncWithOneLost(absl::Time now, Actions* actions);

  // --- calls ---

  // How long a call to the node may take, by the syncs with it. Each call waits at least so long.
  absl::Duration CallTimeout(NodeId node) const;
  // What calls take beyond any distance: time in the queues of busy machines or full links. Calls
  // that can wait pause for it, so that slow calls do not cause more calls.
  absl::Duration Backlog() const;
  // In a crowd with a backlog, an answer that is so much later says nothing about its sender.
  absl::Duration Slack() const;
  // Whether calls are so late that a missing answer says nothing about their route.
  bool CallsAreSlow() const;
  // Whether waits for this machine's processor delay a call as much as a long distance does.
  bool IsStarved() const;
  // To be called several times a second.
  void TimerWasLate(absl::Duration late) { lateness_.Add(late); }
  // How long the slowest datagrams take. Calls wait in the same queues, which fill between two
  // syncs.
  void set_datagram_delay(absl::Duration delay) { datagram_delay_ = delay; }
  // The round trip to the node with empty queues; zero if it is not known.
  absl::Duration LeastRoundTrip(NodeId node) const;

  // Ends of Sync and Probe. The first returns the nodes that were known at `address`, where now
  // `from` answers. Unless `called` is zero, only that node is concerned: machines behind different
  // routers may have the same private address.
  std::vector<NodeId> SyncAnswered(absl::Time now, absl::string_view address, const NodeInfo& from,
                                   NodeId called = {});
  // Returns the nodes at `address` that have said nothing since the sync began.
  std::vector<NodeId> SyncFailed(absl::Time now, absl::string_view address, NodeId called = {});
  void ProbeEnded(NodeId node);
  // Returns whether the node has said nothing since the probe began.
  bool ProbeFailed(NodeId node);
  // Emits a probe unless one is open.
  void ProbeNow(absl::Time now, NodeId node, absl::Duration timeout, Actions* actions,
                bool follows_loss = false);

  // --- links of the data plane, and whether data comes over them (membership_links.cc) ---

  // Emits Connect, unless the link exists, or an attempt is open or has just failed.
  void ConnectNow(absl::Time now, NodeId node, Actions* actions);
  void LinkReady(NodeId node, SessionId session);
  // Returns whether that is worth a warning.
  bool LinkFailed(absl::Time now, NodeId node);
  void LinkCut(absl::Time now, NodeId node);
  // Whether the data plane is connected to the node's present process.
  bool IsLinked(NodeId node) const;
  // A pull from the node has failed, and nothing of it has come since `since`. The node has no path
  // (Peer::HasPath) until a frame of it comes, or for a pause: as long as the pull took, and twice
  // as long after each further failure.
  void PathFailed(absl::Time now, NodeId node, absl::Time since);
  // True once for each path loss.
  bool ReportPathLossOnce(NodeId node);
  // True once for each path loss: when the node has answered a call `patience` after its first
  // failed pull, and still no frame has come.
  bool ReportOnlyCallsOnce(NodeId node, absl::Duration patience);
  // True when nothing has come over the link for `patience`. The caller must cut it; the next time
  // is `patience` later.
  bool RenewStaleLink(absl::Time now, NodeId node, absl::Duration patience);
  // The node does not answer calls either, so its path loss says nothing of when it is back.
  void ForgetPathLoss(NodeId node);

  // --- news and time ---

  // There is news: syncs with all that answer, without waiting for the interval; in a large mesh
  // only with the nodes `concerned`. True: many nodes get a sync, and none that lives is left out.
  bool SyncSoon(absl::Time now, absl::FunctionRef<std::set<NodeId>()> concerned);
  // An operator looks at this node: renews what it knows of all others, and more often for a while.
  void Watch(absl::Time now);
  // The node knows something that it has not told. It is synced with at once, or when the interval
  // since the last sync is over.
  void SyncAgain(absl::Time now, NodeId node);
  // Others say that the node has news. In a large mesh it is synced with at once, or (`in_turn`) at
  // a random time within FollowSpread, because all others ask as well. If its process is not known
  // here, it is asked at the address that others give.
  void Follow(absl::Time now, const NodeInfo& node, bool in_turn, Actions* actions);

  // The names among the seeds stand for `addresses` now, and no longer for earlier ones.
  void FindSeeds(absl::Time now, const std::vector<std::string>& addresses);

  // Another daemon has answered at the address of `node`, so `node` is gone. Syncs with that daemon
  // if it `is_wanted`, or if the address is a seed. Otherwise it may be of another mesh.
  void AskSuccessor(absl::Time now, NodeId node, bool is_wanted, Actions* actions);

  void Tick(absl::Time now, Actions* actions);
  absl::Time next_deadline() const;

 private:
  struct Seed {
    std::string address;
    bool is_found = false;  // by a name; otherwise it is one of the options
    bool open = false;
    NodeId node;  // that answered there last; zero: none yet
    absl::Time answered_at = absl::InfinitePast();
    absl::Time tried_at = absl::InfinitePast();
    absl::Time next_try;
  };

  void AddSeed(absl::Time now, const std::string& address, bool is_found);
  void AskSeeds(absl::Time now, Actions* actions);
  void WakeForSeed(absl::Time now, const Seed& seed);
  Peer* PeerOf(NodeId node) const;
  // Whether calls that have failed from `since` on may be no fault of the peer.
  bool IsExcused(absl::Time now, const Peer& peer, absl::Time since) const;
  bool IsSwamped() const { return Slack() > absl::ZeroDuration(); }
  std::vector<Peer*> At(absl::string_view address, NodeId only = {});
  size_t peers_not_lost() const { return peers_.size() - lost_; }
  bool is_large() const { return peers_not_lost() > kAllSyncMax; }
  void LearnNode(absl::Time now, const NodeInfo& info, bool first_hand);
  Peer* AddPeer(absl::Time now, const NodeInfo& info);
  bool MakeRoom();
  void SetInfo(Peer* peer, const NodeInfo& info);
  void ForgetAddress(const NodeInfo& info);
  void Erase(NodeId node);
  SignOfLife Heard(absl::Time now, Peer* peer);
  void SetSilence(Peer* peer, std::unique_ptr<Silence> silence);
  void SetLost(Peer* peer, bool is_lost);
  void SetHeard(Peer* peer, absl::Time now);
  absl::Duration RoutineSpacing(absl::Time now) const;
  bool TakeTurnToConnect(absl::Time now, Peer* peer);
  void BeginSync(absl::Time now, Peer* peer, Actions* actions);
  void EndSync(Peer* peer);
  const RoundTrip& RoundTripTo(const Peer& peer) const;
  void SyncPeerBy(absl::Time time, Peer* peer);
  void SetDue(Peer* peer);

  const MembershipOptions options_;
  std::map<NodeId, Peer> peers_;                        // in an order that all decisions may use
  absl::flat_hash_map<NodeId, Peer*> index_;            // the same peers, to find one fast
  absl::btree_multimap<uint64_t, NodeId> by_address_;   // by the hash of their control address
  absl::btree_set<std::pair<absl::Time, NodeId>> due_;  // by the time of their next sync
  size_t answering_ = 0;                                // peers that answer
  size_t silent_ = 0;
  size_t lost_ = 0;
  uint64_t nodes_lost_ = 0;
  size_t unheard_syncs_ = 0;    // open syncs with peers that did not answer when they began
  RoundTrip usual_round_trip_;  // of the syncs with all peers
  absl::Duration datagram_delay_;
  Lateness lateness_;
  std::vector<Seed> seeds_;
  absl::Time next_seed_;
  absl::Time next_lost_sync_ = absl::InfinitePast();
  absl::Time next_first_sync_ = absl::InfinitePast();
  absl::Time stirred_at_;  // by news, a new peer, or a silence
  absl::Time watched_until_ = absl::InfinitePast();
  std::vector<NodeInfo> displaced_;  // by MakeRoom, since the last ForgetSilent
};

}  // namespace weightmesh
