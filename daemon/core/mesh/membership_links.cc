// Membership: links of the data plane, and whether data comes over them.
#include <algorithm>
#include <memory>
#include <utility>

#include "daemon/core/mesh/membership.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kConnectRetry = absl::Milliseconds(500);
constexpr absl::Duration kConnectTimeoutMin = absl::Seconds(2);

}  // namespace

void Membership::ConnectNow(absl::Time now, NodeId node, Actions* actions) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->linked_session == peer->info.session) return;
  if (peer->connect_open || now < peer->next_connect) return;
  peer->connect_open = true;
  const absl::Duration timeout =
      (peer->connects_fail_since.has_value() ? 2 : 1) * CallTimeout(node);
  actions->push_back(
      Connect{node, peer->info.control_address, std::max(kConnectTimeoutMin, timeout)});
}

void Membership::LinkReady(NodeId node, SessionId session) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr) return;
  peer->connect_open = false;
  peer->connects_fail_since.reset();
  peer->linked_session = session;
}

// At a run's start all daemons connect at once, so a single late answer is no fault.
bool Membership::LinkFailed(absl::Time now, NodeId node) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr) return false;
  peer->connect_open = false;
  peer->next_connect = now + kConnectRetry;
  if (peer->connects_fail_since.has_value())
    return !IsExcused(now, *peer, *peer->connects_fail_since);
  peer->connects_fail_since = now;
  return false;
}

void Membership::LinkCut(absl::Time now, NodeId node) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr) return;
  peer->linked_session = 0;
  if (peer->path_loss != nullptr) peer->path_loss->link_since = now;
}

bool Membership::IsLinked(NodeId node) const {
  const Peer* peer = Find(node);
  return peer != nullptr && peer->linked_session == peer->info.session;
}

void Membership::PathFailed(absl::Time now, NodeId node, absl::Time since) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr) return;
  std::unique_ptr<PathLoss>& loss = peer->path_loss;
  if (loss == nullptr) {
    const absl::Duration pause = std::clamp(now - since, kPathPauseMin, kPathPauseMax);
    loss = std::make_unique<PathLoss>(PathLoss{since, since, pause, now + pause});
  } else if (since >= loss->next_try) {  // begun after the pause
    loss->pause = std::min(std::max(2 * loss->pause, now - since), kPathPauseMax);
    loss->next_try = now + loss->pause;
  }
}

bool Membership::ReportPathLossOnce(NodeId node) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->path_loss == nullptr) return false;
  return !std::exchange(peer->path_loss->is_reported, true);
}

bool Membership::ReportOnlyCallsOnce(NodeId node, absl::Duration patience) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->path_loss == nullptr) return false;
  PathLoss& loss = *peer->path_loss;
  if (peer->heard_at < loss.since + patience) return false;
  return !std::exchange(loss.only_calls_is_reported, true);
}

bool Membership::RenewStaleLink(absl::Time now, NodeId node, absl::Duration patience) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->path_loss == nullptr) return false;
  PathLoss& loss = *peer->path_loss;
  if (now - loss.link_since < patience) return false;
  loss.link_since = now;
  return true;
}

void Membership::ForgetPathLoss(NodeId node) {
  if (Peer* peer = PeerOf(node)) peer->path_loss.reset();
}

}  // namespace weightmesh
