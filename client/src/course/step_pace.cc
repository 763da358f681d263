// Measures how much slower this replica is than the fastest one, and turns that ratio into skipped
// steps (step_pace.h). A *stride* is the number of steps between two rounds. A step time travels as
// a logarithmic level, inverted so that the maximum of the replicas' words is the fastest.
#include "client/src/course/step_pace.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "client/src/course/interval_choice.h"

namespace weightmesh::client {
namespace {

// The time of a step travels as a level, from 0.25 ms to days.
constexpr uint64_t kStepLevels = 1024;
constexpr double kStepLevelsADoubling = 32;
constexpr double kShortestStepSeconds = 0x1p-12;
// A smaller ratio of step times is noise. Until a replica has many measurements, the second limit
// applies.
constexpr double kSlownessMin = 1.2;
constexpr double kEarlySlownessMin = 2;
// A slow replica skips a little more than it must, so that its jitter delays nobody.
constexpr double kSlownessMargin = 1.03;
// A replica that has become slower waits for the next search, since the others may have, too. It
// skips sooner if that wait would cost them more than this.
constexpr double kUnconfirmedSecondsMax = 6;
// After so many rounds without another replica, nobody waits for this one.
constexpr uint64_t kSilentRoundsMax = 4;
// The time of a shorter step is mostly noise, so it changes no stride and misses none.
constexpr double kLongStepSeconds = 0.02;
// The others can be two strides ahead before they wait. A step that would take longer is postponed
// until the stride has grown, but for at most kRoundsSatOutMax rounds.
constexpr double kStridesAheadMax = 2;
constexpr uint64_t kRoundsSatOutMax = 20;

// One round to publish the word, and one for each doubling of the replicas that have it.
uint64_t RoundsOfSearch(uint64_t replicas) {
  return std::bit_width(std::max<uint64_t>(replicas, 2));
}

}  // namespace

void StepPace::AddStep(double seconds) {
  offered_seconds_ = times_.Cautious();
  times_.Add(std::max(seconds, kShortestStepSeconds));
  Judge();
}

uint64_t StepPace::Offer(const Round& round) const {
  if (times_.Usual() == 0) return 0;
  const double level =
      std::nearbyint(kStepLevelsADoubling * std::log2(times_.Cautious() / kShortestStepSeconds));
  const double speed = std::clamp<double>(kStepLevels - 1 - level, 1, kStepLevels - 1);
  const uint64_t search = round.step - round.step % (RoundsOfSearch(round.replicas) * round.stride);
  return search * kStepLevels + static_cast<uint64_t>(speed);
}

void StepPace::EndRound(const Round& round, uint64_t word, bool has_arrived) {
  silent_rounds_ = has_arrived ? 0 : silent_rounds_ + 1;
  if (std::exchange(search_, word / kStepLevels) != word / kStepLevels) {
    search_rounds_ = 1;
    own_best_seconds_ = INFINITY;
  } else if (has_arrived) {
    ++search_rounds_;
  }
  if (offered_seconds_ > 0) own_best_seconds_ = std::min(own_best_seconds_, offered_seconds_);
  const auto level = static_cast<double>(kStepLevels - 1 - word % kStepLevels);
  const double best = kShortestStepSeconds * std::exp2(level / kStepLevelsADoubling);
  if (word == 0 || round.replicas < 2 || silent_rounds_ >= kSilentRoundsMax) {
    fastest_seconds_ = INFINITY;
  } else if (best < fastest_seconds_ || search_rounds_ >= RoundsOfSearch(round.replicas)) {
    fastest_seconds_ = best;
    compared_seconds_ = own_best_seconds_;
  }
  Judge();
}

void StepPace::Judge() {
  double own = times_.Usual();
  const double delay = static_cast<double>(times_.steady_steps()) *
                       (std::min(own, times_.RecentLeast()) - compared_seconds_);
  if (slowness_ > 1) {
    own = std::max(own, times_.RecentLeast());
  } else if (delay < kUnconfirmedSecondsMax) {
    own = std::min(own, compared_seconds_);
  }
  const double ratio = own / fastest_seconds_;
  const bool is_slow = ratio >= (times_.is_full() ? kSlownessMin : kEarlySlownessMin);
  slowness_ = is_slow ? std::min<double>(kSlownessMargin * ratio, IntervalChoice::kStrideMax) : 1;
  if (!is_slow) owed_steps_ = 0;
}

double StepPace::NeededStride() const {
  return slowness_ > 1 && times_.Usual() >= kLongStepSeconds ? slowness_ : 0;
}

uint64_t StepPace::CountStep(uint64_t room) {
  rounds_sat_out_ = 0;
  owed_steps_ += slowness_;
  const uint64_t steps = std::clamp<uint64_t>(static_cast<uint64_t>(owed_steps_), 1, room);
  owed_steps_ = std::min(owed_steps_ - static_cast<double>(steps), std::max(NeededStride(), 1.0));
  return steps;
}

bool StepPace::SitsOut(uint64_t stride) {
  const auto steps = static_cast<double>(stride);
  const bool is_put_off =
      slowness_ > kStridesAheadMax * steps && rounds_sat_out_ < kRoundsSatOutMax;
  if (NeededStride() == 0 || (owed_steps_ < steps && !is_put_off)) return false;
  owed_steps_ = std::max(owed_steps_ - steps, 0.0);
  ++rounds_sat_out_;
  return true;
}

}  // namespace weightmesh::client
