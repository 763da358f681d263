// The benchmarks of process_bench: real daemons on loopback, with trainers in the benchmark's
// process.
//
// Each starts its own daemons and adds its rows to the report. It returns an error when it could
// not run, and throws Error when a trainer is refused. They run on the main thread, one after the
// other.
#pragma once

#include "absl/status/status.h"
#include "tests/bench/report.h"

namespace weightmesh::bench {

// kSmoke: a short run that shows only that the benchmark works. Its figures mean nothing.
enum class Length { kFull, kSmoke };

// round_latency.cc: a lockstep round of small segments, compared with a gRPC call.
absl::Status MeasureRoundLatency(Length length, Report* report);

// step_overhead.cc: a step in overlap, compared with a publish pass and a mix pass alone.
absl::Status MeasureStepOverhead(Length length, Report* report);

// idle_daemon.cc: processor time and memory of a daemon without trainers.
absl::Status MeasureIdleDaemon(Length length, Report* report);

// replica_memory.cc: the memory of a replica beyond the trainer's own weights.
absl::Status MeasureReplicaMemory(Length length, Report* report);

}  // namespace weightmesh::bench
