// DaemonTrace: what one daemon did, by this program's clock. Used from one thread.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "proto/weightmesh/v1/trace.pb.h"

namespace weightmesh::ctl {

struct DaemonTrace {
  std::string name;  // of the daemon, for people
  std::string node_id;
  std::vector<v1::TraceEvent> events;              // time_ns: this program's monotonic clock
  int64_t end_ns = 0;                              // of the recording, by the same clock
  std::map<uint64_t, v1::TracedReplica> replicas;  // by attach
  uint64_t events_lost = 0;
  // How far the times may be wrong.
  int64_t clock_error_ns = 0;
};

// How far a daemon's clock is ahead of this program's, as NTP estimates it. The daemon reads its
// clock while a call lasts. If that was in the middle of the call, the difference is exact. It is
// wrong by half of the call's length at most, so the quickest call counts.
class ClockOffset {
 public:
  // All by this program's clock, but `daemon_ns` by the daemon's.
  void Add(int64_t asked_ns, int64_t daemon_ns, int64_t answered_ns);
  // 0 if that is possible: all processes of a machine have the same clock, and different machines
  // have not started in the same millisecond.
  int64_t ahead_ns() const { return MayBeZero() ? 0 : middle_ns_; }
  // ahead_ns() is wrong by at most so much.
  int64_t error_ns() const;

 private:
  bool MayBeZero() const { return middle_ns_ >= -half_ns_ && middle_ns_ <= half_ns_; }

  int64_t middle_ns_ = 0;
  int64_t half_ns_ = std::numeric_limits<int64_t>::max();
};

// This program's monotonic clock.
int64_t NowNs();

// Asks one daemon for its new events again and again until `ends`. An error tells why the recording
// has ended earlier; `trace` then holds the events until then.
using AskForTrace = std::function<absl::StatusOr<v1::TraceReply>(const v1::TraceRequest& request)>;
absl::Status CollectTrace(const AskForTrace& ask, const std::atomic<bool>& ends,
                          DaemonTrace* trace);

}  // namespace weightmesh::ctl
