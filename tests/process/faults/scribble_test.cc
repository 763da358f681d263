// A trainer that overwrites its control page, or tries to shrink its memory, harms only itself.
#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/stat.h>

#include <cmath>
#include <cstddef>
#include <filesystem>
#include <fstream>
#include <random>
#include <sstream>

#include "daemon/core/run/schedule.h"
#include "daemon/core/run/view.h"
#include "proto/control_page.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::scribble_test {
namespace {

constexpr int kReplicas = 4;
constexpr int kScribbler = 3;
// Enough to hit every word of the page many times, at every moment of a round.
constexpr int kBursts = 600;  // one every 5 ms
constexpr uint64_t kSeed = 20240229;

// The inode of a trainer's control memory, which is the smaller part of its arena; 0: it has none
// yet.
ino_t ControlMemoryOf(pid_t trainer) {
  std::ifstream maps("/proc/" + std::to_string(trainer) + "/maps");
  uint64_t least = UINT64_MAX;
  ino_t control = 0;
  for (std::string line; std::getline(maps, line);) {
    if (line.find("/memfd:weightmesh-arena") == std::string::npos) continue;
    std::istringstream words(line);
    uint64_t begin = 0, end = 0;
    char dash = 0;
    std::string mode, offset, device;
    ino_t file = 0;
    words >> std::hex >> begin >> dash >> end >> std::dec >> mode >> offset >> device >> file;
    if (end - begin >= least) continue;
    least = end - begin;
    control = file;
  }
  return control;
}

// Opens the same memory through the daemon's descriptors.
FileDescriptor OpenMemory(pid_t daemon, ino_t wanted) {
  const std::string folder = "/proc/" + std::to_string(daemon) + "/fd/";
  for (const auto& entry : std::filesystem::directory_iterator(folder)) {
    struct stat found {};
    if (::stat(entry.path().c_str(), &found) != 0 || found.st_ino != wanted) continue;
    return FileDescriptor(::open(entry.path().c_str(), O_RDWR | O_CLOEXEC));
  }
  return FileDescriptor();
}

// How many pulls of `reader` the schedule directs to the scribbler in the first `rounds` rounds.
uint64_t PullsFromScribbler(const GossipOptions& options, int reader, uint64_t rounds) {
  std::vector<ReplicaId> ids;
  for (int k = 0; k < kReplicas; ++k) ids.push_back(MakeReplicaId(options.run_id, ReplicaName(k)));
  const View view(ids);
  const auto schedule = MakeSchedule(options.schedule, options.seed);
  uint64_t pulls = 0;
  for (uint64_t round = 1; round <= rounds; ++round) {
    for (uint32_t segment = 0; segment < options.segments; ++segment) {
      const Partners partners =
          schedule->PartnersOf(view, Round{round}, SegmentId{segment},
                               *view.RankOf(ids[static_cast<size_t>(reader)]), /*nth=*/0);
      pulls += view.replica(partners.source) == ids[kScribbler];
    }
  }
  return pulls;
}

TEST(Scribble, ATrainerThatOverwritesItsControlPageHarmsOnlyItself) {
  DaemonMesh mesh(2);  // replica 1 shares a daemon with the scribbler
  GossipOptions options;
  options.run_id = "scribbled";
  options.replicas = kReplicas;
  options.steps = 0;
  options.parameters = 20'000;
  options.deadline_ms = 500;
  options.step_ms.assign(kReplicas, 2);
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(5));
  const ino_t file = ControlMemoryOf(run.trainer(kScribbler).pid());
  ASSERT_NE(file, 0u);
  const FileDescriptor control = OpenMemory(mesh.daemon(1).pid(), file);
  ASSERT_TRUE(control.valid());

  struct stat size {};
  ASSERT_EQ(::fstat(control.get(), &size), 0);
  EXPECT_NE(::ftruncate(control.get(), 0), 0) << "a daemon would die of SIGBUS";
  EXPECT_NE(::ftruncate(control.get(), size.st_size * 2), 0);

  const auto bytes = static_cast<size_t>(size.st_size);
  void* const at = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, control.get(), 0);
  ASSERT_NE(at, MAP_FAILED);
  auto* const words = static_cast<volatile uint64_t*>(at);
  const size_t page_words = control_page::ControlPageBytes(options.segments) / 8;
  std::mt19937_64 random(kSeed);
  SCOPED_TRACE("seed " + std::to_string(kSeed));
  // Spare the count of posted commands at first: if it is wrong, the daemon cuts the trainer off.
  constexpr size_t kCountWord = offsetof(control_page::ControlPage, commands_posted) / 8;
  bool spare_count = true;
  const auto scribble = [&] {
    for (int k = 0; k < 64; ++k) {
      // Write small numbers, too, because they are more likely to pass as valid. Spare the
      // snapshots: a trainer may publish any weights.
      const size_t word = random() % page_words;
      if (spare_count && word == kCountWord) continue;
      words[word] = random() % 3 == 0 ? random() : random() % 1024;
    }
  };
  int bursts = 0;
  Await([&] { return scribble(), ++bursts >= kBursts; });

  // The others go on.
  spare_count = false;
  for (int k = 0; k < kScribbler; ++k) {
    const uint64_t round = run.Stats(k).round();
    EXPECT_TRUE(Await([&] { return scribble(), run.Stats(k).round() >= round + 20; }))
        << "replica " << k << " is held up";
  }
  run.Stop();
  for (int k = 0; k < kScribbler; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0) << k;
    EXPECT_EQ(result.alone, 0u) << k;
    const uint64_t lost = result.AllPulls() - result.Pulls(Outcome::kArrived);
    // One trainer stops first, and the others may train a round or two without it.
    EXPECT_LE(lost, PullsFromScribbler(options, k, result.steps) + 4 * options.segments)
        << "replica " << k << ": " << result.DescribePulls();
    for (float weight : result.weights) {
      ASSERT_TRUE(std::isfinite(weight) && std::fabs(weight) < 100) << "replica " << k;
    }
  }
  ::munmap(at, bytes);
}

}  // namespace
}  // namespace weightmesh::scribble_test
