// The samples of a RateMeter, and the formulas for windows and waits.
#include "daemon/core/base/rate_meter.h"

#include <algorithm>
#include <utility>

namespace weightmesh {
namespace {

// A pull takes up to three round trips: request, rendezvous and acknowledgement. The window holds
// twice that, so that it grows while it is what limits the rate.
constexpr int kWindowRoundTrips = 6;
// The window also covers this much time, for which a busy machine may not run the daemon.
constexpr absl::Duration kWindowSlack = absl::Milliseconds(20);
// A router lets a short burst pass at any rate. So no sample counts as shorter than this, and a
// window at most doubles with each sample.
constexpr absl::Duration kSampleTimeMin = absl::Milliseconds(10);
// The rate follows lower samples within so many windows.
constexpr double kWindowsRemembered = 4;

// In bytes a second: the rate for the first window, and the lowest one that is waited for.
constexpr double kRateAssumed = 2.5e6;
constexpr double kRateMin = 32e3;
// A link may suddenly become so many times slower without being taken for hung: others may begin to
// share it.
constexpr double kSlowdownMax = 32;
// A message that has waited behind the last transfer is answered within this time.
constexpr absl::Duration kQueueRemembered = absl::Seconds(2);

}  // namespace

RateMeter::Mark RateMeter::Begin(absl::Time now, uint64_t bytes) {
  peak_ = under_way_ == 0 ? bytes : std::max(peak_, under_way_ + bytes);
  under_way_ += bytes;
  return {now, delivered_};
}

void RateMeter::End(absl::Time now, const Mark& mark, uint64_t bytes, bool is_delivered) {
  // The meter of a forgotten node begins anew, and does not know the transfers from before.
  if (bytes > under_way_) return;
  under_way_ -= bytes;
  if (!is_delivered || mark.delivered > delivered_) return;
  delivered_ += bytes;
  ended_at_ = now;
  const auto rate_since = [this, now](const Mark& since, absl::Duration time_min) {
    const int64_t nanoseconds = absl::ToInt64Nanoseconds(std::max(now - since.at, time_min));
    return 1e9 * static_cast<double>(delivered_ - since.delivered) /
           static_cast<double>(nanoseconds);
  };
  if (now - newer_.at >= kSampleTimeMin) older_ = std::exchange(newer_, {now, delivered_});
  latest_rate_ = rate_since(mark, absl::Milliseconds(1));
  // Transfers that are shorter than a sample may follow each other without a gap.
  const double sample =
      std::max(rate_since(mark, kSampleTimeMin),
               now - mark.at < kSampleTimeMin ? rate_since(older_, kSampleTimeMin) : 0);
  const double weight =
      static_cast<double>(bytes) / static_cast<double>(peak_ + 1) / kWindowsRemembered;
  rate_ = std::max(sample, rate_ + weight * (sample - rate_));
}

uint64_t RateMeter::WindowBytes(absl::Duration round_trip) const {
  const double seconds = absl::ToDoubleSeconds(kWindowRoundTrips * round_trip + kWindowSlack);
  const double rate = rate_ > 0 ? rate_ : kRateAssumed;
  return std::max(kWindowBytesMin, static_cast<uint64_t>(rate * seconds));
}

absl::Duration RateMeter::QueueTimeMax(absl::Time now) const {
  if (under_way_ == 0 && now - ended_at_ > kQueueRemembered) return absl::ZeroDuration();
  return absl::Seconds(static_cast<double>(peak_) /
                       std::max(kRateMin, latest_rate_ / kSlowdownMax));
}

}  // namespace weightmesh
