// Turns a trainer's cumulative counters into its recent Pace (pace_meter.h): steps per second, and
// the shares of time spent waiting and encoding. Each rate is the difference between the oldest and
// the newest sample in a sliding window.
#include "daemon/core/progress/pace_meter.h"

#include <algorithm>
#include <cmath>

namespace weightmesh {
namespace {

// The window has at least this time and these steps, unless that takes too many samples.
constexpr absl::Duration kPaceWindow = absl::Seconds(10);
constexpr uint64_t kPaceStepsMin = 4;
// Bounds the window's memory if a trainer reports often.
constexpr size_t kPaceSamplesMax = 64;
// A trainer is idle after the longer of these.
constexpr double kIdleSecondsMin = 10;
constexpr double kIdleStepsMin = 3;

}  // namespace

void PaceMeter::Add(absl::Time now, const steering::Effort& effort,
                    const ReplicaStatistics& statistics) {
  if (effort.losses != 0) loss_ = static_cast<float>(effort.loss);
  if (is_averaging_ != (effort.is_in_consensus != 0)) average_changed_at_ = now;
  is_averaging_ = effort.is_in_consensus != 0;
  if (effort.steps == 0 && effort.has_failed == 0) return;
  if (!samples_.empty() && effort.steps <= samples_.back().effort.steps) {
    samples_.back().effort.has_failed = effort.has_failed;
    return;
  }
  samples_.push_back(
      {now, effort, statistics.bytes_sent, statistics.bytes_received, script_.waited});
  for (const SourceStatistics& source : statistics.sources)
    samples_.back().from.push_back(source.bytes);
  const auto is_needless = [&] {
    return samples_[1].at + kPaceWindow <= now &&
           samples_[1].effort.steps + kPaceStepsMin <= effort.steps;
  };
  while (samples_.size() > kPaceSamplesMax || (samples_.size() > 2 && is_needless()))
    samples_.pop_front();
}

Pace PaceMeter::Read(absl::Time now, const RoundView& view) const {
  Pace pace = samples_.empty() ? Pace{} : ReadSteps(now, view);
  pace.ranks = script_.ranks;
  if (!is_averaging_ && pace.ranks.count == 0) return pace;
  pace.activity = is_averaging_        ? TrainerActivity::kAveraging
                  : script_.is_waiting ? TrainerActivity::kWaiting
                                       : TrainerActivity::kWorking;
  const absl::Time since =
      is_averaging_ ? average_changed_at_ : std::max(average_changed_at_, script_.since);
  pace.activity_seconds = static_cast<uint32_t>(absl::ToInt64Seconds(now - since));
  return pace;
}

Pace PaceMeter::ReadSteps(absl::Time now, const RoundView& view) const {
  using steering::Effort;
  const Sample& first = samples_.front();
  const Sample& last = samples_.back();
  Pace pace = {.steps = last.effort.steps,
               .run_step = last.effort.run_step,
               .has_failed = last.effort.has_failed != 0,
               .local_steps = UpTo(kPaceNumberMax, last.effort.local_steps),
               .encoding_steps = UpTo(kPaceNumberMax, last.effort.encoding_steps),
               .cap_steps = UpTo(kPaceNumberMax, last.effort.cap_steps),
               .loss = loss_};
  const double seconds = last.effort.seconds - first.effort.seconds;
  if (!(seconds > 0)) return pace;
  const auto rate = [seconds](uint64_t count) {
    return UpTo(kPaceNumberMax, static_cast<double>(count) / seconds);
  };
  const auto share = [&](double Effort::*part) {
    return UpTo(1, (last.effort.*part - first.effort.*part) / seconds);
  };
  const float speed = rate(last.effort.steps - first.effort.steps);
  const double idle = absl::ToDoubleSeconds(now - last.at);
  if (idle > kIdleSecondsMin && idle * speed > kIdleStepsMin) {
    pace.idle_seconds = static_cast<uint32_t>(idle);
    return pace;
  }
  pace.steps_per_second = speed;
  pace.wait_share = share(&Effort::wait_seconds);
  pace.encoding_share = share(&Effort::encoding_seconds);
  pace.collective_share = share(&Effort::collective_seconds);
  // The rank that reports also waits for a slow rank of its own machine. That time belongs to the
  // machine's step. The --ddp member sees only the waits for other machines.
  if (script_.ranks.count > 1 && last.effort.reports_consensus != 0) {
    const double waited = absl::ToDoubleSeconds(last.script_waited - first.script_waited);
    pace.collective_share =
        UpTo(pace.collective_share, waited / seconds + share(&Effort::consensus_seconds));
  }
  pace.owner_share = share(&Effort::owner_seconds);
  pace.send_rate = rate(last.bytes_sent - first.bytes_sent);
  pace.receive_rate = rate(last.bytes_received - first.bytes_received);
  ReadSources(view, &pace);
  return pace;
}

void PaceMeter::ReadSources(const RoundView& view, Pace* pace) const {
  if (view.size() == 0 || view.size() > kPaceSourcesMax) return;
  std::vector<double> bytes(view.size());
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const auto of = [number = view.NumberOf(rank)](const Sample& sample) {
      return number < sample.from.size() ? sample.from[number] : 0;
    };
    bytes[rank] = static_cast<double>(of(samples_.back()) - of(samples_.front()));
  }
  const double most = std::ranges::max(bytes);
  if (most == 0) return;
  pace->view = static_cast<uint32_t>(view.view().digest());
  for (const double each : bytes)
    pace->sources += static_cast<char>(std::lround(UINT8_MAX * each / most));
}

}  // namespace weightmesh
