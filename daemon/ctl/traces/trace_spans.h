// Joins the events of a trace to what has a beginning and an end: rounds, pulls and transfers.
// Pure.
//
// All times are nanoseconds of the trace's clock.
#pragma once

#include <array>
#include <cstdint>
#include <string>
#include <vector>

#include "daemon/ctl/traces/trace_collector.h"

namespace weightmesh::ctl {

// A round of a replica. What the trace has not seen is cut off: the round begins with its first
// event, and ends with the trace. In lockstep kMixed comes after the training, because the trainer
// tells it together with the next publish.
struct RoundSpan {
  enum Step { kPublished, kCollects, kDelivered, kMixed, kSteps };

  uint64_t attach = 0;
  uint64_t round = 0;
  std::array<int64_t, kSteps> at_ns{};  // in order
};

// A pull, on its reader's side, or a transfer, on its source's.
struct TransferSpan {
  v1::TraceEvent began;
  int64_t end_ns = 0;
  bool failed = false;
  std::string story;  // what has happened meanwhile, for people; often empty
};

struct Spans {
  std::vector<RoundSpan> rounds;  // by attach and round
  std::vector<v1::TraceEvent> skipped_rounds;
  // By their beginning. Without those that began before the trace.
  std::vector<TransferSpan> pulls;
  std::vector<TransferSpan> sends;
};

Spans JoinEvents(const DaemonTrace& trace);

}  // namespace weightmesh::ctl
