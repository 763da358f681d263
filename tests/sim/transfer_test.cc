// Tests in the simulator the exact copy of state from one trainer to others (daemon/core/transfer):
// its speed, the bytes between sites, and its recovery from broken links. TransferTrainer verifies
// every chunk.
//
// The state consists of numbered *parts*. The highest-ranked member, the *winner*, has the parts
// that all should get. Members that want a part form a *chain*, in which each reads from the one
// before. A *site* is a group of machines that share one slow uplink.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <deque>

#include "tests/sim/linked_mesh.h"
#include "tests/sim/trainers/transfer_trainer.h"

namespace weightmesh::sim::transfer_test {
namespace {

using Parts = TransferTrainer::Parts;
using ::testing::HasSubstr;

// One transfer among simulated daemons. Member 0 is the winner.
struct Transfer {
  explicit Transfer(SimOptions options) : sim(std::move(options)) {
    sim.StartNodes();
    sim.RunFor(absl::Seconds(3));
  }
  // Member k enters the transfer, with a buffer of `slots` chunks. `rank` is its priority. The
  // names count down: of two, members[0] is "member 2".
  void Begin(size_t k, uint32_t slots = transfer::kWindowSlots) {
    members[k].Begin({.run_id = "run",
                      .replica_name = absl::StrCat("member ", members.size() - k),
                      .transfer_id = 1,
                      .replicas = static_cast<uint32_t>(members.size()),
                      .rank = k == 0 ? 1U : 0U,
                      .patience_ms = 15'000},
                     slots);
  }
  // Starts a transfer of one part, with one member on each node. The `holders` have it already.
  void BeginAll(uint64_t bytes, const std::set<uint32_t>& holders = {0}) {
    for (uint32_t k = 0; k < sim.nodes(); ++k) {
      // Its own parts, then the winner's. A part is {bytes, checksum}.
      members.emplace_back(&sim, k, Parts{{bytes, holders.contains(k) ? 0 : k}}, Parts{{bytes, 0}});
    }
    for (size_t k = 0; k < members.size(); ++k) Begin(k);
  }
  absl::Duration Finish() {
    const absl::Duration begun = sim.elapsed();
    EXPECT_TRUE(
        sim.RunUntil([&] { return std::ranges::all_of(members, &TransferTrainer::is_over); },
                     absl::Minutes(10)));
    EXPECT_EQ(sim.Audit(), "");
    return sim.elapsed() - begun;
  }
  void ExpectSuccess() {
    for (const TransferTrainer& member : members) {
      EXPECT_TRUE(member.has_succeeded()) << member.end().value_or(EndTransfer{}).message;
    }
  }

  Simulator sim;
  std::deque<TransferTrainer> members;
};

constexpr uint64_t kBytes = 100'000'000;  // takes 8 s at the default 100 Mbit/s

TEST(SimTransfer, AllGetTheBytesInAboutTheTimeOfOneLink) {
  for (const Setting& setting : {Setting{.replicas = 2}, Setting{.replicas = 12},
                                 Setting{.replicas = 2, .round_trip = absl::Milliseconds(100)}}) {
    Warnings warnings;
    Transfer transfer(OptionsOf(setting));
    transfer.sim.Watch(&warnings);
    transfer.BeginAll(kBytes);
    EXPECT_LT(transfer.Finish(), 1.1 * setting.model_time() + 10 * setting.round_trip);
    transfer.ExpectSuccess();
    EXPECT_THAT(warnings.lines(), ::testing::IsEmpty());
  }
}

// As soon as any member has ended, all ten receivers must have the whole part.
TEST(SimTransfer, TheHeadOfAChainEndsWithItsTail) {
  Transfer transfer(OptionsOf({.replicas = 12}));
  transfer.BeginAll(kBytes / 10, {0, 1});
  ASSERT_TRUE(transfer.sim.RunUntil(
      [&] { return std::ranges::any_of(transfer.members, &TransferTrainer::is_over); },
      absl::Minutes(1)));
  for (size_t k = 2; k < 12; ++k) EXPECT_EQ(transfer.members[k].bytes_taken(), kBytes / 10) << k;
  transfer.Finish();
  transfer.ExpectSuccess();
}

TEST(SimTransfer, APartEntersASiteOnceAndNotIfAReplicaThereHoldsIt) {
  SimOptions options = OptionsOf({.replicas = 9});
  options.sites = {"a", "b", "c", "a", "b", "c", "a", "b", "c"};
  for (const char* site : {"a", "b", "c"}) options.uplinks[site] = options.links[0];
  Transfer transfer(options);
  transfer.BeginAll(kBytes / 10, {0, 5});
  transfer.Finish();
  transfer.ExpectSuccess();
  // Nodes 0, 1 and 2 stand for the sites a, b and c. Only b has no holder, so only it gets the part
  // from outside. The ratio counts copies of the part.
  for (uint32_t site = 0; site < 3; ++site) {
    EXPECT_NEAR(10.0 * static_cast<double>(transfer.sim.network().bytes_into_site(site)) / kBytes,
                site == 1 ? 1 : 0, 0.05);
  }
  // The holder at site c has sent the part once.
  EXPECT_EQ(transfer.members[5].bytes_read(), kBytes / 10);
}

TEST(SimTransfer, ItResumesAfterALinkWasDownHalfway) {
  for (const int seconds : {1, 5, 12}) {
    Transfer transfer(OptionsOf({.replicas = 2}));
    transfer.BeginAll(kBytes);
    transfer.sim.RunFor(absl::Seconds(4));
    ASSERT_GT(transfer.members[1].bytes_taken(), kBytes / 3);
    transfer.sim.Part([](uint32_t a, uint32_t b) { return a != b; });
    transfer.sim.RunFor(absl::Seconds(seconds));
    transfer.sim.Part(nullptr);
    transfer.Finish();
    transfer.ExpectSuccess();
    // At most 5 % may be sent twice.
    EXPECT_LT(transfer.sim.network().bytes_sent(), kBytes + kBytes / 20);
  }
}

TEST(SimTransfer, ItCrossesALinkOnWhichOneChunkTakesLongerThanAHang) {
  for (const double kilobits : {200.0, 100.0, 50.0}) {
    SCOPED_TRACE(kilobits);
    Transfer transfer(OptionsOf({.replicas = 2, .mbit = kilobits / 1000}));
    transfer.BeginAll(1'000'000);
    transfer.Finish();
    transfer.ExpectSuccess();
  }
}

TEST(SimTransfer, AReaderNamesASourceThatDiesOrHangs) {
  enum { kTrainerDies, kTrainerHangs, kDaemonDies, kAllDataFails, kFaultKinds };
  for (int fault = 0; fault < kFaultKinds; ++fault) {
    SCOPED_TRACE(fault);
    Transfer transfer(OptionsOf({.replicas = 2}));
    transfer.BeginAll(kBytes);
    transfer.sim.RunFor(absl::Seconds(2));
    if (fault == kTrainerDies) transfer.members[0].Kill();
    if (fault == kTrainerHangs) transfer.members[0].Hang();
    if (fault == kDaemonDies) transfer.sim.node(0).Kill();
    SimFaults no_data;
    no_data.fail.rate = 1;
    if (fault == kAllDataFails) transfer.sim.Inject(no_data);
    // A daemon reports its trainer's death at once. The other faults show only by a timeout.
    EXPECT_LT(transfer.Finish(), absl::Seconds(fault == kTrainerDies ? 1 : 40));
    EXPECT_THAT(transfer.members[1].end().value().message, HasSubstr("replica member 2 has left"));
  }
}

// With an odd seed, a member also dies at a random time. All must still end, and a member may
// report success only if it has all bytes.
TEST(SimTransfer, RandomPartsArriveThroughAllFaults) {
  for (uint64_t seed = 1; seed <= 300 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    CounterRng rng(seed);
    SimOptions options;
    options.seed = seed;
    options.nodes = 1 + rng.Below(5);
    for (uint32_t k = 0; k < options.nodes; ++k)
      options.sites.push_back(absl::StrCat(rng.Below(2)));
    Transfer transfer(options);
    // Each kind of fault hits 5 % of the operations, but only 0.2 % stall halfway (`stop`).
    const Fault often{0.05};
    transfer.sim.Inject({.delay = often,
                         .duplicate = often,
                         .fail = often,
                         .no_room = often,
                         .corrupt = often,
                         .tear = often,
                         .stop = {0.002}});
    transfer.sim.Disorder(absl::Milliseconds(20), 0.1);
    // These are the winner's parts. Each other member differs in about half of them, and may
    // decline one.
    Parts won(1 + rng.Below(6));
    for (auto& part : won) part = {rng.Below(3) * rng.Below(500'000), rng.Next()};
    const size_t count = 2 + rng.Below(6);
    for (size_t k = 0; k < count; ++k) {
      Parts own = won;
      for (auto& part : own) part.checksum += k * rng.Below(2);
      auto& member =
          transfer.members.emplace_back(&transfer.sim, rng.Below(options.nodes), own, won);
      if (k > 0 && rng.Below(3) == 0) member.Ignore(1 + rng.Below(won.size()));
    }
    for (size_t k = 0; k < count; ++k) {
      transfer.sim.RunFor(absl::Milliseconds(30) * rng.Unit());
      transfer.Begin((k + seed) % count, 1 + rng.Below(8));
    }
    transfer.sim.RunFor(absl::Seconds(rng.Unit() * rng.Unit()));
    if (seed % 6 == 1) transfer.members[rng.Below(count)].Kill();
    if (seed % 6 == 3) transfer.members[rng.Below(count)].Hang();
    if (seed % 6 == 5) transfer.sim.node(rng.Below(options.nodes)).Kill();
    transfer.Finish();
    if (seed % 2 == 0) transfer.ExpectSuccess();
  }
}

}  // namespace
}  // namespace weightmesh::sim::transfer_test
