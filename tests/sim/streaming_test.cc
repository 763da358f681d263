// Tests runs that sync one fragment of the model per round, over slow simulated links. Transfers
// must overlap with the training, and every fragment must converge to the replicas' mean.
//
// A *round* is one exchange with some peers, and the trainer computes for one *stride* meanwhile. A
// *cycle* is one round for each fragment, and a fragment travels in *segments*. The *schedule*
// picks each round's peers.
#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <memory>
#include <set>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/sim/trainers/streaming_trainer.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim::streaming_test {
namespace {

constexpr uint32_t kReplicas = 4;
constexpr uint32_t kFragments = 10;
constexpr uint32_t kSegments = 10;
// A tenth of a 100 MB model at 4 bits per weight, which takes 0.1 s at 100 Mbit/s.
constexpr uint64_t kFragmentBytes = 1'250'000;
constexpr absl::Duration kStride = absl::Milliseconds(300);

// Replica k begins with the weights k. One more machine has no replica yet.
class StreamingRun {
 public:
  explicit StreamingRun(uint32_t peers, ScheduleKind schedule = ScheduleKind::kHashCycle)
      : sim_(OptionsOf(peers, schedule)) {
    sim_.StartNodes();
    for (uint32_t k = 0; k < kReplicas; ++k) Add(k, Request(k));
  }

  AttachRequested Request(uint32_t k) const {
    AttachRequested request;
    request.run_id = "run";
    request.replica_name = absl::StrCat("replica ", k);
    request.founding = {.config = sim_.options().run,
                        .schema_digest = Digest{1, 2},
                        .weights_digest = Digest{},
                        .start_round = kNoRound,
                        .parameters = 1000,
                        .segments = kSegments};
    request.segment_bytes.assign(kSegments, kFragmentBytes / kSegments);
    request.start_timeout = absl::Minutes(10);
    request.follows_progress = true;
    return request;
  }
  StreamingTrainer& Add(uint32_t node, const AttachRequested& request) {
    return *trainers_.emplace_back(
        std::make_unique<StreamingTrainer>(&sim_.node(node), request, node, kStride));
  }

  // Returns false if `done` is not true within `limit`.
  bool Run(absl::Duration limit, const std::function<bool()>& done) {
    for (const absl::Duration end = sim_.elapsed() + limit; !done();) {
      if (sim_.elapsed() >= end) return false;
      sim_.RunFor(absl::Milliseconds(2));
      for (const auto& trainer : trainers_) trainer->Poll(sim_.elapsed());
    }
    return true;
  }
  // Runs until each of the first replicas has completed `rounds` rounds.
  bool RunTo(uint64_t rounds) {
    return Run(absl::Minutes(2), [&] {
      return std::all_of(trainers_.begin(), trainers_.begin() + kReplicas,
                         [rounds](const auto& trainer) { return trainer->rounds() >= rounds; });
    });
  }

  Simulator& sim() { return sim_; }
  StreamingTrainer& trainer(uint32_t k) { return *trainers_[k]; }

 private:
  static SimOptions OptionsOf(uint32_t peers, ScheduleKind schedule) {
    SimOptions options;
    options.nodes = options.seeds = kReplicas + 1;
    options.segments = kSegments;
    options.segment_bytes = kFragmentBytes / kSegments;
    options.links.assign(options.nodes,
                         {100e6 / 8, absl::Microseconds(250), absl::Milliseconds(30)});
    options.run.replicas_min = kReplicas;
    options.run.fragments = kFragments;
    options.run.wire = WireFormat::kMod4;
    options.run.peers = peers;
    options.run.schedule = schedule;
    return options;
  }

