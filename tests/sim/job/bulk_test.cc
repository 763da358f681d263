// Tests in the simulator how the daemons move the data of large collectives (daemon/core/bulk),
// with the library's own pipelines as their ranks. A collective keeps the links busy. After any
// fault each rank either has the right result or learns of a failure, and all memory is freed.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <memory>
#include <optional>
#include <string>

#include "client/src/bulk/pipeline.h"
#include "tests/client/bulk/calls.h"
#include "tests/sim/linked_mesh.h"
#include "tests/testing/environment.h"

namespace weightmesh::bulk {
namespace {

using enum TestCollective;
using ::testing::HasSubstr;

// The simulator moves two numbers in place of a chunk. Here they are its index in this list.
using Chunks = std::vector<TestBytes>;

class SimRank {
 public:
  SimRank(sim::SimNode* node, Chunks* chunks) : node_(*node), chunks_(*chunks) {
    arena_->window.resize(kSlotsMin);
    attach_ = node_.OpenWindow(arena_, [this](const Action& action) {
      node_.process().PostToSelf(kDelay, [this, action] { On(action); });
    });
    node_.Post(kDelay, BulkRequested{attach_, kSlotsMin});
  }

  void Begin(const Call& call, uint32_t own) {
    buffers.emplace(call, own);
    pipeline_.emplace(
        call, own,
        Pipeline::Memory{buffers->data.data(), buffers->ResultPointers(), {bytes_.get(), kBytes}});
    Advance();
  }
  void Send(std::vector<Note> notes) { node_.Post(kDelay, BulkNoted{attach_, std::move(notes)}); }
  void Close(std::string reason) {
    if (failure.empty()) failure = std::move(reason);
    node_.Post(kDelay, TrainerGone{attach_});
  }
  bool is_over() const {
    return !failure.empty() || !node_.process().is_up() || is_frozen || pipeline_->is_done();
  }
  bool has_succeeded() const { return pipeline_->is_done(); }
  bool is_freed() const { return arena_->freed || !node_.process().is_up(); }

  Address address;
  std::optional<TestRank> buffers;
  std::string failure;
  bool is_frozen = false;

 private:
  static constexpr absl::Duration kDelay = absl::Microseconds(50);
  static constexpr size_t kBytes = size_t{kSlotsMin} * kSlotBytes;

  std::byte* SlotOf(const Note& note) { return &bytes_[size_t{note.slot} * kSlotBytes]; }

  void On(const Action& action) {
    if (is_frozen || !failure.empty()) return;
    if (const auto* end = std::get_if<EndTransfer>(&action)) return Close(end->message);
    const Note& note = std::get<PassBulkNote>(action).note;
    if (note.kind == Note::Kind::kOpened) {
      address = note.peer;
      return;
    }
    if (note.kind == Note::Kind::kArrived) {
      const sim::SimArena::InboxBuffer& landed = arena_->window[note.slot];
      std::fill_n(SlotOf(note), note.bytes, std::byte{0});
      if (!landed.damaged) std::ranges::copy(chunks_.at(landed.blocks[0].seal), SlotOf(note));
    }
    pipeline_->On(note) ? Advance() : Close("damaged");
  }

  void Advance() {
    while (pipeline_->has_work()) {
      std::vector<Note> notes = pipeline_->Advance();
      for (const Note& note : notes) {
        if (note.kind != Note::Kind::kOffer) continue;
        const sim::SimBlock half = {.seal = chunks_.size()};
        arena_->window[note.slot] = {{half, half}};
        chunks_.emplace_back(SlotOf(note), SlotOf(note) + note.bytes);
      }
      Send(std::move(notes));
    }
  }

