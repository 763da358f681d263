// The part of Membership, the daemon's table of its peers, that derives timeouts and intervals from
// measurements. Fixed times would either take a busy peer for dead, or notice a real death late.
//
// - The *backlog* is the delay that overload adds to every call. It is estimated from how late this
//   daemon's timers fire, and from how far the mean call exceeds any real round trip.
// - The timeout of a call to a peer follows its round trip, the backlog, and the delay of the model
//   updates (*datagrams*) that share the link.
// - The spacing of routine *syncs*, the status calls between daemons, grows with the mesh.
//
// The members that are read here:
//
// - usual_round_trip_ measures the syncs with all peers, and Peer::round_trip those with one.
// - lateness_.CallDelay() is how much longer a call takes because threads wait for a processor.
// - datagram_delay_ is how long the slowest datagrams take, and zero if none are sent.
// - answering_ counts the peers that answer. peers_not_lost() also counts silent ones that are
//   still expected back.
// - stirred_at_ is the time of the last news, new peer or silence. An operator watches the mesh
//   until watched_until_.
// - Of a Peer, synced_at is when the last sync with it began, and heard_at its last sign of life. A
//   new one is forgiven its silence until excused_until.
#include <algorithm>

#include "daemon/core/mesh/membership.h"

namespace weightmesh {
namespace {

// While a peer's answer to a sync is overdue, a new call may take this many times as long as that
// one has taken so far.
constexpr int kOverdueFactor = 3;
// No round trip on earth is longer, unless it waits in a queue.
constexpr absl::Duration kFarthestTrip = absl::Milliseconds(300);
// A call's timeout allows for this many backlogs, because the busiest daemon may be so much slower
// than the usual one.
constexpr int kBacklogsPerCall = 16;
// While this daemon is overloaded itself, it does not hold a peer's silence against it for this
// long.
constexpr absl::Duration kSwampedSilenceExcused = absl::Minutes(2);
// A call's timeout allows for this many datagram delays, because it may lose packets, or have to
// open a connection.
constexpr int kDatagramDelaysPerCall = 4;
// Up to this many peers, the first call to each gets a long timeout. In a larger mesh most calls
// are first ones, so that timeout would hide every death.
constexpr size_t kPatientPeersMax = 256;
// Replicas that send datagrams learn each other's steps from those, so routine syncs serve only
// operators. They are then this many times rarer, up to a spacing of kDatagramsSpacingMax
// intervals.
constexpr size_t kDatagramsSlowdown = 3;
constexpr size_t kDatagramsSpacingMax = 48;
// While an operator watches the mesh, a daemon makes this many routine syncs in each interval.
constexpr size_t kWatchedSyncsPerInterval = 2;

// How long it takes to call all `peers`, at a rate of `each` in an interval. At least one interval.
absl::Duration Spread(absl::Duration interval, size_t peers, size_t each) {
  return interval * std::max(1.0, static_cast<double>(peers) / static_cast<double>(each));
}

}  // namespace

// The time between two syncs with the same peer, so that a daemon makes kSyncsPerInterval in each
// interval at most.
absl::Duration SyncSpacing(absl::Duration sync_interval, size_t peers) {
  return Spread(sync_interval, peers, kSyncsPerInterval);
}

// In a large mesh, the peers ask a daemon that has news at random times within this span, so that
// it gets only kFollowersPerInterval calls in an interval.
absl::Duration FollowSpread(absl::Duration sync_interval, size_t peers) {
  return Spread(sync_interval, peers, kFollowersPerInterval);
}

// The mean time between two routine syncs with one peer. A small mesh, or one that has changed
// lately, syncs often. A large and quiet one makes only one sync in each interval.
absl::Duration Membership::RoutineSpacing(absl::Time now) const {
  const absl::Duration interval = options_.sync_interval;
  if (answering_ <= kQuietPeersMin || now < stirred_at_ + kQuietAfterIntervals * interval)
    return SyncSpacing(interval, answering_);
  if (now < watched_until_) return Spread(interval, answering_, kWatchedSyncsPerInterval);
  const size_t intervals_with_datagrams =
      datagram_delay_ > absl::ZeroDuration()
          ? std::min(kDatagramsSlowdown * answering_, kDatagramsSpacingMax)
          : 0;
  return interval * std::max(answering_, intervals_with_datagrams);
}

// The round trip to `peer`, or that of the mesh in general until it has been measured. In a large
// mesh it takes minutes to sync with everybody.
const RoundTrip& Membership::RoundTripTo(const Peer& peer) const {
  return peer.round_trip.is_measured() ? peer.round_trip : usual_round_trip_;
}

// How long to wait for the answer to a call to `node`. Zero if the node is unknown.
absl::Duration Membership::CallTimeout(NodeId node) const {
  const Peer* peer = Find(node);
  if (peer == nullptr) return absl::ZeroDuration();
  // The first call opens a connection, and gets a long timeout. So do the next ones to a new peer,
  // which may still be busy with the others' handshakes.
  const bool is_new = !peer->round_trip.is_measured() || peer->synced_at < peer->excused_until;
  // After a failed sync the long timeout is over, or a dead peer would always get it.
  const bool gets_long_timeout =
      is_new && !peer->sync_has_failed && peers_not_lost() <= kPatientPeersMax;
  // The peer's measured round trip may be from a time when all was quick, so the present load sets
  // a lower limit.
  const absl::Duration time_under_load =
      std::min(std::max(kBacklogsPerCall * Backlog(), kDatagramDelaysPerCall * datagram_delay_),
               RoundTrip::kTimeoutMax);
  if (gets_long_timeout)
    return std::min(kFirstCallTimeout + time_under_load, RoundTrip::kTimeoutMax);
  // If messages of the peer still come, but not the answer to the last sync, a queue has filled.
  const absl::Duration overdue = peer->sync_is_unanswered && peer->heard_at > peer->synced_at
                                     ? peer->heard_at - peer->synced_at
                                     : absl::ZeroDuration();
  return std::clamp(kOverdueFactor * overdue,
                    std::max(RoundTripTo(*peer).timeout(), time_under_load),
                    RoundTrip::kTimeoutMax);
}

absl::Duration Membership::Backlog() const {
  return std::max(lateness_.CallDelay(), usual_round_trip_.mean() - kFarthestTrip);
}

// How much longer the replicas wait for each other under overload. It is zero in a mesh of fewer
// than kCrowdPeersMin peers.
absl::Duration Membership::Slack() const {
  if (peers_not_lost() < kCrowdPeersMin) return absl::ZeroDuration();
  return std::min(kBacklogsPerCall * Backlog(), RoundTrip::kTimeoutMax);
}

// Whether the peer's silence, which began at `since`, must not count as a sign of its death.
// IsSwamped means that Slack() is above zero.
bool Membership::IsExcused(absl::Time now, const Peer& peer, absl::Time since) const {
  return now < peer.excused_until || (IsSwamped() && now < since + kSwampedSilenceExcused);
}

// Whether calls are so late that a missing answer says nothing about their route.
bool Membership::CallsAreSlow() const {
  return IsStarved() || usual_round_trip_.mean() > kFarthestTrip;
}

// Whether this daemon waits so long for a processor that each call is noticeably delayed.
bool Membership::IsStarved() const { return lateness_.CallDelay() > kFarthestTrip / 3; }

// The round trip to the node with empty queues. Zero if it is not known.
absl::Duration Membership::LeastRoundTrip(NodeId node) const {
  const Peer* peer = Find(node);
  return peer == nullptr ? absl::ZeroDuration() : RoundTripTo(*peer).least();
}

}  // namespace weightmesh
