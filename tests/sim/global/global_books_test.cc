// Accounts exactly for every update of a global model: it is in the model once and with the right
// weight, or it is reported as dropped for a reason that the test can confirm.
// WEIGHTMESH_GLOBAL_SEEDS sets the number of random worlds.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. That cycle is an
// *exchange*. In a partition a segment's history can fork into *branches*. One wins, and the other
// side sends its difference as a *merge* update.
//
// GlobalWorld(replicas, seed, parameters, sites) runs the real protocol in virtual time, at five
// training steps a second. Replica ids begin at 1. The replicas take the sites in turn, and site 0
// means none, so {site, 2 * site} gives no sites or two. `faults` is the chance that a datagram is
// lost, repeated or delayed.
#include <gtest/gtest.h>

#include <deque>
#include <numeric>
#include <set>

#include "tests/sim/world/global_world.h"
#include "tests/testing/environment.h"

namespace weightmesh::client::global::books_test {
namespace {

constexpr uint32_t kReplicasMax = 32;

// In each step replica i adds 1 to weight i of every segment, and the outer step is the plain mean.
// So an update shows whose steps it has, and the model shows which updates it has.
class Audit {
 public:
  explicit Audit(GlobalWorld* world) : world_(*world) {
    start_.resize(world_.layout.parameters);
    std::iota(start_.begin(), start_.end(), 1.0F);  // equal extremes would look like a clamp
    for (float& weight : start_) weight = 100 + weight / 128;
    for (auto& [id, replica] : world_.replicas) {
      std::ranges::copy(start_, replica.x.begin());
      (void)replica.updater.Found(replica.weights(), 0);
    }
    // Updates are not quantized, and the outer step has no momentum.
    world_.terms.bits = 32;
    world_.terms.fixed_momentum = FixedMomentum{};
    world_.learn = [this](PeerId id, std::vector<float>& x) {
      ++trained_[id];
      for (const Segment& segment : world_.layout.segments) ++x[segment.first + id];
    };
    world_.advanced = [this](PeerId id) { NoteUpdates(id); };
  }

  // Ends the run with an exact average (a *consensus*), and checks all accounts. Returns how many
  // updates the replicas report as dropped.
  uint64_t Close() {
    EXPECT_EQ(world_.RunConsensus(), world_.replicas.size());
    std::map<PeerId, uint64_t> found;
    for (uint32_t k = 0; k < world_.layout.count(); ++k) CheckSegment(k, &found);
    uint64_t all_dropped = 0;
    for (auto& [id, replica] : world_.replicas) {
      EXPECT_TRUE(replica.x == world_.replicas.begin()->second.x) << id;
      const uint64_t dropped = replica.protocol.context().counts.dropped_updates;
      EXPECT_EQ(found[id] + dropped, sent_updates_[id]) << "updates of replica " << id;
      EXPECT_EQ(sent_steps_[id], trained_[id] * world_.layout.count()) << id;
      all_dropped += dropped;
    }
    return all_dropped;
  }

  // The methods below are valid only after Close.

  // How many steps of replica `id` the segment holds, each times its weight in the mean.
  double WeightedSteps(uint32_t segment, PeerId id) const {
    const uint64_t index = world_.layout.segments[segment].first + id;
    return world_.replicas.begin()->second.x[index] - start_[index];
  }
  // The same for all replicas. Without faults it equals the steps of the run.
  double WeightedSteps(uint32_t segment) const {
    double sum = 0;
    for (PeerId id = 0; id < kReplicasMax; ++id) sum += WeightedSteps(segment, id);
    return sum;
  }
  // Checks that each exchange from that step of the run on has divided by the true number of
  // replicas.
  void ExpectTrueDivisorFrom(uint64_t run_step) const {
    for (const auto& [key, step] : world_.steps) {
      if (step.message.run_step < run_step || step.message.consensus != 0) continue;
      EXPECT_EQ(step.replicas, world_.replicas.size()) << "at step " << step.message.run_step;
    }
  }

