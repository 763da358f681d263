// Computes a local replica's recent speed, and where its time goes, for the progress report. Its
// trainer reports cumulative counters (an Effort) about once a second. Each rate, and each *share*
// (fraction) of the time, is the difference between the oldest and the newest sample in a sliding
// window.
//
// Add takes each report, and Read may follow at any time. samples_ is the window, oldest first.
// Under `weightmesh run --ddp` the owner also keeps script_ up to date: the script's process ranks
// on this machine, whether it waits for other machines and since when, and its total wait. Without
// --ddp it has no ranks. An *average* or *consensus* is an exact mean of all replicas. UpTo(max, x)
// clamps x to [0, max] and turns NaN into 0, because a trainer may report anything.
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
// A trainer counts as idle if it has made no step for this many seconds, and for the usual time of
// this many steps.
constexpr double kIdleSecondsMin = 10;
constexpr double kIdleStepsMin = 3;

}  // namespace

void PaceMeter::Add(absl::Time now, const steering::Effort& effort,
                    const ReplicaStatistics& statistics) {
  if (effort.losses != 0) loss_ = static_cast<float>(effort.loss);  // `losses` counts the new ones
  if (is_averaging_ != (effort.is_in_consensus != 0)) average_changed_at_ = now;
  is_averaging_ = effort.is_in_consensus != 0;
  if (effort.steps == 0 && effort.has_failed == 0) return;  // before its first step
  // A report without a new step adds no sample, so that the last one shows when it last stepped.
  if (!samples_.empty() && effort.steps <= samples_.back().effort.steps) {
    samples_.back().effort.has_failed = effort.has_failed;
    return;
  }
  samples_.push_back(
      {now, effort, statistics.bytes_sent, statistics.bytes_received, script_.waited});
  // `from` has the bytes received from each replica, by its number in the run's list of members.
  for (const SourceStatistics& source : statistics.sources)
    samples_.back().from.push_back(source.bytes);
  // The oldest sample can go if the window is still long enough without it.
  const auto is_oldest_needless = [&] {
    return samples_[1].at + kPaceWindow <= now &&
           samples_[1].effort.steps + kPaceStepsMin <= effort.steps;
  };
  while (samples_.size() > kPaceSamplesMax || (samples_.size() > 2 && is_oldest_needless()))
    samples_.pop_front();
}

// The recent Pace, without the fields about links. `view` lists the run's current replicas.
Pace PaceMeter::Read(absl::Time now, const RoundView& view) const {
  Pace pace = samples_.empty() ? Pace{} : ReadSteps(now, view);
  pace.ranks = script_.ranks;
  // Without --ddp the daemon cannot tell what a trainer does between its averages.
  if (!is_averaging_ && pace.ranks.count == 0) return pace;
  if (is_averaging_) {
    pace.activity = TrainerActivity::kAveraging;
  } else {
    pace.activity = script_.is_waiting ? TrainerActivity::kWaiting : TrainerActivity::kWorking;
  }
  // The present activity began when an average or one of the script's waits last began or ended.
  const absl::Time since =
      is_averaging_ ? average_changed_at_ : std::max(average_changed_at_, script_.since);
  pace.activity_seconds = static_cast<uint32_t>(absl::ToInt64Seconds(now - since));
  return pace;
}

// The speed and the shares over the window. An idle trainer gets none, because they would be stale.
Pace PaceMeter::ReadSteps(absl::Time now, const RoundView& view) const {
  using steering::Effort;
  const Sample& first = samples_.front();
  const Sample& last = samples_.back();
  Pace pace = {.steps = last.effort.steps,
               .run_step = last.effort.run_step,
               .has_failed = last.effort.has_failed != 0,
               // The steps between two syncs, and the least that encoding and the bandwidth limit
               // allow.
               .local_steps = UpTo(kPaceNumberMax, last.effort.local_steps),
               .encoding_steps = UpTo(kPaceNumberMax, last.effort.encoding_steps),
               .cap_steps = UpTo(kPaceNumberMax, last.effort.cap_steps),
               .loss = loss_};
  const double seconds = last.effort.seconds - first.effort.seconds;
  if (!(seconds > 0)) return pace;  // also if it is NaN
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
  // With several ranks on a machine, the trainer's time in collectives includes its waits for a
  // slow rank of the same machine. That belongs to the machine's own step. So the share is capped
  // at what the daemon has seen: the waits for other machines, and the exact averages.
  if (script_.ranks.count > 1) {
    const double waited = absl::ToDoubleSeconds(last.script_waited - first.script_waited);
    pace.collective_share =
        UpTo(pace.collective_share, waited / seconds + share(&Effort::consensus_seconds));
  }
  pace.owner_share = share(&Effort::owner_seconds);  // computing outer steps of a global model
  pace.send_rate = rate(last.bytes_sent - first.bytes_sent);
  pace.receive_rate = rate(last.bytes_received - first.bytes_received);
  ReadSources(view, &pace);
  return pace;
}

// Encodes from which replicas of `view` the bytes came: one byte each, with 255 for the largest.
void PaceMeter::ReadSources(const RoundView& view, Pace* pace) const {
  if (view.size() == 0 || view.size() > kPaceSourcesMax) return;  // a large run sends no such list
  std::vector<double> bytes(view.size());
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const auto bytes_from_source = [number = view.NumberOf(rank)](const Sample& sample) {
      return number < sample.from.size() ? sample.from[number] : 0;
    };
    bytes[rank] = static_cast<double>(bytes_from_source(samples_.back()) -
                                      bytes_from_source(samples_.front()));
  }
  const double most = std::ranges::max(bytes);
  if (most == 0) return;
  // A reader can decode the bytes only if it has the same list of replicas, so its hash goes along.
  pace->view = static_cast<uint32_t>(view.view().digest());
  for (const double each : bytes)
    pace->sources += static_cast<char>(std::lround(UINT8_MAX * each / most));
}

}  // namespace weightmesh
