// The part of Membership, the daemon's table of its peers, that retries *lost* ones. A peer is lost
// if it is dead or has left, and has been silent for a while. It may just be behind a network
// partition, so it is still sent a *sync* (the status call between daemons) now and then.
//
// All lost peers share one fixed rate of syncs. So many of them cost no more than one, and the
// halves of a partition still find each other again.
#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "daemon/core/mesh/membership.h"

namespace weightmesh {
namespace {

// A node that is dead or has left is lost when it has been silent for this time.
constexpr absl::Duration kSilenceUntilLost = absl::Seconds(5);
// The least time between two syncs with any lost nodes.
constexpr absl::Duration kLostSyncSpacing = absl::Seconds(2);
// The pause between two syncs with one lost node is this fraction of the time that it has been
// silent, up to the limit.
constexpr double kLostPauseShare = 0.125;
constexpr absl::Duration kLostPauseMax = absl::Seconds(30);

}  // namespace

// Updates which silent peers are lost, and returns those that have just become so. A peer for which
// `is_expected` holds is never lost.
std::vector<NodeInfo> Membership::UpdateLost(absl::Time now,
                                             absl::FunctionRef<bool(NodeId)> is_expected) {
  std::vector<NodeInfo> newly_lost;
  if (silent_ == 0) return newly_lost;
  // A *seed* is an address that the user has configured, and must be called regularly. That is done
  // through the peers at the address, so the one that was last heard from must not be lost.
  const auto stands_for_seed = [this](const Peer& peer) {
    const std::string& address = peer.info.control_address;
    return std::ranges::contains(seeds_, address, &Seed::address) &&
           std::ranges::max(At(address), {}, &Peer::heard_at) == &peer;
  };
  for (auto& [node, peer] : peers_) {
    if (!peer.silent()) continue;
    const bool is_lost = now >= peer.silence->since + kSilenceUntilLost && !is_expected(node) &&
                         !stands_for_seed(peer);
    if (is_lost && !peer.is_lost) newly_lost.push_back(peer.info);
    SetLost(&peer, is_lost);
  }
  return newly_lost;
}

// Keeps the count of lost peers, and reschedules the peer's regular syncs.
void Membership::SetLost(Peer* peer, bool is_lost) {
  if (std::exchange(peer->is_lost, is_lost) == is_lost) return;
  lost_ = is_lost ? lost_ + 1 : lost_ - 1;
  SetDue(peer);
}

// Syncs with at most one lost peer: the one whose pause since its last sync is the largest fraction
// of its silence. So a recent loss, which is the most likely to end, gets more syncs than an old
// one.
void Membership::SyncWithOneLost(absl::Time now, Actions* actions) {
  if (lost_ == 0 || now < next_lost_sync_) return;
  Peer* chosen = nullptr;
  double largest_fraction = 0;
  for (auto& [node, peer] : peers_) {
    if (!peer.is_lost || peer.sync_open || now < peer.next_sync) continue;
    const absl::Duration pause = now - peer.synced_at;
    const double fraction = absl::FDivDuration(pause, now - peer.silence->since);
    const bool is_due = fraction >= kLostPauseShare || pause >= kLostPauseMax;
    if (!is_due || fraction <= largest_fraction) continue;
    chosen = &peer;
    largest_fraction = fraction;
  }
  if (chosen == nullptr) return;
  next_lost_sync_ = now + std::max(kLostSyncSpacing, options_.sync_interval);
  BeginSync(now, chosen, actions);
}

}  // namespace weightmesh