 private:
  struct Update {
    PeerId sender = 0;
    std::vector<float> values;  // by replica
    bool is_merge = false;
    uint64_t began_at = 0;
  };
  // Identifies an update. An outer step lists its updates as tags. A tag's `count` is 0 if the
  // update was dropped, and normally 1. For a merge it may be the sender's new total in that
  // segment.
  using Name = std::tuple<uint32_t, uint32_t, uint32_t>;
  static Name NameOf(uint32_t segment, const Tag& tag) { return {segment, tag.sender, tag.number}; }

  // Records the updates that the replica has submitted since the last call.
  void NoteUpdates(PeerId id) {
    for (uint32_t k = 0; k < world_.layout.count(); ++k) {
      const UpdateMessage* const update = world_.replicas.at(id).protocol.updates().Find(k);
      if (update == nullptr || updates_.contains(NameOf(k, update->tags[0]))) continue;
      const Segment& segment = world_.layout.segments[k];
      std::vector<float> values = DecodeSegment(segment, *update->code);
      values.resize(kReplicasMax);
      ++sent_updates_[id];
      sent_steps_[id] += update->local_steps;
      // Only the difference from a branch that has lost may hold more than the sender's new steps.
      const bool is_merge = (PiecesOf(segment, *update->code)[0].flags() & kTrusted) != 0;
      EXPECT_TRUE(is_merge || update->tags[0].count == 1);
      for (PeerId i = 0; !is_merge && i < kReplicasMax; ++i)
        EXPECT_NEAR(values[i], i == id ? update->local_steps : 0, 0.05) << i << " in one of " << id;
      updates_[NameOf(k, update->tags[0])] = {id, std::move(values), is_merge, update->began_at};
    }
  }

  // Replays the steps that have led to the segment's last version.
  void CheckSegment(uint32_t k, std::map<PeerId, uint64_t>* all_found) {
    GlobalWorld::Replica& first = world_.replicas.begin()->second;
    std::deque<GlobalWorld::Step> steps;
    for (uint64_t id = first.model.VersionOf(k).id; world_.steps.contains({k, id});
         id = steps.front().message.parent.id)
      steps.push_front(world_.steps.at({k, id}));
    std::vector<double> sums(kReplicasMax);
    std::set<Name> seen;
    std::map<PeerId, uint32_t> found;
    std::vector<double> of_minority(kReplicasMax);  // the part of `sums` that may be taken back
    for (const GlobalWorld::Step& each : steps) {
      const StepMessage& step = each.message;
      const uint32_t replicas = each.replicas;
      EXPECT_LE(replicas, world_.last_id);
      if (each.begins_minority) std::ranges::fill(of_minority, 0);
      for (PeerId i = 0; i < kReplicasMax; ++i) sums[i] -= each.share_to_undo * of_minority[i];
      // The mean is over the included updates, but in training at least over the `replicas` that
      // the owner has counted.
      const size_t divisor =
          std::max<size_t>(step.tags.size() - std::ranges::count(step.tags, 0, &Tag::count),
                           step.consensus != 0 ? 0 : replicas);
      for (const Tag& tag : step.tags) {
        EXPECT_TRUE(seen.insert(NameOf(k, tag)).second) << "an update counts twice";
        if (tag.count == 0) continue;
        const Update& update = updates_.at(NameOf(k, tag));
        found[update.sender] = std::max(found[update.sender] + 1, tag.count);
        for (PeerId i = 0; i < kReplicasMax; ++i) {
          sums[i] += update.values[i] / static_cast<double>(divisor);
          if (each.is_minority) of_minority[i] += update.values[i] / static_cast<double>(divisor);
        }
      }
    }
    CheckMissingUpdates(k, steps);
    for (const auto& [id, count] : found) (*all_found)[id] += count;
    const uint64_t offset = world_.layout.segments[k].first;
    for (PeerId i = 0; i < kReplicasMax; ++i)
      EXPECT_NEAR(first.x[offset + i] - start_[offset + i], sums[i], 0.05) << "weight " << i;
  }

