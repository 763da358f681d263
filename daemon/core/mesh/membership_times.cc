// The part of Membership, the daemon's table of its peers, that derives timeouts and intervals from
// measurements. Fixed times would either take a busy peer for dead, or notice a real death late.
//
// - The *backlog* is the delay that overload adds to every call. It is estimated from how late this
//   daemon's timers fire, and from how far the mean call exceeds any real round trip.
// - The timeout of a call to a peer follows its round trip, the backlog, and the delay of the model
//   updates (*datagrams*) that share the link.
// - The spacing of routine *syncs*, the status calls between daemons, grows with the mesh.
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
constexpr int kBacklogsOfACall = 16;
// While this daemon is overloaded itself, it does not hold a peer's silence against it for this
// long.
constexpr absl::Duration kSwampedSilenceExcused = absl::Minutes(2);
// A call's timeout allows for this many datagram delays, because it may lose packets, or have to
// open a connection.
constexpr int kDatagramDelaysOfACall = 4;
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

absl::Duration SyncSpacing(absl::Duration sync_interval, size_t peers) {
  return Spread(sync_interval, peers, kSyncsPerInterval);
}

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
  const size_t with_datagrams =
      datagram_delay_ > absl::ZeroDuration()
          ? std::min(kDatagramsSlowdown * answering_, kDatagramsSpacingMax)
          : 0;
  return interval * std::max(answering_, with_datagrams);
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
  const bool is_first = is_new && !peer->sync_has_failed && peers_not_lost() <= kPatientPeersMax;
  // The peer's measured round trip may be from a time when all was quick, so the present load sets
  // a lower limit.
  const absl::Duration time_under_load =
      std::min(std::max(kBacklogsOfACall * Backlog(), kDatagramDelaysOfACall * datagram_delay_),
               RoundTrip::kTimeoutMax);
  if (is_first) return std::min(kFirstCallTimeout + time_under_load, RoundTrip::kTimeoutMax);
  // If messages of the peer still come, but not the answer to the last sync, a queue has filled.
  const absl::Duration overdue = peer->sync_is_unanswered && peer->heard_at > peer->synced_at
                                     ? peer->heard_at - peer->synced_at
                                     : absl::ZeroDuration();
  return std::clamp(kOverdueFactor * overdue,
                    std::max(RoundTripTo(*peer).timeout(), time_under_load),
                    RoundTrip::kTimeoutMax);
}

absl::Duration Membership::Backlog() const {
  return std::max(lateness_.OfACall(), usual_round_trip_.mean() - kFarthestTrip);
}

// How much longer the replicas of a large mesh wait for each other under overload.
absl::Duration Membership::Slack() const {
  if (peers_not_lost() < kCrowdPeersMin) return absl::ZeroDuration();
  return std::min(kBacklogsOfACall * Backlog(), RoundTrip::kTimeoutMax);
}

// Whether the peer's silence, which began at `since`, must not count as a sign of its death.
bool Membership::IsExcused(absl::Time now, const Peer& peer, absl::Time since) const {
  return now < peer.excused_until || (IsSwamped() && now < since + kSwampedSilenceExcused);
}

bool Membership::CallsAreSlow() const {
  return IsStarved() || usual_round_trip_.mean() > kFarthestTrip;
}

// Whether this daemon waits so long for a processor that each call is noticeably delayed.
bool Membership::IsStarved() const { return lateness_.OfACall() > kFarthestTrip / 3; }

absl::Duration Membership::LeastRoundTrip(NodeId node) const {
  const Peer* peer = Find(node);
  return peer == nullptr ? absl::ZeroDuration() : RoundTripTo(*peer).least();
}

}  // namespace weightmesh
