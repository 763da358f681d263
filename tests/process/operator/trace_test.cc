// weightmeshctl trace of a real run.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <map>
#include <set>
#include <string>
#include <vector>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/perfetto_slices.h"

namespace weightmesh::trace_test {
namespace {

using testing::PerfettoSlice;

constexpr int kReplicas = 4;
constexpr uint64_t kSegments = 4;

// The replica's track: "daemon HOST:PORT/NAME of run traced".
std::string ReplicaOf(const PerfettoSlice& slice) {
  return slice.track.substr(0, slice.track.rfind('/'));
}

// Ctrl-C ends the trace when enough has happened.
TEST(Trace, ShowsAllDaemonsOnOneAxis) {
  DaemonMesh mesh(2);
  GossipOptions options;
  options.run_id = "traced";
  options.replicas = kReplicas;
  options.steps = 0;
  options.segments = kSegments;
  options.parameters = 50'000;
  options.step_ms.assign(kReplicas, 10);
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(2));
  const std::string path = mesh.Folder() + "/trace";
  const std::string log = mesh.Folder() + "/ctl.log";
  Child ctl({kWeightmeshctl, "--daemon", mesh.address(1), "trace", "--seconds", "60",
             "--output-file", path},
            log);
  ASSERT_TRUE(Await([&] { return absl::StrContains(ReadFile(log), "Ctrl-C"); }));
  ASSERT_TRUE(run.AwaitRounds(20));
  ctl.Signal(SIGINT);
  ASSERT_EQ(ctl.Wait(), 0) << ReadFile(log);

  using RoundKey = std::pair<std::string, uint64_t>;  // a replica's track, and a round
  std::map<RoundKey, PerfettoSlice> rounds;
  std::map<uint64_t, PerfettoSlice> pulls;  // by arrow
  std::map<uint64_t, PerfettoSlice> transfers;
  std::set<std::string> replicas;
  for (const PerfettoSlice& slice : testing::ReadPerfettoSlices(ReadFile(path))) {
    if (absl::EndsWith(slice.track, "/pulls")) {
      pulls[slice.arrow] = slice;
    } else if (absl::EndsWith(slice.track, "/transfers")) {
      transfers[slice.arrow] = slice;
    } else if (absl::StartsWith(slice.name, "round ")) {
      rounds[{slice.track, std::stoull(slice.name.substr(6))}] = slice;
      replicas.insert(slice.track);
    }
  }
  EXPECT_EQ(replicas.size(), static_cast<size_t>(kReplicas));
  for (int k = 0; k < kReplicas; ++k) {
    const std::string track =
        absl::StrCat("daemon ", mesh.address(k % 2), "/", ReplicaName(k), " of run traced");
    EXPECT_EQ(replicas.count(track), 1u) << track;
  }
  EXPECT_GT(rounds.size(), 10u * kReplicas);
  size_t whole = 0;
  for (const auto& [arrow, pull] : pulls) {
    const auto round = rounds.find({ReplicaOf(pull), pull.round});
    const auto transfer = transfers.find(arrow);
    // At the ends of the trace something is missing.
    if (round == rounds.end() || transfer == transfers.end()) continue;
    if (absl::StrContains(pull.story, "end of the trace")) continue;
    ++whole;
    EXPECT_GE(pull.begin_ns, round->second.begin_ns) << pull.name;
    EXPECT_LE(pull.end_ns, round->second.end_ns) << pull.name;
    // Both daemons have this machine's clock.
    EXPECT_GE(transfer->second.begin_ns, pull.begin_ns) << pull.name;
    EXPECT_LE(transfer->second.begin_ns, pull.end_ns) << pull.name;
  }
  EXPECT_GT(whole, 10u * kReplicas * kSegments);
}

}  // namespace
}  // namespace weightmesh::trace_test
