// Sends each outer step of a *segment* (slice) of the shared model to its subscribers: the peers
// that have been sent all earlier steps. Any other peer gets at most a notice of the new version,
// and asks for what it lacks when its link has room.
//
// Each Unsubscribe begins a new *epoch*, which voids that peer's older subscriptions to all
// segments. A peer is *left out* if its link is much slower than most.
#include "client/src/sync/global/exchange/step_broadcaster.h"

#include <algorithm>
#include <vector>

namespace weightmesh::client::global {
namespace {

// A peer with this many steps of one segment still queued cannot keep up. More would only take
// memory and delay it further, so it is left to ask for a copy of the whole segment.
constexpr uint32_t kUnsentStepsMax = 3;

}  // namespace

// Stops sending steps to a peer whose link is clogged, and takes back the steps and copies (whole
// segments) that are still queued for it.
void StepBroadcaster::Unsubscribe(PeerId peer) {
  unsubscribed_in_[peer] = epoch_++;
  const uint32_t sender = context_.membership.Find(peer)->sender;
  // The peer waits for a copy, and for a step with its own update. In place of those it gets a
  // small notice of the new version, so that it asks again without waiting for a timeout.
  std::vector<VersionMessage> notices;
  context_.outbox.Withdraw(peer, [&](const Message& message) {
    if (const auto* step = std::get_if<StepMessage>(&message)) {
      if (std::ranges::contains(step->tags, sender, &Tag::sender))
        notices.push_back({step->segment, After(*step)});
      return true;
    }
    const auto* copy = std::get_if<CopyMessage>(&message);
    if (copy != nullptr)
      notices.push_back({.segment = copy->segment, .version = copy->version(), .is_reply = true});
    return copy != nullptr;
  });
  for (const VersionMessage& notice : notices) context_.outbox.Post(peer, notice);
}

// Serves the peers that get this segment's steps from this replica, and those with an update in
// `pending`. A `since_epoch` of 0 means that the peer is not subscribed.
void StepBroadcaster::Broadcast(const StepMessage& step, const PendingUpdates& pending,
                                Subscribers* subscribers) {
  Membership& membership = context_.membership;
  for (const PeerId id : membership.Others()) {
    const Peer& peer = *membership.Find(id);
    const bool has_update_here = pending.HasFrom(id);
    if (!has_update_here && membership.SourceOf(peer, step.segment) != membership.self()) continue;
    // A peer that keeps up is subscribed from the start, without having asked.
    const bool keeps_up =
        peer.member.is_joining == 0 && !peer.is_silent && !membership.IsLeftOut(peer);
    subscribers->since_epoch.try_emplace(id, keeps_up ? subscribers->first_epoch : 0);
    uint64_t& since_epoch = subscribers->since_epoch[id];
    const bool is_subscribed = since_epoch > unsubscribed_in_[id];
    if (is_subscribed && context_.outbox.Unsent(id, step.segment) < kUnsentStepsMax) {
      context_.outbox.Post(id, step);
      continue;
    }
    // The peer misses this step, which ends this subscription. On a slow link it ends all of them.
    if (is_subscribed && membership.IsLeftOut(peer)) Unsubscribe(id);
    since_epoch = 0;
    // A fast peer is told so once. A peer that waits for the outcome of its update is always told.
    if ((is_subscribed && !peer.is_slow) || has_update_here) {
      context_.outbox.Post(id, VersionMessage{.segment = step.segment,
                                              .version = context_.model.VersionOf(step.segment)});
    }
  }
}

}  // namespace weightmesh::client::global