  sim::SimNode& node_;
  Chunks& chunks_;
  std::shared_ptr<sim::SimArena> arena_ = std::make_shared<sim::SimArena>(ReplicaId{}, 0, 0);
  std::unique_ptr<std::byte[]> bytes_ = std::make_unique_for_overwrite<std::byte[]>(kBytes);
  AttachId attach_{};
  std::optional<Pipeline> pipeline_;
};

// Machine k is on node k, and no run has linked the daemons yet.
struct BulkJob {
  BulkJob(sim::SimOptions options, std::vector<uint32_t> layout)
      : sim(std::move(options)), machines(std::move(layout)) {
    sim.StartNodes();
    sim.RunFor(absl::Seconds(3));
    for (uint32_t node = 0; node < machines.size(); ++node) {
      for (uint32_t k = 0; k < machines[node]; ++k) ranks.emplace_back(&sim.node(node), &chunks);
    }
    sim.RunFor(absl::Milliseconds(1));
  }
  void Begin(TestCollective collective, uint64_t bytes) {
    chunks.clear();
    Call call = CallOf(collective, machines, bytes / 4);
    for (size_t k = 0; k < ranks.size(); ++k) call.ranks[k].address = ranks[k].address;
    for (uint32_t k = 0; k < ranks.size(); ++k) {
      if (!ranks[k].is_frozen) ranks[k].Begin(call, k);
    }
  }
  // Returns how long the ranks have waited.
  absl::Duration Finish() {
    const absl::Duration begun = sim.elapsed();
    EXPECT_TRUE(sim.RunUntil([&] { return std::ranges::all_of(ranks, &SimRank::is_over); },
                             absl::Minutes(5)));
    for (const SimRank& rank : ranks) {
      if (rank.is_frozen || !rank.has_succeeded()) continue;
      EXPECT_TRUE(rank.buffers->results == rank.buffers->expected);
    }
    return sim.elapsed() - begun;
  }
  void ExpectAllFreed() {
    for (SimRank& rank : ranks) rank.Close("the end");
    EXPECT_TRUE(sim.RunUntil([&] { return std::ranges::all_of(ranks, &SimRank::is_freed); },
                             absl::Minutes(1)));
    EXPECT_EQ(sim.Audit(), "");
  }

