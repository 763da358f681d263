// Unit tests for the data structures that keep a large global model fast and small. Each must give
// the same result as a plain scan of all segments, or stay within its memory limit.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. A large model
// has about 100,000 segments, so the product cannot afford to scan them in each step.
#include <gtest/gtest.h>

#include <numeric>
#include <random>

#include "client/src/base/spare_cores.h"
#include "client/src/sync/global/state/global_model.h"
#include "client/src/sync/global/state/outbox.h"
#include "client/src/sync/global/state/round_robin.h"
#include "client/src/sync/global/updater/sum_tree.h"
#include "client/src/sync/global/updater/update_queue.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh::client::global::size_test {
namespace {

TEST(GlobalSize, TheUpdateQueueGivesWhatAScanOfAllSegmentsGives) {
  constexpr uint32_t kCount = 40;
  std::mt19937 random(1);
  UpdateQueue queue(kCount);
  std::vector<std::pair<UpdateQueue::Rank, PeerId>> places(kCount);
  // Gives segment k a random rank and one of three owners. A Rank ends with the segment's number.
  const auto place = [&](uint32_t k) {
    places[k] = {{0, random() % 20, k}, random() % 3};
    queue.SetRank(k, places[k].second, places[k].first);
  };
  for (uint32_t k = 0; k < kCount; ++k) place(k);
  for (int change = 0; change < 1000; ++change) {
    const auto time = [&] { return static_cast<double>(random() % 10); };
    place(random() % kCount);
    queue.Set(
        random() % kCount,
        {.sent_at = time(), .free_at = time(), .is_open = random() % 2 == 0, .is_first = false});
    const size_t window = 1 + random() % 12;
    queue.Fit(window);
    const double now = time();
    // The reference scan, in order of rank. The sync interval is 3 steps, counted from `free_at`,
    // and only the first `window` segments of each owner may send. A segment `is_open` while its
    // update awaits an outer step.
    std::map<PeerId, size_t> seen;
    std::set<PeerId> waiting;
    std::vector<uint32_t> due;
    bool is_late = false;
    for (const auto& [rank, owner] : std::map(places.begin(), places.end())) {
      const uint32_t k = std::get<2>(rank);
      const SegmentTiming& timing = queue.Of(k);
      const double due_at = timing.is_first ? 1 + std::floor(3.0 * k / kCount) : timing.free_at + 3;
      if (++seen[owner] <= window && !timing.is_open && due_at <= now) due.push_back(k);
      is_late |= (timing.is_open ? timing.sent_at : due_at) < now;
      if (timing.sent_at <= now) waiting.insert(owner);
    }
    ASSERT_EQ(queue.Due(now, 3), due);
    ASSERT_EQ(queue.IsAnyLate(now, 3), is_late);
    ASSERT_EQ(queue.HaveMostOwnersWaitedSince(now), 2 * waiting.size() >= seen.size());
  }
}

TEST(GlobalSize, ARoundRobinVisitsEachSegmentAndASumForgetsAHugeValue) {
  std::set<uint32_t> segments;
  SumTree<double> tree(3 * RoundRobin::kBatchMax);
  for (uint32_t k = 0; k < 3 * RoundRobin::kBatchMax; ++k) {
    segments.insert(k);
    tree.Set(k, INFINITY);
  }
  RoundRobin round_robin;
  for (int tick = 0; tick < 3; ++tick) {
    EXPECT_EQ(tree.sum(), INFINITY);
    for (const uint32_t k : round_robin.Next(segments)) tree.Set(k, 1);
  }
  EXPECT_EQ(tree.sum(), segments.size());
}

StepMessage StepOfOnes(const GlobalModel& model) {
  const Segment& segment = model.layout().segments[0];
  return {.parent = model.VersionOf(0),
          .code = EncodeSegment(segment, std::vector<float>(segment.size, 1), 2)};
}

// changes() holds the outer steps that the trainer has not applied yet. However many pile up, they
// must keep their sum, and take no more room than one step in fp32.
TEST(GlobalSize, APausedTrainerIsOwedAllStepsInFourBytesAWeight) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 1024}}, /*replicas=*/1);
  GlobalModel model(&layout);
  model.Found(0);
  model.BeginFollowing();
  for (int steps = 1; steps < 30; ++steps) {
    model.AddStep(StepOfOnes(model), /*is_owner=*/false);
    size_t bytes = 0;
    float sum = 0;
    for (const SharedCode& code : model.changes().at(0).steps) {
      bytes += code->size();
      sum += DecodeSegment(layout.segments[0], *code)[0];
    }
    EXPECT_LE(bytes, layout.segments[0].CodeBytes(32));
    EXPECT_EQ(sum, steps);
  }
}

