// LinkMeter: measures the rate of one direction of this machine's network link in each gossip
// round. The daemon adds each finished transfer, and ShareRule uses the rates to decide whether
// this machine is too slow to take part in every exchange.
//
// A slow peer keeps a fast link busy for as long as its own. So the mean rate of a round does not
// show whose link is slow. The peak rate does: it leaves out the transfers that ended last.
#pragma once

#include <cstdint>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// Whether a transfer has crossed the uplink of this machine's site, the group of machines that
// share one link to the rest.
enum class Crossing : uint8_t {
  kNone,     // it stayed within the site
  kTimed,    // it crossed, and its duration measures this site's uplink
  kUntimed,  // it crossed, but the other site's uplink may have set its duration
};

struct MeteredTransfer {
  Round round{};
  absl::Time began;
  absl::Time ended;
  uint64_t bytes = 0;
  Crossing crossing = Crossing::kNone;
};

// Rates in bytes for each second in which any transfer of the round was under way.
struct RoundRates {
  Round round{};
  // The best rate of the transfers that ended first, which must carry at least a third of the
  // bytes. If the site's uplink is the bottleneck, it is the round's bytes over the uplink's time.
  double peak = 0;
  double mean = 0;  // of all transfers
};

class LinkMeter {
 public:
  // Bounds the memory. Add drops further transfers, until Take has made room.
  static constexpr size_t kTransfersMax = 8192;

  // Call it when the transfer has ended.
  void Add(const MeteredTransfer& transfer) {
    if (transfers_.size() < kTransfersMax) transfers_.push_back(transfer);
  }
  // Returns the rates of the rounds before `end`, in order, and forgets their transfers.
  std::vector<RoundRates> Take(Round end);

 private:
  std::vector<MeteredTransfer> transfers_;
};

}  // namespace weightmesh
