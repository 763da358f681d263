// Helpers for simulator tests of gossip over links with a given rate and round-trip time, with the
// product's default settings. The simulator runs the daemons' real decision logic on one thread, in
// virtual time. Each node has one simulated trainer.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <string>
#include <variant>
#include <vector>

#include "proto/automatic_segments.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {

struct Setting {
  uint32_t replicas = 4;
  double model_bytes = 100e6;
  double mbit = 100;
  absl::Duration round_trip = absl::Milliseconds(1);
  Mode mode = Mode::kLockstep;

  // The time that the link needs to carry the whole model once.
  absl::Duration model_time() const { return absl::Seconds(model_bytes * 8e-6 / mbit); }
};

// The run waits for all replicas, and trains without end in steps of 100 ms. A wait for weights
// lasts as long as data keeps arriving.
//
// Each node has a link to a central switch, whose router queues up to 30 ms of data. A round trip
// crosses two links twice, so each link gets a quarter of it as its delay.
inline SimOptions OptionsOf(const Setting& setting) {
  SimOptions options;
  options.nodes = setting.replicas;
  options.run.replicas_min = 0;
  options.run.mode = setting.mode;
  options.run.staleness_rounds_max = setting.mode == Mode::kAsync ? 8 : 0;
  const auto bytes = static_cast<uint64_t>(setting.model_bytes);
  options.segments = static_cast<uint32_t>(AutomaticSegments(WireFormat::kFp32, bytes / 4));
  options.segment_bytes = bytes / options.segments;
  options.links.assign(setting.replicas,
                       {setting.mbit * 1e6 / 8, setting.round_trip / 4, absl::Milliseconds(30)});
  options.follows_progress = options.lets_pulls_run = true;
  options.rounds = UINT64_MAX;
  options.step = absl::Milliseconds(100);
  return options;
}

// Runs until `holds` has been true of each of the first `trainers`, by default of all. Returns
// false if `limit` passes first.
inline bool RunUntilAll(Simulator* sim, absl::Duration limit,
                        const std::function<bool(const SimTrainer&)>& holds,
                        uint32_t trainers = UINT32_MAX) {
  uint32_t next = 0;
  trainers = std::min(trainers, sim->trainers());
  return sim->RunUntil(
      [&] {
        while (next < trainers && holds(sim->trainer(next))) ++next;
        return next == trainers;
      },
      limit);
}

inline bool Trains(const SimTrainer& trainer) { return trainer.state() == TrainerState::kTraining; }

// Collects the warnings of all daemons.
class Warnings : public Observer {
 public:
  void OnStep(absl::Time /*now*/, uint32_t /*node*/, const Event& /*event*/,
              absl::Span<const Action> actions) override {
    for (const Action& action : actions) {
      const Log* log = std::get_if<Log>(&action);
      if (log != nullptr && log->level == LogLevel::kWarning) lines_.push_back(log->text);
    }
  }

  const std::vector<std::string>& lines() const { return lines_; }

 private:
  std::vector<std::string> lines_;
};

}  // namespace weightmesh::sim
