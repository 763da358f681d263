// PaceMeter: computes a local replica's recent speed, and where its time goes, for the progress
// report. Its trainer reports cumulative counters about once a second. The meter keeps about ten
// seconds of them, and turns their differences into rates and fractions of time.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/collective/link/script_state.h"
#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/core/run/run.h"
#include "proto/effort.h"

namespace weightmesh {

class PaceMeter {
 public:
  // Under `weightmesh run --ddp`, the daemon also knows when the script waits for other machines.
  // Pass that state before Add and Read.
  void Follow(const collective::ScriptState& script) { script_ = script; }
  // Adds a sample: the trainer's counters in `effort`, and the daemon's byte counts.
  void Add(absl::Time now, const steering::Effort& effort, const ReplicaStatistics& statistics);
  // The recent Pace, without the fields about links. `view` lists the run's current replicas.
  Pace Read(absl::Time now, const RoundView& view) const;
  // Whether the trainer is in an exact average of all replicas, or waits for other machines.
  bool is_waiting() const { return is_averaging_ || script_.is_waiting; }

 private:
  struct Sample {
    absl::Time at;
    steering::Effort effort;
    uint64_t bytes_sent = 0;
    uint64_t bytes_received = 0;
    absl::Duration script_waited = {};  // in total, under --ddp
    std::vector<uint64_t> from = {};    // the bytes received from each of the run's members
  };

  Pace ReadSteps(absl::Time now, const RoundView& view) const;
  // Fills in from which replicas the received bytes came.
  void ReadSources(const RoundView& view, Pace* pace) const;

  std::deque<Sample> samples_;
  std::optional<float> loss_;
  collective::ScriptState script_;
  bool is_averaging_ = false;
  absl::Time average_changed_at_ = absl::InfinitePast();  // when one last began or ended
};

}  // namespace weightmesh