  sim::Simulator sim;
  std::vector<uint32_t> machines;
  Chunks chunks;
  std::deque<SimRank> ranks;
};

constexpr uint64_t kTensorBytes = 4'000'000;

TEST(SimBulk, ACollectiveTakesLittleLongerThanItsBytesOnOneLink) {
  const sim::Setting setting = {.replicas = 4};
  sim::Warnings warnings;
  BulkJob job(OptionsOf(setting), {1, 1, 1, 1});
  job.sim.Watch(&warnings);
  const double rate = job.sim.options().links[0].bytes_a_second;
  for (const auto& [collective, tensors] :
       {std::pair(kAllGather, 3.0), {kAllReduce, 1.5}, {kBroadcast, 1.0}, {kReduceScatter, 0.75}}) {
    job.Begin(collective, kTensorBytes);
    EXPECT_LT(job.Finish(), absl::Seconds(1.2 * tensors * kTensorBytes / rate)) << tensors;
    EXPECT_TRUE(std::ranges::all_of(job.ranks, &SimRank::has_succeeded));
  }
  // Here each machine has three senders, whose turns are not coordinated.
  job.Begin(kAllToAll, kTensorBytes);
  EXPECT_LT(job.Finish(), absl::Seconds(1.5 * 0.75 * kTensorBytes / rate));
  EXPECT_TRUE(std::ranges::all_of(job.ranks, &SimRank::has_succeeded));
  EXPECT_THAT(warnings.lines(), ::testing::IsEmpty());
  job.ExpectAllFreed();
}

TEST(SimBulk, AVerySlowLinkCausesNoFailureAndNoWarning) {
  sim::SimOptions options = OptionsOf(sim::Setting{.replicas = 3});
  for (sim::SimLink& link : options.links) link.bytes_a_second = 125'000;
  sim::Warnings warnings;
  BulkJob job(options, {2, 1, 1});
  job.sim.Watch(&warnings);
  job.Begin(kAllGather, kTensorBytes);
  EXPECT_GT(job.Finish(), absl::Minutes(1));
  EXPECT_TRUE(std::ranges::all_of(job.ranks, &SimRank::has_succeeded));
  EXPECT_THAT(warnings.lines(), ::testing::IsEmpty());
}

// The source of a broadcast fetches nothing, so only its own question can tell it.
TEST(SimBulk, ARankThatHasEndedIsNoticedWithinSeconds) {
  BulkJob job(OptionsOf(sim::Setting{.replicas = 3}), {1, 1, 1});
  job.ranks[1].is_frozen = true;
  job.ranks[1].Close("killed");
  job.Begin(kBroadcast, kTensorBytes);
  EXPECT_LT(job.Finish(), absl::Seconds(3));
  EXPECT_THAT(job.ranks[0].failure, HasSubstr("has given up or ended"));
  EXPECT_THAT(job.ranks[2].failure, HasSubstr("has given up or ended"));
  job.ExpectAllFreed();
}

TEST(SimBulk, AFrozenRankEndsTheWaitAfterAMinute) {
  BulkJob job(OptionsOf(sim::Setting{.replicas = 2}), {1, 1});
  job.ranks[1].is_frozen = true;
  job.Begin(kAllReduce, kTensorBytes);
  EXPECT_LT(job.Finish(), absl::Seconds(75));
  EXPECT_EQ(job.ranks[0].failure, "no data has moved for a minute");
  job.ExpectAllFreed();
}

TEST(SimBulk, NoFaultGivesAWrongResultOrALongWait) {
  uint32_t failures = 0;
  const uint64_t seeds = FromEnvironment("WEIGHTMESH_COLLECTIVE_SEEDS", 40);
  for (uint64_t seed = TestSeed(); seed < TestSeed() + seeds; ++seed) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    sim::SimOptions options = OptionsOf(sim::Setting{.replicas = 3});
    options.seed = seed;
    BulkJob job(options, {1, 2, 1});
    job.Begin(static_cast<TestCollective>(seed % kTestCollectives), 600'000);
    job.sim.RunFor(absl::Milliseconds(random.Below(60)));
    const uint32_t victim = random.Below(3);
    if (seed % 5 == 0) job.sim.node(victim).Kill();
    if (seed % 5 == 1) job.ranks[victim].Close("killed");
    if (seed % 5 == 2)
      job.sim.Part([=](uint32_t a, uint32_t b) { return a == victim || b == victim; });
    sim::SimFaults damage;
    damage.corrupt.rate = damage.tear.rate = 0.1;
    if (seed % 5 == 3) job.sim.Inject(damage);
    if (seed % 5 == 4) job.sim.data().CutLink(victim, (victim + 1) % 3);
    EXPECT_LT(job.Finish(), absl::Seconds(20));
    failures += std::ranges::all_of(job.ranks, &SimRank::has_succeeded) ? 0 : 1;
    job.ExpectAllFreed();
  }
  EXPECT_GT(failures, seeds / 4);
}

TEST(SimBulk, ANoteBeyondTheLimitsEndsOnlyItsWindow) {
  BulkJob job(OptionsOf(sim::Setting{.replicas = 2}), {6, 1});
  const Note good = {job.ranks[6].address, 1, Note::Kind::kOffer, 0, 100};
  std::vector<std::vector<Note>> bad(6, {good});
  bad[0][0].slot = kSlotsMin;
  bad[1][0].bytes = kSlotBytes + 1;
  bad[2][0].tag = 0;
  bad[3][0].kind = Note::Kind::kSent;
  bad[4].push_back(good);
  bad[5].resize(kOpenNotesMax + 1, good);
  for (size_t k = 0; k < bad[5].size(); ++k) bad[5][k].tag = k + 1;
  for (size_t k = 0; k < bad.size(); ++k) job.ranks[k].Send(bad[k]);
  job.sim.RunFor(absl::Milliseconds(10));
  for (size_t k = 0; k < bad.size(); ++k)
    EXPECT_THAT(job.ranks[k].failure, HasSubstr("beyond the limits")) << k;
  EXPECT_EQ(job.ranks[6].failure, "");
  job.ExpectAllFreed();
}

}  // namespace
}  // namespace weightmesh::bulk
