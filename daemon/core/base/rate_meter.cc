// Measures a network link's throughput as the bytes delivered per second of busy time, with older
// transfers counting less. The daemon reports the begin and the end of each transfer of model
// weights.
//
// Two things follow from the rate. The *window* is how many bytes to keep in flight: enough to fill
// the link, and not so many that other messages queue for long. The queue time is how long such a
// message may still have to wait, so that a busy link is not taken for a dead one.
#include "daemon/core/base/rate_meter.h"

#include <algorithm>

namespace weightmesh {
namespace {

// One transfer takes up to three round trips: the request, the transport's rendezvous and the
// acknowledgement. The window covers twice that, so that it grows while it is what limits the rate.
constexpr int kWindowRoundTrips = 6;
// The window also covers this much time, for which a busy machine may not run the daemon.
constexpr absl::Duration kWindowSlack = absl::Milliseconds(10);
// A router lets a short burst pass at any rate, so the first bytes count for at least this time.
constexpr double kSecondsMin = 0.01;
// The rate is a mean over at least kSecondsRemembered of busy time. Transfers that share a link may
// all end at once, which would make that mean jump. So it also covers at least kWindowsRemembered
// times the bytes in flight.
constexpr double kSecondsRemembered = 1;
constexpr double kWindowsRemembered = 4;

// In bytes a second: the rate that sizes the window before anything was measured.
constexpr double kRateAssumed = 2.5e6;
// In bytes a second: QueueTimeMax never assumes a lower rate, which bounds the wait.
constexpr double kRateMin = 32e3;
// A link may suddenly become this many times slower without being taken for hung: others may begin
// to share it.
constexpr double kSlowdownMax = 32;
// After the link has become idle, QueueTimeMax still allows for a queue this long, because the
// answer to a message that was queued may still be on its way.
constexpr absl::Duration kQueueRemembered = absl::Seconds(2);

}  // namespace

void RateMeter::Begin(absl::Time now, uint64_t bytes) {
  if (bytes_in_flight_ == 0) {
    peak_bytes_ = 0;
    counted_until_ = now;
  }
  bytes_in_flight_ += bytes;
  peak_bytes_ = std::max(peak_bytes_, bytes_in_flight_);
}

void RateMeter::End(absl::Time now, uint64_t bytes, bool is_delivered) {
  // The transfer began before this meter was made, which happens if the peer was forgotten
  // meanwhile.
  if (bytes > bytes_in_flight_) return;
  // Shrink the history to what must be remembered. Scaling both sums keeps the rate.
  const double bytes_remembered = kWindowsRemembered * static_cast<double>(bytes_in_flight_);
  if (busy_seconds_ > kSecondsRemembered && delivered_bytes_ > bytes_remembered) {
    const double kept =
        std::max(kSecondsRemembered / busy_seconds_, bytes_remembered / delivered_bytes_);
    delivered_bytes_ *= kept;
    busy_seconds_ *= kept;
  }
  bytes_in_flight_ -= bytes;
  if (is_delivered) delivered_bytes_ += static_cast<double>(bytes);
  busy_seconds_ += 1e-9 * static_cast<double>(absl::ToInt64Nanoseconds(now - counted_until_));
  counted_until_ = now;
}

double RateMeter::rate() const { return delivered_bytes_ / std::max(busy_seconds_, kSecondsMin); }

uint64_t RateMeter::WindowBytes(absl::Duration round_trip) const {
  const double seconds = absl::ToDoubleSeconds(kWindowRoundTrips * round_trip + kWindowSlack);
  const double bytes_per_second = delivered_bytes_ > 0 ? rate() : kRateAssumed;
  return std::max(kWindowBytesMin, static_cast<uint64_t>(bytes_per_second * seconds));
}

// The time that the most bytes recently in flight would take at the lowest plausible rate.
absl::Duration RateMeter::QueueTimeMax(absl::Time now) const {
  if (bytes_in_flight_ == 0 && now - counted_until_ > kQueueRemembered) return absl::ZeroDuration();
  return absl::Seconds(static_cast<double>(peak_bytes_) /
                       std::max(kRateMin, rate() / kSlowdownMax));
}

}  // namespace weightmesh
