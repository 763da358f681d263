// Chooses how many parallel gRPC streams (*pipes*), each with its own connection, this daemon uses
// to fetch weights from one other daemon. One connection may not fill a link: its window is too
// small for the round trip, or one core cannot encrypt faster.
//
// The rate is measured from the arrivals of segments (slices of the model), over *periods* in which
// the link is busy. At the end of each period:
//
// - If one connection may be the limit, the number doubles for a *trial*.
// - If a trial has not raised the rate, or the rate has become far too low to need so many, the
//   number halves. A *rest* of some periods follows, which is twice as long each time.
#include "daemon/transport/stream/pipe_count.h"

#include <algorithm>
#include <utility>

namespace weightmesh {
namespace {

// A period lasts until it has this time, this many round trips, and this many segments for each
// pipe. It must cover the four round trips in which TCP, TLS and HTTP/2 open a connection.
constexpr absl::Duration kPeriodMin = absl::Seconds(1);
constexpr int kPeriodRoundTripsMin = 8;
constexpr size_t kPeriodSegmentsOfPipeMin = 8;

// Trials cost handshakes and make messages smaller, so they need a reason. A connection's window
// may be the limit if it has at least this round trip and this many bytes in flight. A core may be
// the limit from this rate on, in bytes a second.
constexpr absl::Duration kWindowLimitsFromRoundTrip = absl::Milliseconds(10);
constexpr double kWindowLimitsFromBytes = 48 << 10;
constexpr double kCoreLimitsFromRate = 400e6;
// Twice the pipes must bring this many times the rate.
constexpr double kTrialGainMin = 1.25;
// The longest rest.
constexpr int kPeriodsOfRestMax = 1024;

// Whether one connection with this rate may be at the limit of its window or its core.
bool MayBeLimited(double pipe_rate, absl::Duration round_trip) {
  return pipe_rate >= kCoreLimitsFromRate ||
         (round_trip >= kWindowLimitsFromRoundTrip &&
          pipe_rate * absl::ToDoubleSeconds(round_trip) >= kWindowLimitsFromBytes);
}

}  // namespace

void PipeCount::Landed(absl::Time now, uint64_t bytes, bool has_more, absl::Duration round_trip) {
  // The time since the last arrival counts only if more was requested then.
  const std::optional<absl::Time> before = landed_at_;
  landed_at_ = has_more ? std::optional(now) : std::nullopt;
  if (!before.has_value()) return;
  busy_ += now - *before;
  bytes_ += bytes;
  ++segments_;
  if (segments_ < kPeriodSegmentsOfPipeMin * wanted_ ||
      busy_ < std::max(kPeriodMin, kPeriodRoundTripsMin * round_trip)) {
    return;
  }
  EndPeriod(static_cast<double>(bytes_) / absl::ToDoubleSeconds(busy_), round_trip);
  busy_ = absl::ZeroDuration();
  bytes_ = 0;
  segments_ = 0;
}

void PipeCount::EndPeriod(double rate, absl::Duration round_trip) {
  if (periods_to_skip_ > 0) {
    --periods_to_skip_;
    return;
  }
  const std::optional<double> before = std::exchange(rate_before_trial_, std::nullopt);
  const double pipe_rate = rate / static_cast<double>(wanted_);
  const bool has_failed = before.has_value() && rate < kTrialGainMin * *before;
  // Even a quarter of the pipes would carry this rate without reaching a limit.
  const bool has_too_many = wanted_ > 1 && !MayBeLimited(4 * pipe_rate, round_trip);
  if (has_failed || has_too_many) {
    wanted_ /= 2;
    Rest();
  } else if (wanted_ < kPipesOfLinkMax && MayBeLimited(pipe_rate, round_trip)) {
    wanted_ *= 2;
    rate_before_trial_ = rate;
    periods_to_skip_ = 1;  // the new connections must open first
  }
}

void PipeCount::GiveUp() {
  if (wanted_ == 1) return;
  wanted_ = 1;
  rate_before_trial_.reset();
  Rest();
}

void PipeCount::Rest() {
  periods_to_skip_ = periods_of_rest_;
  periods_of_rest_ = std::min(2 * periods_of_rest_, kPeriodsOfRestMax);
}

}  // namespace weightmesh