  // An update may be missing from the model's `history` only if it has entered a branch that has
  // lost, if it was a merge into such a branch, or if it was very late. And a merge may claim to
  // bring back only updates that are missing.
  void CheckMissingUpdates(uint32_t k, const std::deque<GlobalWorld::Step>& history) const {
    std::set<Name> in_any_branch;
    for (const auto& [key, step] : world_.steps) {
      for (const Tag& tag : step.message.tags) {
        if (key.first != k) break;
        if (tag.count != 0) {
          in_any_branch.insert(NameOf(k, tag));
          continue;
        }
        const Update& update = updates_.at(NameOf(k, tag));
        EXPECT_TRUE(update.is_merge ||
                    StepsBetween(update.began_at, step.message) >= kStepsRemembered)
            << "a punctual update of replica " << update.sender << " was dropped";
      }
    }
    std::set<Name> settled = in_any_branch;
    for (const auto& [key, step] : world_.steps) {
      for (const Tag& tag : step.message.tags) settled.insert(NameOf(key.first, tag));
    }
    for (const auto& [name, update] : updates_) {
      if (std::get<0>(name) != k || !world_.replicas.contains(update.sender)) continue;
      EXPECT_TRUE(settled.contains(name))
          << "an update of replica " << update.sender << " has vanished";
    }
    for (const GlobalWorld::Step& step : history) {
      for (const Tag& tag : step.message.tags) {
        const auto first = in_any_branch.lower_bound({k, tag.sender, 0});
        EXPECT_LE(tag.count, std::distance(first, in_any_branch.upper_bound(NameOf(k, tag))))
            << "a merge claims updates that no branch has had";
      }
    }
  }

  // How many steps lie on the branch of `last`, between the version `training` and that step.
  size_t StepsBetween(uint64_t training, const StepMessage& last) const {
    size_t count = 0;
    for (Version at = last.parent;
         at.training > training && world_.steps.contains({last.segment, at.id}); ++count)
      at = world_.steps.at({last.segment, at.id}).message.parent;
    return count;
  }

