// RunConfig and FoundingRecord: the settings that are equal for all replicas of a run; pure, any
// thread.
#pragma once

#include <cstdint>
#include <string>

#include "absl/status/status.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "proto/arena_layout.h"
#include "proto/attach.h"

namespace weightmesh {

using attach::Mode;
using attach::ScheduleKind;

constexpr absl::Duration kRoundDeadlineMin = absl::Milliseconds(10);
constexpr absl::Duration kRoundDeadlineMax = absl::Hours(1);
constexpr uint32_t kReplicasPerRunMax = 4096;
constexpr uint32_t kStalenessRoundsMax = 1024;
// The largest round that fits into a slot word (proto/control_page.h).
constexpr Round kRoundMax{(uint64_t{1} << 62) - 1};
// Half of kRoundMax, so that no run can reach the end.
constexpr Round kStartRoundMax{uint64_t{1} << 61};

// Meanings, units and ranges: proto/weightmesh/v1/run_config.proto.
struct RunConfig {
  uint64_t seed = 0;
  ScheduleKind schedule = ScheduleKind::kHashCycle;
  Mode mode = Mode::kLockstep;
  WireFormat wire = WireFormat::kFp32;
  double alpha = 0.5;
  absl::Duration round_deadline = absl::Seconds(5);
  uint32_t replicas_min = 1;
  uint32_t staleness_rounds_max = 0;  // async only: 1 to kStalenessRoundsMax
  uint32_t replicas_max = 0;          // the most founders; 0: any number
  uint32_t peers = 1;                 // 1 to kPeersMax
  bool counts_steps = false;
  std::string settings = {};
  bool is_transfer = false;
  uint32_t fragments = 0;  // 0: none
  attach::Engine engine = attach::Engine::kGossip;

  // The rounds in which every parameter has one turn.
  uint32_t cycle_rounds() const { return fragments == 0 ? 1 : fragments; }
  bool has_global_model() const { return engine == attach::Engine::kGlobal; }
};

// InvalidArgument names the first field out of range, its value and its range.
absl::Status ValidateRunConfig(const RunConfig& config);

// The oldest round whose snapshot answers a pull of `round`. That is `round` itself; in async it is
// staleness_rounds_max older, but at least the first round.
Round OldestRound(const RunConfig& config, Round round);

// The mixing weight of each of `peers` pulls of a segment. Each peer's value weighs
// alpha : (1 - alpha) against the replica's own, however many they are.
inline double AlphaOfEach(double alpha, uint32_t peers) {
  return alpha / (1 + (peers - 1) * alpha);
}

// FoundingRecord::weights_digest if all founders take the initial weights of the first of them.
// The daemons copy them (core/replica/first_copy.h).
constexpr Digest kWeightsCopied{0, 2};

// Everything that must be equal among the founders of a run.
struct FoundingRecord {
  RunConfig config;
  Digest schema_digest;
  Digest weights_digest;  // zero when the initial weights may differ; or one of the two above
  Round start_round{};    // the first round is the next one
  uint64_t parameters = 0;
  uint32_t segments = 0;
};

// XXH3-128 of all fields. Equal records have equal digests on every machine.
Digest FoundingDigest(const FoundingRecord& record);

// `record` with the initial weights and the first round of `run`, which a joiner takes over.
inline FoundingRecord AsJoinerOf(const FoundingRecord& run, FoundingRecord record) {
  record.weights_digest = run.weights_digest;
  record.start_round = run.start_round;
  return record;
}

// For people: the first field that differs, as "RunConfig.seed is 7 here and 9 in the run". Empty
// when the records are equal.
std::string DescribeDifference(const FoundingRecord& here, const FoundingRecord& in_the_run);

const char* ScheduleName(ScheduleKind schedule);  // "hash_cycle", …
const char* ModeName(Mode mode);                  // "lockstep", …
const char* WireName(WireFormat wire);            // "fp32", …

// Derived from round_deadline and the measured median round (daemon/RULES.md, "Times").
struct DerivedTimes {
  absl::Duration round_deadline;
  absl::Duration
      probe_timeout;  // clamp(round_deadline / 5, 100 ms, 1 s), and never beyond the deadline
  absl::Duration overlap_grace;  // min(round_deadline / 10, a tenth of the median round)
  absl::Duration publish_wait;   // lockstep: round_deadline; overlap, async: overlap_grace
  absl::Duration claim_time;     // nine tenths of round_deadline, so less than publish_wait
};

// `median_round` zero: not measured yet.
DerivedTimes DeriveTimes(const RunConfig& config, absl::Duration median_round);

// InvalidArgument names a derived time that is zero or longer than round_deadline.
absl::Status CheckDerivedTimes(const DerivedTimes& times);

}  // namespace weightmesh
