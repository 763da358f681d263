// PaceMeter: computes a local replica's recent speed, and where its time goes, from the cumulative
// counters that its trainer reports. Pure.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/collective/script_state.h"
#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/core/run/run.h"
#include "proto/effort.h"

namespace weightmesh {

class PaceMeter {
 public:
  // Takes the present state of a script under --ddp. Call it before Add and Read.
  void Follow(const collective::ScriptState& script) { script_ = script; }
  void Add(absl::Time now, const steering::Effort& effort, const ReplicaStatistics& statistics);
  // Without the fields about links.
  Pace Read(absl::Time now, const RoundView& view) const;
  // Whether the trainer is in a global average, or its script waits for other machines.
  bool is_waiting() const { return is_averaging_ || script_.is_waiting; }

 private:
  struct Sample {
    absl::Time at;
    steering::Effort effort;
    uint64_t bytes_sent = 0;
    uint64_t bytes_received = 0;
    absl::Duration script_waited = {};
    std::vector<uint64_t> from = {};  // by number in the run's list of members
  };

  Pace ReadSteps(absl::Time now, const RoundView& view) const;
  void ReadSources(const RoundView& view, Pace* pace) const;

  std::deque<Sample> samples_;
  std::optional<float> loss_;
  collective::ScriptState script_;
  bool is_averaging_ = false;
  absl::Time average_changed_at_ = absl::InfinitePast();  // when one last began or ended
};

}  // namespace weightmesh
