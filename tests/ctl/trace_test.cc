// Traces of several daemons become one picture with one clock.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <atomic>
#include <sstream>
#include <string>
#include <vector>

#include "daemon/ctl/traces/trace_collector.h"
#include "daemon/ctl/traces/trace_file.h"
#include "daemon/ctl/traces/trace_spans.h"
#include "tests/testing/perfetto_slices.h"

namespace weightmesh::ctl {
namespace {

using Event = v1::TraceEvent;
using ::testing::ElementsAre;
using testing::PerfettoSlice;

constexpr int64_t kMs = 1'000'000;

Event MakeEvent(Event::Kind kind, int64_t ms, uint64_t round, uint64_t id = 0) {
  Event event;
  event.set_kind(kind);
  event.set_time_ns(static_cast<uint64_t>(ms * kMs));
  event.set_attach(1);
  event.set_round(round);
  event.set_id(id);
  return event;
}

void AddRound(int64_t ms, uint64_t round, DaemonTrace* trace) {
  trace->events.push_back(MakeEvent(Event::KIND_PUBLISHED, ms, round));
  trace->events.push_back(MakeEvent(Event::KIND_COLLECTS, ms + 1, round));
  trace->events.push_back(MakeEvent(Event::KIND_DELIVERED, ms + 8, round));
  trace->events.push_back(MakeEvent(Event::KIND_MIXED, ms + 9, round));
}

DaemonTrace MakeDaemon(const std::string& letter) {
  DaemonTrace trace;
  trace.name = "host_" + letter;
  trace.node_id = "node_" + letter;
  trace.end_ns = 200 * kMs;
  v1::TracedReplica& replica = trace.replicas[1];
  replica.set_replica_id("replica_" + letter);
  replica.set_name("worker_" + letter);
  replica.set_run_id("letters");
  return trace;
}

TEST(TraceFile, DrawsRoundsPullsAndTransfers) {
  std::vector<DaemonTrace> daemons = {MakeDaemon("a"), MakeDaemon("b")};
  AddRound(110, 7, &daemons[0]);
  for (const uint64_t id : {40, 41}) {  // worker_a pulls two segments of worker_b
    Event pull = MakeEvent(Event::KIND_PULL_BEGAN, 111, 7, id);
    pull.set_other("replica_b");
    pull.set_segment(static_cast<uint32_t>(id - 40));
    daemons[0].events.push_back(pull);
  }
  daemons[0].events.push_back(MakeEvent(Event::KIND_PULL_ARRIVED, 114, 7, 40));
  Event gone = MakeEvent(Event::KIND_PULL_ANSWERED, 115, 7, 41);
  gone.set_result("GONE");
  daemons[0].events.push_back(gone);
  daemons[0].events.push_back(MakeEvent(Event::KIND_PULL_FAILED, 116, 7, 41));
  Event send = MakeEvent(Event::KIND_SEND_BEGAN, 112, 7, 3);
  send.set_other("node_a");
  send.set_pull(40);
  daemons[1].events.push_back(send);
  daemons[1].events.push_back(MakeEvent(Event::KIND_SEND_ENDED, 113, 7, 3));

  std::ostringstream file;
  const TraceCounts counts = WriteTrace(daemons, &file);
  EXPECT_EQ(counts.rounds, 1u);
  EXPECT_EQ(counts.pulls, 2u);
  EXPECT_EQ(counts.transfers, 1u);

  const std::vector<PerfettoSlice> slices = testing::ReadPerfettoSlices(file.str());
  std::vector<std::string> rows;
  for (const PerfettoSlice& slice : slices) {
    rows.push_back(slice.track + " | " + slice.name + " | " + std::to_string(slice.begin_ns / kMs) +
                   "-" + std::to_string(slice.end_ns / kMs));
  }
  const std::string a = "daemon host_a/worker_a of run letters";
  EXPECT_THAT(rows, ElementsAre(a + " | round 7 | 110-119", a + " | wait | 111-118",
                                a + " | mix, train | 118-119",
                                a + "/pulls | segment 0 from worker_b | 111-114",
                                a + "/pulls | segment 1 from worker_b: GONE | 111-116",
                                "daemon host_b/worker_b of run letters/transfers | segment 0 to "
                                "host_a | 112-113"));
  ASSERT_EQ(slices.size(), 6u);
  EXPECT_EQ(slices[3].arrow, slices[5].arrow) << "the pull and its transfer";
  EXPECT_NE(slices[4].arrow, slices[5].arrow);
  EXPECT_NE(slices[3].track_id, slices[4].track_id) << "they overlap";
}

TEST(TraceSpans, WhatIsUnderWayIsCutOff) {
  DaemonTrace trace = MakeDaemon("a");
  trace.events = {
      MakeEvent(Event::KIND_PULL_ARRIVED, 1, 0, 39),  // began before the trace
      MakeEvent(Event::KIND_DELIVERED, 2, 6),        MakeEvent(Event::KIND_MIXED, 3, 6),
      MakeEvent(Event::KIND_PUBLISHED, 4, 7),        MakeEvent(Event::KIND_PULL_BEGAN, 5, 7, 40),
      MakeEvent(Event::KIND_PULL_GIVEN_UP, 6, 7, 40)};
  Spans spans = JoinEvents(trace);
  ASSERT_EQ(spans.rounds.size(), 2u);
  EXPECT_THAT(spans.rounds[0].at_ns, ElementsAre(2 * kMs, 2 * kMs, 2 * kMs, 3 * kMs));
  EXPECT_THAT(spans.rounds[1].at_ns, ElementsAre(4 * kMs, 200 * kMs, 200 * kMs, 200 * kMs));
  ASSERT_EQ(spans.pulls.size(), 1u);
  EXPECT_EQ(spans.pulls[0].end_ns, 200 * kMs);
  EXPECT_EQ(spans.pulls[0].story, "given up, under way at the end of the trace");

  trace.events.push_back(MakeEvent(Event::KIND_LEFT, 9, 0));
  spans = JoinEvents(trace);
  EXPECT_EQ(spans.rounds[1].at_ns[RoundSpan::kMixed], 9 * kMs) << "the trainer is gone";
}

TEST(ClockOffset, TheQuickestCallCounts) {
  ClockOffset other;
  other.Add(1000, 500'000, 9000);
  other.Add(10'000, 510'100, 10'200);
  other.Add(20'000, 525'000, 29'000);
  EXPECT_EQ(other.ahead_ns(), 500'000);
  EXPECT_EQ(other.error_ns(), 100);
}

TEST(ClockOffset, HoldsWhereverTheDaemonReadsItsClock) {
  for (const int64_t ahead : {-7'000'000, 7'000'000}) {
    for (const int64_t read : {0, 300, 1000}) {  // after the call began, which lasts 1000 ns
      ClockOffset offset;
      offset.Add(50'000, 50'000 + read + ahead, 51'000);
      EXPECT_LE(std::abs(offset.ahead_ns() - ahead), offset.error_ns());
      EXPECT_EQ(offset.error_ns(), 500);
    }
  }
}

TEST(ClockOffset, ProcessesOfOneMachineHaveOneClock) {
  ClockOffset same;
  same.Add(1000, 1900, 2000);
  EXPECT_EQ(same.ahead_ns(), 0);
  EXPECT_EQ(same.error_ns(), 900) << "the clocks could also differ by 400, or 900";
}

// A daemon whose clock is an hour ahead. It stops answering after four answers.
TEST(CollectTrace, BringsAllTimesToOneClock) {
  constexpr int64_t kAhead = 3'600'000 * kMs;
  constexpr uint64_t kAnswers = 4;
  uint64_t asked = 0;
  DaemonTrace trace;
  const int64_t begin = NowNs();
  const std::atomic<bool> ends{false};
  const absl::Status collected = CollectTrace(
      [&](const v1::TraceRequest& request) -> absl::StatusOr<v1::TraceReply> {
        EXPECT_EQ(request.after(), asked);
        if (asked == kAnswers) return absl::UnavailableError("gone");
        v1::TraceReply reply;
        reply.set_now_ns(static_cast<uint64_t>(NowNs() + kAhead));
        reply.set_last_sequence(++asked);
        reply.add_events()->set_time_ns(reply.now_ns());
        return reply;
      },
      ends, &trace);
  EXPECT_EQ(collected.message(), "gone");
  ASSERT_EQ(trace.events.size(), kAnswers - 1) << "the first answer is older than the trace";
  for (const Event& event : trace.events) {
    EXPECT_GE(static_cast<int64_t>(event.time_ns()), begin - trace.clock_error_ns);
    EXPECT_LE(static_cast<int64_t>(event.time_ns()), NowNs() + trace.clock_error_ns);
  }
  EXPECT_EQ(trace.end_ns, static_cast<int64_t>(trace.events.back().time_ns()));
}

TEST(CollectTrace, ARestartedDaemonIsNoticed) {
  uint64_t sequence = 50;
  DaemonTrace trace;
  const std::atomic<bool> ends{false};
  const absl::Status collected = CollectTrace(
      [&](const v1::TraceRequest&) {
        v1::TraceReply reply;
        reply.set_now_ns(static_cast<uint64_t>(NowNs()));
        reply.set_last_sequence(std::exchange(sequence, 1));
        return reply;
      },
      ends, &trace);
  EXPECT_EQ(collected.message(), "it has restarted");
}

}  // namespace
}  // namespace weightmesh::ctl
