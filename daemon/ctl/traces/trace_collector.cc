// Polls one daemon, and brings its times to this program's clock.
#include "daemon/ctl/traces/trace_collector.h"

#include <time.h>

#include <cstdlib>
#include <utility>

#include "absl/time/clock.h"
#include "absl/time/time.h"

namespace weightmesh::ctl {
namespace {

// The daemon keeps 65,536 events, so it may have 650,000 a second.
constexpr absl::Duration kInterval = absl::Milliseconds(100);
// Of one daemon: 1 GiB or less.
constexpr size_t kEventsMax = 5'000'000;

}  // namespace

void ClockOffset::Add(int64_t asked_ns, int64_t daemon_ns, int64_t answered_ns) {
  const int64_t half_ns = (answered_ns - asked_ns + 1) / 2;
  if (half_ns >= half_ns_) return;
  half_ns_ = half_ns;
  middle_ns_ = daemon_ns - asked_ns - half_ns;
}

int64_t ClockOffset::error_ns() const {
  return MayBeZero() ? half_ns_ + std::abs(middle_ns_) : half_ns_;
}

int64_t NowNs() {
  timespec now{};
  ::clock_gettime(CLOCK_MONOTONIC, &now);
  return absl::ToInt64Nanoseconds(absl::DurationFromTimespec(now));
}

absl::Status CollectTrace(const AskForTrace& ask, const std::atomic<bool>& ends,
                          DaemonTrace* trace) {
  ClockOffset clock;
  v1::TraceRequest request;
  absl::Status status;
  bool first = true;
  for (bool last = false; !last; first = false) {
    if (!first) absl::SleepFor(kInterval);
    last = !first && ends;
    const int64_t asked_ns = NowNs();
    absl::StatusOr<v1::TraceReply> reply = ask(request);
    const int64_t answered_ns = NowNs();
    if (reply.ok() && reply->last_sequence() < request.after()) {
      reply = absl::UnavailableError("it has restarted");
    }
    if (!reply.ok()) {
      status = reply.status();
      break;
    }
    clock.Add(asked_ns, static_cast<int64_t>(reply->now_ns()), answered_ns);
    request.set_after(reply->last_sequence());
    trace->end_ns = static_cast<int64_t>(reply->now_ns());
    for (v1::TracedReplica& replica : *reply->mutable_replicas()) {
      trace->replicas[replica.attach()] = std::move(replica);
    }
    if (first) continue;  // its events were recorded for somebody else, before this trace
    trace->events_lost += reply->events_lost();
    for (v1::TraceEvent& event : *reply->mutable_events()) {
      if (trace->events.size() == kEventsMax) {
        ++trace->events_lost;
      } else {
        trace->events.push_back(std::move(event));
      }
    }
  }
  trace->end_ns -= clock.ahead_ns();
  for (v1::TraceEvent& event : trace->events) {
    event.set_time_ns(event.time_ns() - static_cast<uint64_t>(clock.ahead_ns()));
  }
  trace->clock_error_ns = first ? 0 : clock.error_ns();
  return status;
}

}  // namespace weightmesh::ctl
