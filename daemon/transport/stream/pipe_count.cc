// Chooses how many parallel gRPC streams (*pipes*) carry the weights from one daemon
// (pipe_count.h). It measures the rate over periods in which the link is busy. If one connection
// may be the limit, it doubles the number for a trial, and keeps that only if the rate rises.
#include "daemon/transport/stream/pipe_count.h"

#include <algorithm>
#include <utility>

namespace weightmesh {
namespace {

// A period has at least this much of each. TCP, TLS and HTTP/2 take four round trips to open.
constexpr absl::Duration kPeriodMin = absl::Seconds(1);
constexpr int kPeriodRoundTripsMin = 8;
constexpr size_t kPeriodSegmentsOfPipeMin = 8;

// Trials cost handshakes and make messages smaller, so they need a reason. A window may be the
// limit of a far connection that has this much on its way, and a core that of one with this rate.
constexpr absl::Duration kWindowLimitsFromRoundTrip = absl::Milliseconds(10);
constexpr double kWindowLimitsFromBytes = 48 << 10;
constexpr double kCoreLimitsFromRate = 400e6;
// Twice the pipes must bring this many times the rate.
constexpr double kTrialGainMin = 1.25;
// The rest doubles with each failed trial.
constexpr int kPeriodsOfRestMax = 1024;

bool MayBeLimited(double pipe_rate, absl::Duration round_trip) {
  return pipe_rate >= kCoreLimitsFromRate ||
         (round_trip >= kWindowLimitsFromRoundTrip &&
          pipe_rate * absl::ToDoubleSeconds(round_trip) >= kWindowLimitsFromBytes);
}

}  // namespace

void PipeCount::Landed(absl::Time now, uint64_t bytes, bool has_more, absl::Duration round_trip) {
  const std::optional<absl::Time> before =
      std::exchange(landed_at_, has_more ? std::optional(now) : std::nullopt);
  if (!before.has_value()) return;
  busy_ += now - *before;
  bytes_ += bytes;
  if (++segments_ < kPeriodSegmentsOfPipeMin * wanted_ ||
      busy_ < std::max(kPeriodMin, kPeriodRoundTripsMin * round_trip)) {
    return;
  }
  EndPeriod(static_cast<double>(bytes_) / absl::ToDoubleSeconds(busy_), round_trip);
  busy_ = absl::ZeroDuration();
  bytes_ = segments_ = 0;
}

void PipeCount::EndPeriod(double rate, absl::Duration round_trip) {
  if (periods_to_skip_ > 0) {
    --periods_to_skip_;
    return;
  }
  const std::optional<double> before = std::exchange(rate_before_trial_, std::nullopt);
  const double pipe_rate = rate / static_cast<double>(wanted_);
  const bool has_failed = before.has_value() && rate < kTrialGainMin * *before;
  if (has_failed || (wanted_ > 1 && !MayBeLimited(4 * pipe_rate, round_trip))) {
    wanted_ /= 2;
    Rest();
  } else if (wanted_ < kPipesOfLinkMax && MayBeLimited(pipe_rate, round_trip)) {
    wanted_ *= 2;
    rate_before_trial_ = rate;
    periods_to_skip_ = 1;
  }
}

void PipeCount::GiveUp() {
  if (std::exchange(wanted_, 1) == 1) return;
  rate_before_trial_.reset();
  Rest();
}

void PipeCount::Rest() {
  periods_to_skip_ = periods_of_rest_;
  periods_of_rest_ = std::min(2 * periods_of_rest_, kPeriodsOfRestMax);
}

}  // namespace weightmesh
