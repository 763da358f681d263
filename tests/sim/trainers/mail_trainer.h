// MailTrainer: loads the daemons' datagram service (*mail*) in the simulator. With "auto", replicas
// send each other their updates as datagrams. This stand-in sends every other replica as many
// datagrams as its daemon accepts, and checks and counts those that arrive.
//
// Datagrams lie in the slots of a *window*, memory that is shared with the daemon. The two sides
// talk in *notes*: kSend and kSent for an outgoing slot, and kRead to give an incoming one back. A
// datagram's content is modelled by a hash of its sender, receiver and size.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <variant>
#include <vector>

#include "daemon/core/base/hash.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {

class MailTrainer {
 public:
  // `sim` must outlive this. REQUIRES: `trainer` has started.
  MailTrainer(Simulator* sim, const SimTrainer& trainer, uint32_t datagram_bytes)
      : sim_(sim),
        node_(trainer.node()),
        self_(trainer.replica().low),
        datagram_bytes_(datagram_bytes) {
    const uint32_t slots = kDatagramsOfPeer * sim->nodes();
    window_->window.resize(size_t{2} * slots);
    for (uint32_t slot = 0; slot < slots; ++slot) free_slots_.push_back(slot);
    attach_ = node_.OpenWindow(window_, [this](const Action& action) { On(action); });
    node_.Post(kDelay, MailboxRequested{
                           attach_, {trainer.replica().high, self_, slots, 2 * datagram_bytes}});
  }

  void Post(const mail::Note& note) { node_.Post(kDelay, MailNoted{attach_, {note}}); }
  void Report(const mail::Report& report) { node_.Post(kDelay, MailReported{attach_, report}); }
  void Hang() { hangs_ = true; }

  uint64_t id() const { return self_; }
  bool is_freed() const { return window_->freed; }
  const std::vector<mail::Member>& membership() const { return membership_; }
  std::map<uint64_t, uint64_t>& bytes_from() { return bytes_from_; }

 private:
  static constexpr absl::Duration kDelay = absl::Microseconds(50);
  // How many datagrams to one peer may await kSent.
  static constexpr uint32_t kDatagramsOfPeer = 3;
  using Kind = mail::Note::Kind;

  static SimSegment DatagramOf(uint64_t from, uint64_t to, uint32_t bytes) {
    const SimBlock half{.seal = Hash64({from, to, bytes})};
    return {half, half};
  }

  void On(const Action& action) {
    if (hangs_ || std::holds_alternative<EndTransfer>(action)) return;
    if (const auto* shown = std::get_if<ShowMembership>(&action)) membership_ = shown->members;
    if (const auto* passed = std::get_if<PassNote>(&action)) Take(passed->note);
    // Every peer gets its first datagram before any gets a second.
    for (uint32_t datagrams = 1; datagrams <= kDatagramsOfPeer; ++datagrams) {
      for (size_t k = 0; k < membership_.size(); ++k) {
        const uint64_t peer = membership_[(k + node_.index()) % membership_.size()].id;
        if (peer != self_ && unsent_[peer] < datagrams && !free_slots_.empty()) Send(peer);
      }
    }
  }

  void Send(uint64_t peer) {
    const uint32_t slot = free_slots_.back();
    free_slots_.pop_back();
    ++unsent_[peer];
    // Each slot sends another size, so that the receiver notices a mix-up of two datagrams.
    window_->window[slot].blocks = DatagramOf(self_, peer, datagram_bytes_ - slot);
    Post({peer, Kind::kSend, slot, datagram_bytes_ - slot});
  }

  void Take(const mail::Note& note) {
    if (note.kind == Kind::kSent) {
      --unsent_[note.peer];
      return free_slots_.push_back(note.slot);
    }
    if (window_->window[note.slot].blocks != DatagramOf(note.peer, self_, note.bytes))
      sim_->ledger().Violate("a parcel has another sender, reader or size than its note");
    bytes_from_[note.peer] += note.bytes;
    Post({note.peer, Kind::kRead, note.slot});
  }

  Simulator* const sim_;
  SimNode& node_;
  const uint64_t self_;
  const uint32_t datagram_bytes_;
  const std::shared_ptr<SimArena> window_ = std::make_shared<SimArena>(ReplicaId{}, 0, 0);
  AttachId attach_{};
  bool hangs_ = false;
  std::vector<mail::Member> membership_;
  std::vector<uint32_t> free_slots_;
  std::map<uint64_t, uint32_t> unsent_;      // by peer: the datagrams that await kSent
  std::map<uint64_t, uint64_t> bytes_from_;  // by peer: the bytes that have arrived
};

}  // namespace weightmesh::sim
