// One thread for each daemon, so that a silent one does not delay the others.
#include "daemon/ctl/trace.h"

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/ctl/render/units.h"
#include "daemon/ctl/traces/trace_collector.h"
#include "daemon/ctl/traces/trace_file.h"

namespace weightmesh::ctl {
namespace {

using Tls = std::shared_ptr<const TlsMaterial>;

void Say(const std::string& text) { std::fprintf(stderr, "weightmeshctl: %s\n", text.c_str()); }

std::string Number(size_t count, const char* what) {
  return absl::StrCat(count, " ", what, count == 1 ? "" : "s");
}

std::string FormatNs(int64_t ns) { return FormatMicroseconds(static_cast<double>(ns) / 1e3); }

// The trace of one daemon, and why it is not whole.
struct Recording {
  DaemonTrace trace;
  absl::Status status;
};

absl::Status Record(const std::string& address, absl::Duration timeout, const Tls& tls,
                    const std::atomic<bool>& ends, DaemonTrace* trace) {
  absl::StatusOr<MeshClient> client = MeshClient::Create(address, timeout, tls);
  if (!client.ok()) return client.status();
  return CollectTrace([&](const v1::TraceRequest& request) { return client->Trace(request); }, ends,
                      trace);
}

// Records all daemons of `topology` at the same time. The one that was asked for the topology is
// asked at the same address again, since this machine may not reach the one that others use.
std::vector<Recording> RecordAll(const CommandLine& line, const Tls& tls,
                                 const v1::Topology& topology, Interrupt* interrupt) {
  std::vector<Recording> recordings(static_cast<size_t>(topology.nodes_size()));
  std::vector<std::thread> threads;
  std::atomic<size_t> running{0};
  std::atomic<bool> ends{false};
  for (size_t k = 0; k < recordings.size(); ++k) {
    const v1::Node& node = topology.nodes(static_cast<int>(k));
    Recording* const recording = &recordings[k];
    recording->trace.name = node.info().control_address();
    recording->trace.node_id = node.info().node_id();
    if (!node.reachable()) {
      recording->status = absl::UnavailableError(node.unreachable_reason());
      continue;
    }
    const std::string address =
        node.info().node_id() == topology.self() ? line.daemon : node.info().control_address();
    ++running;
    threads.emplace_back([=, &line, &tls, &ends, &running] {
      recording->status = Record(address, line.timeout, tls, ends, &recording->trace);
      --running;
    });
  }
  const int64_t end_ns = NowNs() + absl::ToInt64Nanoseconds(line.trace_length);
  while (running > 0 && NowNs() < end_ns && !interrupt->Wait(absl::Milliseconds(10))) continue;
  ends = true;
  for (std::thread& thread : threads) thread.join();
  return recordings;
}

// The traces with events. Tells what is missing, and returns an error if that is everything.
absl::StatusOr<std::vector<DaemonTrace>> TakeTraces(std::vector<Recording> recordings) {
  std::vector<DaemonTrace> traces;
  absl::Status failure;
  for (Recording& recording : recordings) {
    DaemonTrace& trace = recording.trace;
    const bool has_begun = trace.end_ns != 0;
    if (!recording.status.ok()) {
      failure = recording.status;
      Say(absl::StrCat("the trace ", has_begun ? "has only the beginning of" : "lacks", " daemon ",
                       trace.name, ": ", recording.status.message()));
    }
    if (!has_begun) continue;
    if (trace.events_lost > 0) {
      Say(absl::StrCat("the trace lacks at least ", Number(trace.events_lost, "event"),
                       " of daemon ", trace.name,
                       ", because they came faster than they could be fetched"));
    }
    traces.push_back(std::move(trace));
  }
  if (traces.empty()) return failure;
  return traces;
}

absl::Status CannotWrite(const std::string& path) {
  return absl::UnavailableError(absl::StrCat("cannot write ", path, ": ", std::strerror(errno),
                                             "; choose another --output-file"));
}

}  // namespace

absl::Status Trace(const CommandLine& line, const Tls& tls, MeshClient* client,
                   Interrupt* interrupt) {
  const absl::StatusOr<v1::Topology> topology = client->GetTopology({});
  if (!topology.ok()) return topology.status();
  // Tried first, so that no recording is made for nothing. An older trace stays until the end.
  if (!std::ofstream(line.output_file, std::ios::app)) return CannotWrite(line.output_file);
  Say(absl::StrCat("recording for ", absl::FormatDuration(line.trace_length),
                   "; Ctrl-C ends it earlier"));
  const absl::StatusOr<std::vector<DaemonTrace>> traces =
      TakeTraces(RecordAll(line, tls, *topology, interrupt));
  if (!traces.ok()) return traces.status();
  std::ofstream file(line.output_file, std::ios::binary);
  const TraceCounts counts = WriteTrace(*traces, &file);
  file.close();
  if (!file) return CannotWrite(line.output_file);

  int64_t error_ns = 0;
  for (const DaemonTrace& trace : *traces) error_ns = std::max(error_ns, trace.clock_error_ns);
  std::printf(
      "%s: %s, %s, %s, %s\n"
      "The clocks of the daemons are compared: each one's times are right within %s.\n"
      "Open the file at https://ui.perfetto.dev; it does not leave your machine.\n",
      line.output_file.c_str(), Number(traces->size(), "daemon").c_str(),
      Number(counts.rounds, "round").c_str(), Number(counts.pulls, "pull").c_str(),
      Number(counts.transfers, "transfer").c_str(), FormatNs(error_ns).c_str());
  return absl::OkStatus();
}

}  // namespace weightmesh::ctl
