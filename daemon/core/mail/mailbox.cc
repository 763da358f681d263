// Moves *datagrams* between one local replica and the other replicas of its run. Trainers that keep
// a global model (in the manner of DiLoCo) send their updates as such opaque messages.
//
// The trainer and the daemon share a memory window of equal *slots*: the first half for sending,
// and the second for receiving. They hand slots to each other with short *notes*.
//
// `sender_` and `receiver_` do the transfers. This file passes them the trainer's slots, and keeps
// the list of peers, each named by the low half of its replica id. A *session* identifies one
// process of a daemon, and a *site* is a group of machines that share an uplink.
#include "daemon/core/mail/mailbox.h"

#include <array>
#include <cstdlib>
#include <set>
#include <utility>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// Returns the new round trip if it differs by more than 2 ms plus an eighth, and otherwise the old
// one. Each change sends the trainer the whole membership, so small ones are left out.
uint32_t RoundTripToReport(absl::Duration round_trip, int64_t reported_ms) {
  const int64_t ms = absl::ToInt64Milliseconds(round_trip);
  const bool has_changed = std::abs(ms - reported_ms) > 2 + reported_ms / 8;
  return static_cast<uint32_t>(has_changed ? ms : reported_ms);
}

}  // namespace

Mailbox::Mailbox(const MailboxRequested& event, LocalReplica* replica, NodeContext* context)
    : context_(context),
      shared_{.context = context,
              .attach = event.attach,
              .slots = event.request.slots,
              .slot_bytes = event.request.slot_bytes,
              .replica = replica} {
  for (uint32_t slot = 0; slot < shared_.slots; ++slot) {
    shared_.is_with_trainer[slot] = true;
    receiver_.AddFreeSlot(shared_.slots + slot);
  }
}

void Mailbox::Tick() {
  if (shared_.replica != nullptr) UpdateMembers();
  EndHungTransfers();
  Advance();
}

// Updates the peers from the run's members, and tells the trainer if the membership has changed. A
// daemon that is merely silent stays in it. The trainers divide the model among the members, so
// otherwise every suspicion would move parts of it.
void Mailbox::UpdateMembers() {
  std::vector<mail::Member> membership;
  std::array<uint32_t, Lanes::kLocalities> replicas = {};
  const std::string& site = shared_.replica->run().Find(shared_.replica->replica())->info.site;
  for (const auto& [id, member] : shared_.replica->run().members()) {
    const ReplicaInfo& info = member.info;
    const bool is_there = IsLive(info.state) && !member.host_gone;  // host_gone: its daemon is dead
    const MailPeer* known = shared_.FindPeer(id.low);
    if (known != nullptr &&
        (!is_there || known->node != member.node || known->session != member.session)) {
      DropPeer(id.low);
    }
    if (!is_there) continue;
    Lanes::Locality locality = Lanes::kOtherSite;
    if (member.node == context_->self().node_id) {
      locality = Lanes::kThisMachine;
    } else if (info.site == site) {
      locality = Lanes::kThisSite;
    }
    ++replicas[locality];
    // A machine that names no site is a site of its own.
    const uint64_t site_id = info.site.empty() ? member.node.low : Hash64(info.site);
    const bool is_joining = info.state == ReplicaState::kJoining;
    // is_ahead tells the trainer to ignore that replica's step: it has trained on while the run
    // waited.
    membership.push_back(
        {id.low, site_id, /*round_trip_ms=*/0, is_joining, info.attendance.is_ahead});
    if (id == shared_.replica->replica()) {
      // The replica has no round trip to itself, so its own entry carries the *backlog*: the
      // delay that overload adds to the calls between daemons.
      membership.back().round_trip_ms = BacklogToReport(context_->mesh().Backlog());
      continue;
    }
    if (!shared_.peers.contains(id.low))
      shared_.peers[id.low] = {member.number, member.node, member.session};
    MailPeer& peer = *shared_.FindPeer(id.low);
    peer.lane_state.locality = locality;
    peer.lane_state.round_trip = context_->LeastRoundTrip(member.node);
    peer.reported_round_trip_ms =
        RoundTripToReport(peer.lane_state.round_trip, peer.reported_round_trip_ms);
    membership.back().round_trip_ms = peer.reported_round_trip_ms;
  }
  lanes_.SetReplicas(replicas);  // replicas behind one link share its bandwidth
  if (std::exchange(membership_, membership) != membership)
    context_->Emit(ShowMembership{shared_.attach, membership_});
}

void Mailbox::DropPeer(uint64_t peer) {
  const auto dropped = shared_.peers.extract(peer);
  sender_.DropPeer(peer, dropped.mapped());
  receiver_.DropPeer(peer);
}

// Cuts the links on which a datagram has been under way for too long, and renews idle pulls.
void Mailbox::EndHungTransfers() {
  std::set<NodeId> hung;
  sender_.CheckTimeouts(&hung);
  receiver_.CheckTimeouts(&hung);
  for (const NodeId node : hung) context_->mesh().CutLink(node, "a transfer over it hangs");
}

void Mailbox::Close() {
  while (!shared_.peers.empty()) DropPeer(shared_.peers.begin()->first);
  shared_.replica = nullptr;
}

// The trainer hands over a slot: a receive slot that it has read, or a send slot with a datagram.
// Returns false if the note breaks the protocol.
bool Mailbox::On(const mail::Note& note) {
  if (note.slot >= shared_.is_with_trainer.size() || !shared_.is_with_trainer[note.slot])
    return false;
  shared_.is_with_trainer[note.slot] = false;
  if (note.slot >= shared_.slots) {
    receiver_.AddFreeSlot(note.slot);
    return note.kind == mail::Note::Kind::kRead;
  }
  sender_.Enqueue(note);
  const bool has_valid_size = note.bytes != 0 && note.bytes <= shared_.slot_bytes;
  return note.kind == mail::Note::Kind::kSend && has_valid_size;
}

void Mailbox::Advance() {
  if (shared_.replica == nullptr) return;
  receiver_.OpenPulls();
  sender_.SendQueued();
}

}  // namespace weightmesh