// A *copy* sends a whole segment to a joiner. Refine replaces the joiner's 8-bit values with exact
// ones, and returns whether it did.
TEST(GlobalSize, AnExactCopyCountsAlthoughAStepHasOvertakenIt) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 1024}}, /*replicas=*/1);
  GlobalModel owner(&layout);
  std::iota(owner.values().begin(), owner.values().end(), 0.1F);
  owner.Found(0);
  const auto copy = [&](uint32_t bits) {
    return CopyMessage{.is_quantized = bits != 32,
                       .record = std::make_shared<Record>(owner.RecordOf(0)),
                       .code = EncodeSegment(layout.segments[0], owner.values(), bits)};
  };
  GlobalModel joiner(&layout);
  joiner.TakeCopy(copy(8), /*merges=*/false);
  const CopyMessage exact = copy(32);
  for (GlobalModel* model : {&owner, &joiner})
    model->AddStep(StepOfOnes(*model), /*is_owner=*/false);
  EXPECT_FALSE(std::ranges::equal(joiner.values(), owner.values()));
  EXPECT_TRUE(joiner.Refine(exact));
  EXPECT_TRUE(std::ranges::equal(joiner.values(), owner.values()));
  EXPECT_FALSE(joiner.Refine(exact));
}

// A datagram has room for 10 of the 13 messages. `wants_full` says that more are about to come.
TEST(GlobalSize, WhileMoreIsComingOnlyFullDatagramsLeave) {
  Outbox outbox(100);
  Outbox::Limits limits = {.datagrams = 8,
                           .bytes = [](PeerId) { return kDatagramHeaderBytes + 10 * BytesMax({}); },
                           .wants_full = true};
  const auto take = [&](uint32_t ticket) {
    const auto taken = outbox.Take(ticket, limits);
    return taken.has_value() ? taken->second.messages.size() : 0;
  };
  for (int k = 0; k < 13; ++k) outbox.Post(1, {});
  EXPECT_EQ(take(1), 10);
  EXPECT_EQ(take(2), 0);
  limits.wants_full = false;
  EXPECT_EQ(take(2), 3);
}

// SpareCores returns half of the smallest cgroup CPU quota, or all allowed cores (its first
// argument) if no quota is below that. The quota "800000 100000" is 8 cores.
TEST(GlobalSize, HalfOfTheLeastQuotaIsSpare) {
  const TemporaryFolder root;
  EXPECT_EQ(SpareCores(64, root.path()), 64);
  for (const char* folder : {"proc/self", "sys/fs/cgroup/pod/job", "sys/fs/cgroup/cpu"})
    std::filesystem::create_directories(root / folder);
  root.Write("proc/self/cgroup", "0::/pod/job\n");
  root.Write("sys/fs/cgroup/pod/job/cpu.max", "max 100000\n");
  root.Write("sys/fs/cgroup/pod/cpu.max", "800000 100000\n");
  EXPECT_EQ(SpareCores(64, root.path()), 4);
  EXPECT_EQ(SpareCores(8, root.path()), 8);
  root.Write("proc/self/cgroup", "5:cpuset:/\n4:cpu,cpuacct:/only/on/the/host\n");
  root.Write("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
  for (const auto& [quota, cores] : {std::pair("-1\n", 64), {"50000\n", 1}, {"600000\n", 3}}) {
    root.Write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", quota);
    EXPECT_EQ(SpareCores(64, root.path()), cores);
  }
}

}  // namespace
}  // namespace weightmesh::client::global::size_test