  GlobalWorld& world_;
  std::vector<float> start_;
  std::map<Name, Update> updates_;
  std::map<PeerId, uint64_t> trained_;     // steps
  std::map<PeerId, uint64_t> sent_steps_;  // summed over the segments
  std::map<PeerId, uint64_t> sent_updates_;
};

// Runs the world of that seed through six random faults, and checks its accounts.
void AuditRandomFaults(uint64_t seed) {
  SCOPED_TRACE("WEIGHTMESH_TEST_SEED=" + std::to_string(seed));
  const std::vector<uint64_t> sites[] = {{0}, {1, 2}, {0}, {1, 2, 1, 0, 3, 2}};
  GlobalWorld world(2 + seed % 7 + seed % 2 * 3, seed, 2048, sites[seed % 4]);
  Audit audit(&world);
  world.interleaves = seed % 3 != 0;
  for (int fault = 0; fault < 6; ++fault) {
    world.RunFor(1 + 10 * world.Uniform());
    world.Disturb();
  }
  world.faults = 0;
  world.RunFor(40);
  audit.Close();
  // The last 50 steps are 10 of those 40 s, by when all replicas have recovered.
  audit.ExpectTrueDivisorFrom(world.step - 50);
  // A step during a fault or its recovery (`disturbed_steps`) may weigh anything from 0 to 2.
  for (uint32_t segment = 0; segment < world.layout.count(); ++segment)
    EXPECT_NEAR(audit.WeightedSteps(segment), world.step, world.disturbed_steps + 0.5);
}

TEST(SimGlobalBooks, AfterAnyFaultsEachUpdateIsInTheModelOnceOrCountsAsDropped) {
  for (uint64_t k = 0; k < FromEnvironment("WEIGHTMESH_GLOBAL_SEEDS", 30) && !HasFailure(); ++k)
    AuditRandomFaults(TestSeed() + k);
}

// In these worlds a site's delegate holds an ordinary update and a merge that the owner will drop.
TEST(SimGlobalBooks, AMergeThatIsDroppedTakesNoOtherUpdateOfItsSiteWithIt) {
  for (const uint64_t seed : {32251, 40357}) AuditRandomFaults(seed);
}

// Replica 1's datagrams are 0.5 s late.
TEST(SimGlobalBooks, EachStepOfNReplicasWeighsOneNthAlthoughOneIsLate) {
  for (const uint64_t site : {0, 1}) {
    GlobalWorld world(6, TestSeed(), 2048, {site, 2 * site});
    Audit audit(&world);
    world.replicas.at(1).delay = 0.5;
    world.RunFor(30);
    EXPECT_EQ(audit.Close(), 0);
    for (uint32_t k = 0; k < world.layout.count(); ++k) {
      for (PeerId id = 1; id <= 6; ++id)
        EXPECT_NEAR(audit.WeightedSteps(k, id), world.step / 6.0, 0.05) << id;
    }
  }
}

// A replica that waits for a lost outer step to be resent may look idle to the owner. The owner
// then divides by fewer than n for a few exchanges. So lost datagrams add a little weight, but must
// never take any away.
TEST(SimGlobalBooks, DespiteLostDatagramsEachStepWeighsAtLeastOneNth) {
  for (const uint64_t site : {0, 1}) {
    GlobalWorld world(6, TestSeed(), 2048, {site, 2 * site});
    Audit audit(&world);
    world.faults = 0.02;
    world.RunFor(60);
    world.faults = 0;
    EXPECT_EQ(audit.Close(), 0);
    for (uint32_t k = 0; k < world.layout.count(); ++k) {
      for (PeerId id = 1; id <= 6; ++id)
        EXPECT_GE(audit.WeightedSteps(k, id), world.step / 6.0 - 0.05) << id;
      EXPECT_LE(audit.WeightedSteps(k), 1.1 * world.step);
    }
  }
}

// A side of m replicas gives each step the weight 1/m. The merge then weighs that side by m/n. One
// exchange of up to three steps can come between the partition's end and the merge. Only the
// winning branch has that exchange, so it loses m/n of its weight 1/n. That gives `lost_max`.
TEST(SimGlobalBooks, AfterAPartitionInWhichBothSidesSyncEachStepWeighsOneNth) {
  for (const PeerId minority : {1, 2, 3}) {
    SCOPED_TRACE(minority);
    GlobalWorld world(6, TestSeed(), 2048);
    Audit audit(&world);
    world.RunFor(5);
    // Cuts off the replicas 1 to `minority` while no update is in flight. With 0 it reunites them.
    world.PartitionAtRest(minority);
    world.RunFor(20);
    world.PartitionAtRest(0);
    world.RunFor(20);
    EXPECT_EQ(audit.Close(), 0);
    const double lost_max = 3 / 6.0 * static_cast<double>(minority) / 6;
    for (uint32_t k = 0; k < world.layout.count(); ++k) {
      for (PeerId id = 1; id <= 6; ++id) {
        EXPECT_LE(audit.WeightedSteps(k, id), world.step / 6.0 + 0.05) << id;
        EXPECT_GE(audit.WeightedSteps(k, id), world.step / 6.0 - lost_max) << id;
      }
    }
  }
}

// An owner that is cut off gives its own steps the weight 1. The others make no step of that
// segment meanwhile, so they have no branch to merge, and their updates of the same steps enter
// afterwards.
TEST(SimGlobalBooks, EachStepWeighsOneNthAlthoughTheOthersHaveWaitedForALoneOwner) {
  constexpr double kCutSteps = 20;  // 4 s, which is too short for the others to replace the owner
  for (const PeerId count : {2, 4, 7}) {
    SCOPED_TRACE(count);
    GlobalWorld world(count, TestSeed(), 2048);
    Audit audit(&world);
    world.RunFor(10);
    const PeerId owner = world.replicas.at(1).protocol.context().membership.owners()[0];
    GlobalWorld::Replica& lone = world.replicas.at(owner);
    // Replicas on different sides cannot talk. Only the owner is told of the partition.
    lone.side = 1;
    world.ShowMembership(&lone);
    world.RunFor(kCutSteps * GlobalWorld::kTicksOfStep * GlobalWorld::kTick);
    lone.side = 0;
    world.ShowMembership(&lone);
    world.RunFor(20);
    audit.Close();
    // The update that spans each end of the cut has up to three steps, hence the tolerance.
    for (PeerId id = 1; id <= count; ++id) {
      EXPECT_NEAR(audit.WeightedSteps(0, id), world.step / static_cast<double>(count),
                  id == owner ? 3 : 0.05)
          << id;
    }
  }
}

TEST(SimGlobalBooks, LostDatagramsAndJoinsCostNoUpdate) {
  for (const uint64_t site : {0, 1}) {
    GlobalWorld world(6, TestSeed(), 2048, {site, 2 * site});
    Audit audit(&world);
    world.faults = 0.02;
    world.RunFor(20);
    world.Add(/*joins=*/true);
    world.RunFor(20);
    world.faults = 0;
    EXPECT_EQ(audit.Close(), 0);
    EXPECT_TRUE(world.problems.empty());
  }
}

// The adaptive outer optimizer would amplify these updates, because they do not agree.
TEST(SimGlobalBooks, AnOwnerThatHasTakenNoStepYetAddsNoMomentum) {
  GlobalWorld world(3, TestSeed(), 1 << 14);
  Audit audit(&world);
  world.RunFor(5);
  world.Add(/*joins=*/true);
  GlobalWorld::Replica& joiner = world.replicas.at(4);
  joiner.trains = false;
  world.RunFor(20);
  EXPECT_GT(std::ranges::count(joiner.protocol.context().membership.owners(), 4), 0);
  EXPECT_EQ(audit.Close(), 0);
}

// The protocol checks the timeouts of at most kBatchMax segments in each tick of its timer.
TEST(SimGlobalBooks, AModelOfMoreSegmentsThanATickLooksAtOutlivesLossesAHangAndAJoin) {
  GlobalWorld world(3, TestSeed(), 5 * RoundRobin::kBatchMax * 1024, {0}, 1, /*owners=*/1000);
  ASSERT_GT(world.layout.count(), 3 * RoundRobin::kBatchMax);
  Audit audit(&world);
  world.datagram_bytes = 1 << 18;
  world.faults = 0.02;
  world.RunFor(1);
  world.replicas.at(1).hangs_until = world.now() + 2;
  world.Add(/*joins=*/true);
  world.RunFor(2);
  world.faults = 0;
  world.RunFor(1);
  world.trains = false;
  world.RunFor(30);
  audit.Close();
}

TEST(SimGlobalBooks, EachReplicaCountsByItsSamples) {
  for (const uint64_t site : {0, 1}) {
    for (const double faults : {0.0, 0.03}) {
      GlobalWorld world(4, TestSeed(), 2048, {site, 2 * site});
      SCOPED_TRACE(testing::Message() << "site " << site << ", faults " << faults);
      Audit audit(&world);
      const std::map<PeerId, double> samples = {{1, 1}, {2, 1}, {3, 2}, {4, 12}};
      for (auto& [id, replica] : world.replicas) replica.samples = samples.at(id);
      world.faults = faults;
      world.RunFor(40);
      world.faults = 0;
      ASSERT_EQ(world.RunConsensus(), 4);
      const auto steps = static_cast<double>(world.step);
      for (uint32_t k = 0; k < world.layout.count(); ++k) {
        for (const auto& [id, own] : samples)
          EXPECT_NEAR(audit.WeightedSteps(k, id) / steps, own / 16, faults == 0 ? 0.001 : 0.05);
      }
    }
  }
}

TEST(SimGlobalBooks, TheOthersCountInFullOnceTheReplicaWithMostSamplesIsLost) {
  GlobalWorld world(3, TestSeed(), 2048);
  Audit audit(&world);
  for (auto& [id, replica] : world.replicas) replica.samples = id == 3 ? 14 : 1;
  world.RunFor(10);
  world.Kill(3);
  world.RunFor(10);
  ASSERT_EQ(world.RunConsensus(), 2);
  const double before = audit.WeightedSteps(0), first_step = static_cast<double>(world.step);
  world.trains = true;
  world.RunFor(20);
  ASSERT_EQ(world.RunConsensus(), 2);
  EXPECT_NEAR(audit.WeightedSteps(0) - before, static_cast<double>(world.step) - first_step, 0.5);
}

// As in the next test, one link takes about 100 of the others' exchanges for the model.
TEST(SimGlobalBooks, ARunThatNeedsAllUpdatesSyncsAsRarelyAsItsSlowestLinkRequires) {
  for (const uint64_t site : {0, 1}) {
    for (const bool is_uplink : {false, true}) {
      GlobalWorld world(5, TestSeed(), 1 << 14, {site, 2 * site});
      SCOPED_TRACE(testing::Message() << "site " << site << ", uplink " << is_uplink);
      world.terms.needs_all_updates = true;
      Audit audit(&world);
      GlobalWorld::Replica& slow = world.replicas.at(1);
      slow.protocol.updates().CountAllAsLate();
      world.RunFor(0.15);
      (is_uplink ? slow.uplink_rate : slow.downlink_rate) = is_uplink ? 1600 : 400;
      world.RunFor(350);
      EXPECT_GT(slow.protocol.context().counts.updates, 15);
      EXPECT_GT(world.replicas.at(2).protocol.context().counts.updates,
                3 * slow.protocol.context().counts.updates);
      slow.uplink_rate = slow.downlink_rate = INFINITY;
      world.RunFor(60);
      EXPECT_EQ(audit.Close(), 0);
    }
  }
}

// Replica 1's downlink carries the 8-bit model of 16 KiB in about 15 exchanges of the others, or in
// about 100. Owners drop an update that is more than 64 exchanges old (kStepsRemembered).
TEST(SimGlobalBooks, LateUpdatesEnterAndVeryLateOnesAreDroppedOpenly) {
  for (const uint64_t site : {0, 1}) {
    for (const bool is_very_late : {false, true}) {
      GlobalWorld world(5, TestSeed(), 1 << 14, {site, 2 * site});
      Audit audit(&world);
      GlobalWorld::Replica& slow = world.replicas.at(1);
      // The replica then counts as slow from the start, so that nobody waits for it.
      slow.protocol.updates().CountAllAsLate();
      world.RunFor(0.15);
      slow.downlink_rate = is_very_late ? 400 : 3000;
      world.RunFor(150);
      const Counters counts = slow.protocol.context().counts;
      world.RunFor(200);
      const Counters& now = slow.protocol.context().counts;
      // An update is *settled* once it is included (`updates`) or dropped.
      EXPECT_GT(now.settled_updates, counts.settled_updates + 15);
      // With sites a late update is up to 43 exchanges old, and after a timeout a rare one passes
      // the limit. Close confirms the age of each one that was dropped.
      const uint64_t included = now.updates - counts.updates;
      const uint64_t dropped = now.dropped_updates - counts.dropped_updates;
      if (is_very_late) {
        EXPECT_EQ(included, 0);
      } else {
        EXPECT_LE(dropped, site == 0 ? 0 : included / 50);
      }
      EXPECT_EQ(world.problems.contains({1, SyncProblem::kDropped}), is_very_late);
      slow.downlink_rate = INFINITY;
      world.RunFor(20);
      EXPECT_EQ(audit.Close(), now.dropped_updates) << "the others lose none";
    }
  }
}

}  // namespace
}  // namespace weightmesh::client::global::books_test
