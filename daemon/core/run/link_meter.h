// LinkMeter: how fast one direction of this machine's link has carried each round. Pure.
//
// A slow peer keeps a fast link busy for as long as its own. So the mean rate of a round does not
// show whose link is slow. The peak rate does: it leaves out the transfers that ended last.
#pragma once

#include <cstdint>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// Whether a transfer has crossed the uplink of this machine's site.
enum class Crossing : uint8_t {
  kNone,
  kTimed,
  kUntimed,  // the link at its other end may have set its time
};

struct MeteredTransfer {
  Round round{};
  absl::Time began;
  absl::Time ended;
  uint64_t bytes = 0;
  Crossing crossing = Crossing::kNone;
};

// Bytes for each second in which any of them were on their way. If the uplink is slower,
// the peak is the rate at which the whole round would have ended with its part.
struct RoundRates {
  Round round{};
  double peak =
      0;  // the best of the transfers that ended first, with at least a third of the bytes
  double mean = 0;  // of all transfers
};

class LinkMeter {
 public:
  // Later transfers do not count, until Take has made room.
  static constexpr size_t kTransfersMax = 8192;

  // Call it when the transfer has ended.
  void Add(const MeteredTransfer& transfer) {
    if (transfers_.size() < kTransfersMax) transfers_.push_back(transfer);
  }
  // Returns the rounds before `end`, and forgets their transfers.
  std::vector<RoundRates> Take(Round end);

 private:
  std::vector<MeteredTransfer> transfers_;
};

}  // namespace weightmesh