  std::vector<std::unique_ptr<StreamingTrainer>> trainers_;
  Simulator sim_;
};

TEST(Streaming, TheLinkWorksWhileTheTrainersCompute) {
  StreamingRun run(/*peers=*/2);
  ASSERT_TRUE(run.RunTo(10));
  const absl::Duration begun = run.sim().elapsed();
  ASSERT_TRUE(run.RunTo(30));
  EXPECT_LT(run.sim().elapsed() - begun, 20 * kStride * 1.03);
  for (uint32_t k = 0; k < kReplicas; ++k) {
    EXPECT_EQ(run.trainer(k).arrived(), run.trainer(k).rounds() * 2 * kSegments);
    // `busy_time` is how long a round's pulls were in flight: about 0.1 s for each peer.
    EXPECT_GT(run.trainer(k).page().busy_time, absl::Milliseconds(190));
    EXPECT_LT(run.trainer(k).page().busy_time, kStride);
  }
}

TEST(Streaming, ARoundMayTakeFewerPeersThanTheRunHas) {
  StreamingRun run(/*peers=*/2);
  for (uint32_t k = 0; k < kReplicas; ++k) run.trainer(k).UsePeers(1);
  ASSERT_TRUE(run.RunTo(12));
  for (uint32_t k = 0; k < kReplicas; ++k) {
    EXPECT_EQ(run.trainer(k).arrived(), run.trainer(k).rounds() * kSegments);
    EXPECT_LT(run.trainer(k).page().busy_time, absl::Milliseconds(190));
  }
}

// The mean of the weights 0 to 3 is 1.5. Among four replicas, the exponential schedule alternates
// between the neighbours at distance 1 and 2. The number of fragments is even, so a fragment must
// not get the same distance in every cycle.
TEST(Streaming, EveryFragmentReachesTheMeanInEverySchedule) {
  for (const ScheduleKind schedule :
       {ScheduleKind::kHashCycle, ScheduleKind::kDerangement, ScheduleKind::kExponential}) {
    StreamingRun run(/*peers=*/1, schedule);
    ASSERT_TRUE(run.RunTo(uint64_t{14} * kFragments));
    for (uint32_t k = 0; k < kReplicas; ++k) {
      for (const double weight : run.trainer(k).weights()) {
        ASSERT_NEAR(weight, 1.5, 0.1) << ScheduleName(schedule);
      }
    }
  }
}

// The others wait for one deadline, and then go on without trainer 0. If it misses two cycles (20
// rounds), its weights are too old to mix, and its daemon cuts it off so that it joins again.
TEST(Streaming, OnlyAPauseOfTwoCyclesIsAStandstill) {
  for (const int missed : {17, 40}) {
    StreamingRun run(/*peers=*/1);
    ASSERT_TRUE(run.RunTo(12));
    run.trainer(0).PauseUntil(absl::InfiniteDuration());
    ASSERT_TRUE(run.Run(absl::Minutes(2), [&] { return run.trainer(1).rounds() >= 12U + missed; }));
    run.trainer(0).PauseUntil(absl::ZeroDuration());
    const bool is_cut_off = run.Run(absl::Seconds(3), [&] { return run.trainer(0).was_cut_off(); });
    EXPECT_EQ(is_cut_off, missed > 20) << missed;
  }
}

// The daemon names a *donor*, the replica that a joiner should ask for its state. It names another
// one every 5 s, so 16 s show all three survivors.
TEST(Streaming, AReplicaThatJoinsGetsLivingDonorsInTurn) {
  StreamingRun run(/*peers=*/1);
  ASSERT_TRUE(run.RunTo(3));
  run.sim().node(3).Kill();
  run.Run(absl::Seconds(15), [] { return false; });
  AttachRequested join = run.Request(kReplicas);
  join.joins = true;
  const StreamingTrainer& joiner = run.Add(kReplicas, join);
  ASSERT_TRUE(run.Run(absl::Seconds(10), [&] { return joiner.has_started(); }));
  std::set<uint64_t> donors;
  run.Run(absl::Seconds(16), [&] {
    donors.insert(joiner.page().donor);
    return false;
  });
  EXPECT_EQ(donors, (std::set{run.trainer(0).replica().low, run.trainer(1).replica().low,
                              run.trainer(2).replica().low}));
}

}  // namespace
}  // namespace weightmesh::sim::streaming_test
