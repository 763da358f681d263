// SendWindow: how many bytes of datagrams may be on their way through one bottleneck. Pure.
//
// TCP alone would fill the link's queue until packets are lost, and the daemons' own calls would
// wait there. So the window grows only while datagrams are confirmed quickly.
#pragma once

#include <algorithm>
#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

class SendWindow {
 public:
  static constexpr uint64_t kBytesMin = 16 << 10;  // of all senders together
  static constexpr uint64_t kBytesMax = 64 << 20;

  // Until datagrams have shown otherwise, the link may be a slow one.
  static constexpr absl::Duration kFirstDelay = absl::Seconds(1);

  // So many mailboxes send through the bottleneck.
  void set_senders(uint32_t senders) { senders_ = std::max(senders, 1U); }
  // A script waits for collectives that stand in the same queue, so that must be shorter.
  void set_is_shared(bool is_shared) { is_shared_ = is_shared; }
  uint64_t bytes() const { return std::max(bytes_, kBytesMin / senders_); }

  // A lone sender needs two datagrams of any size to keep the link busy.
  bool HasRoom(uint32_t datagrams, uint64_t sending_bytes) const {
    return datagrams < (senders_ == 1 ? 2 : 1) || sending_bytes < bytes();
  }

  // A datagram that takes longer is held up at its other end.
  absl::Duration HeldUpAfter(absl::Duration round_trip) const {
    return 3 * std::max(DelayMax(round_trip), mean_delay_);
  }

  // `was_full`: another datagram has waited for room meanwhile.
  void Confirmed(uint64_t sent, absl::Duration delay, absl::Duration round_trip, bool was_full) {
    mean_delay_ += (std::min(delay, HeldUpAfter(round_trip)) - mean_delay_) / 8;
    if (delay > DelayMax(round_trip)) {
      bytes_ = bytes() - std::min(sent, bytes()) / 4;
    } else if (was_full) {
      const bool is_quick = 4 * (delay - round_trip) < DelayMax(round_trip);
      bytes_ = std::min(bytes() + sent / (is_quick ? 2 : 8), kBytesMax);
    }
  }

 private:
  absl::Duration DelayMax(absl::Duration round_trip) const {
    const absl::Duration spared = std::min(round_trip, absl::Milliseconds(is_shared_ ? 100 : 0));
    return absl::Milliseconds(150) + 2 * round_trip - spared;
  }

  uint32_t senders_ = 1;
  bool is_shared_ = false;
  uint64_t bytes_ = 0;
  absl::Duration mean_delay_ = kFirstDelay;
};

}  // namespace weightmesh
