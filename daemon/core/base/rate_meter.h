// RateMeter: the rate of transfers that share a link, and the window and the waits that follow from
// it; pure.
//
// A transport reports whole segments only. So each transfer gives one sample: the bytes of all
// transfers that ended while it ran, divided by its time. BBR estimates its delivery rate so, too.
#pragma once

#include <cstdint>

#include "absl/time/time.h"

namespace weightmesh {

// No window is smaller, so a small model moves all at once.
constexpr uint64_t kWindowBytesMin = uint64_t{128} << 10;

class RateMeter {
 public:
  // What the meter knew when a transfer began.
  struct Mark {
    absl::Time at;
    uint64_t delivered = 0;
  };

  // A transfer of `bytes` begins to move. End must follow once.
  Mark Begin(absl::Time now, uint64_t bytes);
  void End(absl::Time now, const Mark& mark, uint64_t bytes, bool is_delivered);
  // The link was made anew, and may have any rate.
  void ForgetRate() { rate_ = latest_rate_ = 0; }

  bool is_busy() const { return under_way_ > 0; }
  // In bytes a second: about the highest rate of the last few windows. 0: not measured yet.
  double rate() const { return rate_; }
  // How many bytes must be on their way to keep the link busy.
  uint64_t WindowBytes(absl::Duration round_trip) const;
  // How long a message may wait behind the present transfers, even if the link gets much slower.
  absl::Duration QueueTimeMax(absl::Time now) const;

 private:
  uint64_t under_way_ = 0;
  uint64_t peak_ = 0;  // of under_way_, since that was last 0
  uint64_t delivered_ = 0;
  absl::Time ended_at_ = absl::InfinitePast();  // the last transfer
  Mark older_;  // the last two ends that lie a shortest sample apart
  Mark newer_;
  double rate_ = 0;
  double latest_rate_ = 0;
};

}  // namespace weightmesh
