// The part of Membership (membership.h) that retries *lost* nodes, which are dead or have left and
// have been silent for a while. They share one fixed rate of syncs, so that many lost nodes cost no
// more than one, and the halves of a partition still find each other again.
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
// The pause between two syncs with one lost node: this share of its silence, up to the limit.
constexpr double kLostPauseShare = 0.125;
constexpr absl::Duration kLostPauseMax = absl::Seconds(30);

}  // namespace

std::vector<NodeInfo> Membership::UpdateLost(absl::Time now,
                                             absl::FunctionRef<bool(NodeId)> is_expected) {
  std::vector<NodeInfo> newly_lost;
  if (silent_ == 0) return newly_lost;
  // AskSeeds leaves a seed to the peers at its address, so the newest of them must not be lost.
  const auto stands_for_seed = [this](const Peer& peer) {
    const std::string& address = peer.info.control_address;
    return std::ranges::find(seeds_, address, &Seed::address) != seeds_.end() &&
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

void Membership::SetLost(Peer* peer, bool is_lost) {
  if (std::exchange(peer->is_lost, is_lost) == is_lost) return;
  lost_ = is_lost ? lost_ + 1 : lost_ - 1;
  SetDue(peer);
}

// Takes the node whose pause is the largest share of its silence. So a recent loss, which is the
// most likely to end, gets more syncs than an old one.
void Membership::SyncWithOneLost(absl::Time now, Actions* actions) {
  if (lost_ == 0 || now < next_lost_sync_) return;
  Peer* chosen = nullptr;
  double largest_share = 0;
  for (auto& [node, peer] : peers_) {
    if (!peer.is_lost || peer.sync_open || now < peer.next_sync) continue;
    const absl::Duration pause = now - peer.synced_at;
    const double share = absl::FDivDuration(pause, now - peer.silence->since);
    const bool is_due = share >= kLostPauseShare || pause >= kLostPauseMax;
    if (!is_due || share <= largest_share) continue;
    chosen = &peer;
    largest_share = share;
  }
  if (chosen == nullptr) return;
  next_lost_sync_ = now + std::max(kLostSyncSpacing, options_.sync_interval);
  BeginSync(now, chosen, actions);
}

}  // namespace weightmesh
