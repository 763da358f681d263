// Measures how much slower this replica is than the fastest one, and turns that ratio into skipped
// steps, so that nobody waits for it. All replicas share one step number, the *run's step*. They
// meet in a *round* every few steps, and that number of steps is the *stride*.
//
// Each round carries one 64-bit *word*, of which every replica keeps the largest value:
//
//   word = search · 1024 + (1023 - level)
//
// The *level* is a step time on a logarithmic scale. It is inverted, so that the fastest replica
// wins the maximum. The *search* is the first step of the current period of a few rounds. So newer
// words beat older ones, and a replica that has left or slowed down is soon forgotten.
//
// The ratio is the *slowness*. Each own step takes as long as that many steps of the run, which are
// *owed* until they have been counted.
//
// For each training step the caller calls CountStep and AddStep. For each round it calls Offer
// before it, EndRound after it, and then SitsOut.
//
// `times_` estimates this replica's step time. Usual() ignores outliers, Cautious() is slow to
// believe a speedup, and RecentLeast() is the shortest of the last few steps. `offered_seconds_` is
// the time in its last word, and `own_best_seconds_` the best of those in the current search.
// `fastest_seconds_` is the fastest replica's time. It is infinite while no other replica is heard,
// which makes the slowness 1.
#include "client/src/course/step_pace.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "client/src/course/interval_choice.h"

namespace weightmesh::client {
namespace {

// The time of a step travels as a level, from 0.25 ms to days.
constexpr uint64_t kStepLevels = 1024;
constexpr double kStepLevelsPerDoubling = 32;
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
// The time of a shorter step is mostly noise. So a replica with such steps neither asks for a
// longer stride nor skips a whole one.
constexpr double kLongStepSeconds = 0.02;
// The others can be two strides ahead before they wait. A step that would take longer is postponed
// until the stride has grown, but for at most kRoundsSatOutMax rounds.
constexpr double kStridesAheadMax = 2;
constexpr uint64_t kRoundsSatOutMax = 20;

// A search lasts until a word has reached all replicas: one round to publish it, and one for each
// doubling of the replicas that have it.
uint64_t RoundsPerSearch(uint64_t replicas) {
  return std::bit_width(std::max<uint64_t>(replicas, 2));
}

}  // namespace

// Records a step's duration. The word for this step has already been sent, with the estimate from
// before it, so that estimate is saved first.
void StepPace::AddStep(double seconds) {
  offered_seconds_ = times_.Cautious();
  times_.Add(std::max(seconds, kShortestStepSeconds));
  UpdateSlowness();
}

// The word that this replica sends with `round`, or 0 while its speed is unknown.
uint64_t StepPace::Offer(const Round& round) const {
  if (times_.Usual() == 0) return 0;
  const double level =
      std::nearbyint(kStepLevelsPerDoubling * std::log2(times_.Cautious() / kShortestStepSeconds));
  const double speed = std::clamp<double>(kStepLevels - 1 - level, 1, kStepLevels - 1);
  const uint64_t search =
      round.step - round.step % (RoundsPerSearch(round.replicas) * round.stride);
  return search * kStepLevels + static_cast<uint64_t>(speed);
}

// Takes the largest word after a round. A faster time counts at once. A slower one counts only when
// the search is complete, because the fastest replica's word may still be on its way.
void StepPace::EndRound(const Round& round, uint64_t word, bool has_arrived) {
  silent_rounds_ = has_arrived ? 0 : silent_rounds_ + 1;
  const uint64_t search = word / kStepLevels;
  if (search != search_) {
    search_ = search;
    search_rounds_ = 1;
    own_best_seconds_ = INFINITY;
  } else if (has_arrived) {
    ++search_rounds_;
  }
  if (offered_seconds_ > 0) own_best_seconds_ = std::min(own_best_seconds_, offered_seconds_);
  const auto level = static_cast<double>(kStepLevels - 1 - word % kStepLevels);
  const double best = kShortestStepSeconds * std::exp2(level / kStepLevelsPerDoubling);
  if (word == 0 || round.replicas < 2 || silent_rounds_ >= kSilentRoundsMax) {
    fastest_seconds_ = INFINITY;
  } else if (best < fastest_seconds_ || search_rounds_ >= RoundsPerSearch(round.replicas)) {
    fastest_seconds_ = best;
    compared_seconds_ = own_best_seconds_;
  }
  UpdateSlowness();
}

// Recomputes the slowness, which is this replica's step time over the fastest one's. The fastest
// time is from an earlier search, in which this replica took `compared_seconds_`. If it has slowed
// down since then, the others may have, too. So it does not begin to skip for that until the delay
// adds up.
void StepPace::UpdateSlowness() {
  double own = times_.Usual();
  // How much time this replica has lost since it became slower than it was in the last search.
  const double delay = static_cast<double>(times_.steady_steps()) *
                       (std::min(own, times_.RecentLeast()) - compared_seconds_);
  if (slowness_ > 1) {
    own = std::max(own, times_.RecentLeast());  // a slow replica follows a further slowdown at once
  } else if (delay < kUnconfirmedSecondsMax) {
    own = std::min(own, compared_seconds_);  // the others may have slowed down, too
  }
  const double ratio = own / fastest_seconds_;
  // is_full() says that there are many measurements. The slowness is limited to the longest stride.
  const bool is_slow = ratio >= (times_.is_full() ? kSlownessMin : kEarlySlownessMin);
  slowness_ = is_slow ? std::min<double>(kSlownessMargin * ratio, IntervalChoice::kStrideMax) : 1;
  if (!is_slow) owed_steps_ = 0;
}

// The least stride within which this replica can finish one step, or 0 if it needs none.
double StepPace::NeededStride() const {
  return slowness_ > 1 && times_.Usual() >= kLongStepSeconds ? slowness_ : 0;
}

// Counts one step of the trainer, and returns for how many steps of the run it stands, at most
// `room`. The remainder is carried over to the next step.
uint64_t StepPace::CountStep(uint64_t room) {
  rounds_sat_out_ = 0;
  owed_steps_ += slowness_;
  const uint64_t steps = std::clamp<uint64_t>(static_cast<uint64_t>(owed_steps_), 1, room);
  owed_steps_ = std::min(owed_steps_ - static_cast<double>(steps), std::max(NeededStride(), 1.0));
  return steps;
}

// Whether the replica skips the whole next stride without training. It does if its last step has
// already taken that time, or if its next step would keep the others waiting.
bool StepPace::SitsOut(uint64_t stride) {
  const auto steps = static_cast<double>(stride);
  const bool is_postponed =
      slowness_ > kStridesAheadMax * steps && rounds_sat_out_ < kRoundsSatOutMax;
  if (NeededStride() == 0 || (owed_steps_ < steps && !is_postponed)) return false;
  owed_steps_ = std::max(owed_steps_ - steps, 0.0);
  ++rounds_sat_out_;
  return true;
}

}  // namespace weightmesh::client
