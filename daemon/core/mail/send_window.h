// SendWindow: a delay-based congestion window. It limits the bytes in flight through one network
// bottleneck. The sender of model updates (*datagrams*) asks HasRoom before each one, and calls
// Confirmed when it has arrived. It has no clock or I/O.
//
// TCP alone would fill the link's queue until packets are lost, and the daemons' own calls would
// wait in that queue and time out. So the window grows only while messages are confirmed quickly.
#pragma once

#include <algorithm>
#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

class SendWindow {
 public:
  // The least window of all senders together, so that even a very slow link stays busy.
  static constexpr uint64_t kBytesMin = 16 << 10;
  // The largest window, which bounds the memory in flight.
  static constexpr uint64_t kBytesMax = 64 << 20;

  // The delay that is assumed before any was measured. It is long, because the link may be slow.
  static constexpr absl::Duration kFirstDelay = absl::Seconds(1);

  // How many replicas send through the same bottleneck, each with its own window.
  void set_senders(uint32_t senders) { senders_ = std::max(senders, 1U); }
  // Set while a script's collectives wait in the same queue, which must then be shorter.
  void set_is_shared(bool is_shared) { is_shared_ = is_shared; }
  uint64_t bytes() const { return std::max(bytes_, kBytesMin / senders_); }

  // Whether one more datagram may leave, with that many datagrams and bytes in flight. One may
  // always be in flight, whatever its size. A lone sender may have two, to keep the link busy.
  bool HasRoom(uint32_t datagrams, uint64_t sending_bytes) const {
    return datagrams < (senders_ == 1 ? 2 : 1) || sending_bytes < bytes();
  }

  // A message that takes longer than this is taken to be stuck at its receiver, and not in the
  // link.
  absl::Duration HeldUpAfter(absl::Duration round_trip) const {
    return 3 * std::max(DelayMax(round_trip), mean_delay_);
  }

  // A message of `sent` bytes has arrived after `delay`. If it was late, the window shrinks by a
  // quarter of its size. Otherwise the window grows by half of its size if the queue was nearly
  // empty, and by an eighth if not. It grows only if `was_full`: another message has waited for
  // room meanwhile.
  void Confirmed(uint64_t sent, absl::Duration delay, absl::Duration round_trip, bool was_full) {
    // A moving average, in which a stuck message counts only up to the limit.
    mean_delay_ += (std::min(delay, HeldUpAfter(round_trip)) - mean_delay_) / 8;
    if (delay > DelayMax(round_trip)) {
      bytes_ = bytes() - std::min(sent, bytes()) / 4;
    } else if (was_full) {
      const bool is_quick = 4 * (delay - round_trip) < DelayMax(round_trip);
      bytes_ = std::min(bytes() + sent / (is_quick ? 2 : 8), kBytesMax);
    }
  }

 private:
  // The target delay: 150 ms of queue and two round trips. Less would leave a jittery link idle,
  // and more would slow the failure detector's probes. Beside collectives it is shorter by one
  // round trip, at most 100 ms.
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
