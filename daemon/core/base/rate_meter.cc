// Measures a link's throughput as the bytes delivered per second of busy time, with older transfers
// counting less (rate_meter.h). From that rate follow the window of bytes in flight, and how long a
// message may queue behind them.
#include "daemon/core/base/rate_meter.h"

#include <algorithm>

namespace weightmesh {
namespace {

// A pull takes up to three round trips: request, rendezvous and acknowledgement. The window holds
// twice that, so that it grows while it is what limits the rate.
constexpr int kWindowRoundTrips = 6;
// The window also covers this much time, for which a busy machine may not run the daemon.
constexpr absl::Duration kWindowSlack = absl::Milliseconds(10);
// A router lets a short burst pass at any rate, so the first bytes count for at least this time.
constexpr double kSecondsMin = 0.01;
// The rate is the mean over this time. A transport reports whole segments only, and those that
// share a link may end together. So it also covers this many times the bytes that are under way.
constexpr double kSecondsRemembered = 1;
constexpr double kWindowsRemembered = 4;

// In bytes a second: the rate for the first window, and the lowest one that is waited for.
constexpr double kRateAssumed = 2.5e6;
constexpr double kRateMin = 32e3;
// A link may suddenly become this many times slower without being taken for hung: others may begin
// to share it.
constexpr double kSlowdownMax = 32;
// A message that has waited behind the last transfer is answered within this time.
constexpr absl::Duration kQueueRemembered = absl::Seconds(2);

}  // namespace

void RateMeter::Begin(absl::Time now, uint64_t bytes) {
  if (under_way_ == 0) {
    peak_ = 0;
    counted_until_ = now;
  }
  under_way_ += bytes;
  peak_ = std::max(peak_, under_way_);
}

void RateMeter::End(absl::Time now, uint64_t bytes, bool is_delivered) {
  // The meter of a forgotten node begins anew, and does not know the transfers from before.
  if (bytes > under_way_) return;
  const double bytes_remembered = kWindowsRemembered * static_cast<double>(under_way_);
  if (busy_seconds_ > kSecondsRemembered && delivered_ > bytes_remembered) {
    const double kept = std::max(kSecondsRemembered / busy_seconds_, bytes_remembered / delivered_);
    delivered_ *= kept;
    busy_seconds_ *= kept;
  }
  under_way_ -= bytes;
  delivered_ += is_delivered ? static_cast<double>(bytes) : 0;
  busy_seconds_ += 1e-9 * static_cast<double>(absl::ToInt64Nanoseconds(now - counted_until_));
  counted_until_ = now;
}

double RateMeter::rate() const { return delivered_ / std::max(busy_seconds_, kSecondsMin); }

uint64_t RateMeter::WindowBytes(absl::Duration round_trip) const {
  const double seconds = absl::ToDoubleSeconds(kWindowRoundTrips * round_trip + kWindowSlack);
  return std::max(kWindowBytesMin,
                  static_cast<uint64_t>((delivered_ > 0 ? rate() : kRateAssumed) * seconds));
}

absl::Duration RateMeter::QueueTimeMax(absl::Time now) const {
  if (under_way_ == 0 && now - counted_until_ > kQueueRemembered) return absl::ZeroDuration();
  return absl::Seconds(static_cast<double>(peak_) / std::max(kRateMin, rate() / kSlowdownMax));
}

}  // namespace weightmesh
