// Lanes: congestion control for the *datagrams* that replicas send each other, which carry the
// updates to their shared model. It decides which of a replica's queued datagrams may leave now.
// Mailbox is its only caller. It has no clock or I/O.
//
// A *lane* is a SendWindow for the receivers (*readers*) behind one bottleneck. There are three
// *localities*: this machine, this site (the machines that share an uplink) and the other sites.
// Each has one lane, plus a second for readers that are much slower than the rest. So a full lane
// delays no other.
#pragma once

#include <array>
#include <cstdint>
#include <deque>

#include "absl/time/time.h"
#include "daemon/core/mail/send_window.h"

namespace weightmesh {

class Lanes {
 public:
  enum Locality : uint8_t { kThisMachine, kThisSite, kOtherSite, kLocalities };
  // The caller keeps one for each reader, and sets the first two fields.
  struct Reader {
    Locality locality = kThisSite;
    absl::Duration round_trip;
    int slowness = 0;  // rises with long delays, and falls with normal ones
    bool is_slow = false;
    uint64_t held_up_in = 0;  // the last turn in which a datagram to it was stuck
  };

  // How many replicas of the run are in each locality, including this one.
  void SetReplicas(const std::array<uint32_t, kLocalities>& replicas);
  // Set while a script's collectives use the same link. The lanes then keep its queue shorter.
  void SetShared(bool is_shared);

  // Each *turn* (one pass over the queue) calls BeginTurn, then Count for every datagram in flight,
  // and then Admit for those that wait.
  void BeginTurn(absl::Time now);
  void Count(Reader* reader, uint64_t bytes, absl::Time sent_at);
  // Returns whether the datagram may leave now, and counts it if so.
  bool Admit(Reader* reader, uint64_t bytes);
  // A datagram has arrived. Its delay adjusts the window, and may move the reader to another lane.
  void Confirmed(Reader* reader, uint64_t bytes, absl::Time sent_at, absl::Time now);
  // The size of datagrams that suits the reader: a quarter of its window, so that several fit.
  uint64_t DatagramBytes(const Reader& reader) { return LaneOf(reader).window.bytes() / 4; }
  // The longest delay of the recent datagrams.
  absl::Duration longest_delay() const { return longest_delay_; }

 private:
  struct Lane {
    SendWindow window;
    absl::Time full_at = absl::InfinitePast();  // when a datagram last had to wait for room
    uint32_t datagrams = 0;  // this and `bytes`: in flight, as counted in this turn
    uint64_t bytes = 0;
  };

  Lane& LaneOf(const Reader& reader) { return lanes_[reader.locality][reader.is_slow ? 1 : 0]; }
  void ClassifySpeed(Reader* reader, absl::Duration wait);

  std::array<std::array<Lane, 2>, kLocalities> lanes_;  // the usual lane, and the slow one
  // By locality: the most recent delays, without the round trip.
  std::array<std::deque<absl::Duration>, kLocalities> waits_;
  absl::Duration longest_delay_ = SendWindow::kFirstDelay;
  uint64_t turn_ = 0;
  absl::Time now_;  // of this turn
};

}  // namespace weightmesh
