// The part of Membership (membership.h) that derives times from measurements: the timeout of a call
// to each daemon, the *backlog* by which overload delays all calls, and the spacing of the periodic
// syncs, which grows with the mesh and with that backlog.
#include <algorithm>

#include "daemon/core/mesh/membership.h"

namespace weightmesh {
namespace {

// A call may take so many times as long as an earlier one has been open.
constexpr int kOverdueFactor = 3;
// No round trip on earth is longer, unless something waits.
constexpr absl::Duration kFarthestTrip = absl::Milliseconds(300);
// The busiest daemon may take so many times as long as the usual one.
constexpr int kBacklogsOfACall = 16;
constexpr absl::Duration kSwampedSilenceExcused = absl::Minutes(2);
// A call may lose packets, or have to open a connection.
constexpr int kDatagramDelaysOfACall = 4;
// In a larger mesh most calls are first ones, so their long timeout would hide every death.
constexpr size_t kPatientPeersMax = 256;
// A run with a global model tells its steps in datagrams, so its quiet syncs serve only operators.
// They are so many times rarer, up to this spacing in intervals.
constexpr size_t kDatagramsSlowdown = 3;
constexpr size_t kDatagramsSpacingMax = 48;
constexpr size_t kWatchedSyncsPerInterval = 2;

// Time in which `peers` have their turn, with `each` of them in an interval.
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

// The mean time between two syncs with one peer that no news has caused.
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

// In a large mesh it takes minutes to sync with everybody. Until then the others stand in.
const RoundTrip& Membership::RoundTripTo(const Peer& peer) const {
  return peer.round_trip.is_measured() ? peer.round_trip : usual_round_trip_;
}

absl::Duration Membership::CallTimeout(NodeId node) const {
  const Peer* peer = Find(node);
  if (peer == nullptr) return absl::ZeroDuration();
  // A newcomer that has answered once may still be busy with the others' handshakes.
  const bool is_new = !peer->round_trip.is_measured() || peer->synced_at < peer->excused_until;
  const bool is_first = is_new && !peer->sync_has_failed && peers_not_lost() <= kPatientPeersMax;
  // The node's own round trip may be from a time when all was quick.
  const absl::Duration busy =
      std::min(std::max(kBacklogsOfACall * Backlog(), kDatagramDelaysOfACall * datagram_delay_),
               RoundTrip::kTimeoutMax);
  if (is_first) return std::min(kFirstCallTimeout + busy, RoundTrip::kTimeoutMax);
  // Messages of the node still come, but not the answer to the last sync. So a queue has filled.
  const absl::Duration overdue = peer->sync_is_unanswered && peer->heard_at > peer->synced_at
                                     ? peer->heard_at - peer->synced_at
                                     : absl::ZeroDuration();
  return std::clamp(kOverdueFactor * overdue, std::max(RoundTripTo(*peer).timeout(), busy),
                    RoundTrip::kTimeoutMax);
}

absl::Duration Membership::Backlog() const {
  return std::max(lateness_.OfACall(), usual_round_trip_.mean() - kFarthestTrip);
}

absl::Duration Membership::Slack() const {
  if (peers_not_lost() < kCrowdPeersMin) return absl::ZeroDuration();
  return std::min(kBacklogsOfACall * Backlog(), RoundTrip::kTimeoutMax);
}

bool Membership::IsExcused(absl::Time now, const Peer& peer, absl::Time since) const {
  return now < peer.excused_until || (IsSwamped() && now < since + kSwampedSilenceExcused);
}

bool Membership::CallsAreSlow() const {
  return IsStarved() || usual_round_trip_.mean() > kFarthestTrip;
}

bool Membership::IsStarved() const { return lateness_.OfACall() > kFarthestTrip / 3; }

absl::Duration Membership::LeastRoundTrip(NodeId node) const {
  const Peer* peer = Find(node);
  return peer == nullptr ? absl::ZeroDuration() : RoundTripTo(*peer).least();
}

}  // namespace weightmesh
