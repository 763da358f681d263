// Tests in the simulator how daemons carry the datagrams of a global model (daemon/core/mail). The
// trainers send as much as they can. The daemons must fill each link without long queues, and a
// slow or hung receiver must not delay the others.
//
// With "auto", replicas send their weight updates as such datagrams, and gossip *rounds* are empty:
// they only keep the replicas in step. In Mode::kLockstep each step waits for its round, normally
// up to a deadline of 5 s. A *site* is a group of machines that share one slow uplink.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <deque>

#include "tests/sim/linked_mesh.h"
#include "tests/sim/trainers/mail_trainer.h"
#include "tests/testing/environment.h"

namespace weightmesh::sim::mail_test {
namespace {

using ::testing::IsEmpty;

// The usual link rate, in bytes a second.
constexpr double kRate = 200e3;
constexpr int kSeconds = 10;

// The routers lose nothing, so a queue shows all that the senders put into it.
SimLink LinkOf(double rate) { return {rate, absl::Microseconds(250), absl::Seconds(30)}; }

SimOptions Machines(uint32_t count) {
  SimOptions options = OptionsOf({.replicas = count, .model_bytes = 4, .mode = Mode::kOverlap});
  options.links.assign(count, LinkOf(kRate));
  options.run.counts_steps = options.copies_first = true;
  options.run.engine = attach::Engine::kGlobal;
  options.step = absl::Seconds(1);
  options.seed = TestSeed();
  return options;
}

SimOptions TwoSites(uint32_t north, uint32_t south, double uplink_rate) {
  SimOptions options = Machines(north + south);
  options.sites.assign(north, "north");
  options.sites.resize(north + south, "south");
  options.uplinks = {{"north", LinkOf(uplink_rate)}, {"south", LinkOf(uplink_rate)}};
  return options;
}

// A running mesh in which each trainer has a mailbox (`boxes`) that floods all others.
struct Post {
  explicit Post(SimOptions options, uint32_t datagram_bytes = 5000) : sim(std::move(options)) {
    sim.Watch(&warnings);
    sim.StartAll();
    EXPECT_TRUE(RunUntilAll(&sim, absl::Minutes(1), Trains));
    for (uint32_t k = 0; k < sim.trainers(); ++k)
      boxes.emplace_back(&sim, sim.trainer(k), datagram_bytes);
    sim.RunFor(absl::Seconds(kSeconds));
  }
  ~Post() { EXPECT_EQ(sim.Audit(), ""); }

  // Counts the traffic anew for `seconds`. Returns the mean delay of a control packet from the
  // first node to the last.
  absl::Duration Measure(int seconds = kSeconds) {
    measured_seconds = seconds;
    for (MailTrainer& box : boxes) box.bytes_from().clear();
    absl::Duration delays;
    for (int k = 0; k < 10 * seconds; ++k) {
      sim.RunFor(absl::Milliseconds(100));
      delays += sim.network().PacketDelay(0, sim.nodes() - 1);
    }
    return delays / (10 * seconds);
  }
  // The rate in the last Measure, as a multiple of kRate, from one box to those from `first` to
  // `last`.
  double Rate(size_t from, size_t first, size_t last) {
    uint64_t bytes = 0;
    for (size_t k = first; k <= last; ++k) bytes += boxes[k].bytes_from()[boxes[from].id()];
    return static_cast<double>(bytes) / measured_seconds / kRate;
  }

  int measured_seconds = kSeconds;
  Warnings warnings;
  Simulator sim;
  std::deque<MailTrainer> boxes;
};

// A sender's rate swings as its congestion control probes the link: over ten seconds, by 0.1 of the
// link either way, and by more with large datagrams. So the share is required of the mean of all
// senders over a minute, and a single sender may fall 0.1 short of it.
TEST(SimMail, FillsTheLinkAndKeepsItsQueueShort) {
  for (const auto& [bytes, share] : {std::pair(5000U, 0.8), std::pair(64000U, 0.6)}) {
    Post post(Machines(12), bytes);
    // The queue may hold 0.15 s of data, plus three datagrams.
    EXPECT_LT(post.Measure(/*seconds=*/60), absl::Seconds(0.15 + 3 * bytes / kRate));
    double sum = 0;
    for (size_t sender = 0; sender < 12; ++sender) {
      const double rate = post.Rate(sender, 0, 11);
      EXPECT_GT(rate, share - 0.1) << "sender " << sender;
      sum += rate;
    }
    EXPECT_GT(sum / 12, share);

    EXPECT_THAT(post.warnings.lines(), IsEmpty());
  }
}

TEST(SimMail, ASiteSharesItsUplinkAndStaysFastWithin) {
  Post post(TwoSites(8, 3, kRate / 2));
  EXPECT_LT(post.Measure(), absl::Milliseconds(500));
  for (size_t k = 0; k < 8; ++k) {
    // Eight senders share an uplink of kRate / 2. Each must get 70 % of its part of that, and still
    // send at 70 % of kRate within its site.
    EXPECT_GT(post.Rate(k, 8, 10), 0.7 / 2 / 8);
    EXPECT_GT(post.Rate(k, 0, 7), 0.7);
    for (size_t other = 0; other < post.boxes.size(); ++other) {
      const auto& membership = post.boxes[k].membership();
      const auto member = std::ranges::find(membership, post.boxes[other].id(), &mail::Member::id);
      ASSERT_NE(member, membership.end());
      EXPECT_EQ(member->site, Hash64(post.sim.options().sites[other]));
    }
  }
  EXPECT_THAT(post.warnings.lines(), IsEmpty());
}

TEST(SimMail, FindsSitesThatHaveNoNames) {
  SimOptions options = TwoSites(4, 4, kRate / 4);
  options.names_sites = false;
  Post post(options);
  post.sim.RunFor(absl::Seconds(2 * kSeconds));
  EXPECT_LT(post.Measure(), absl::Milliseconds(500));
  EXPECT_GT(post.Rate(0, 0, 3), 0.7);
  EXPECT_THAT(post.warnings.lines(), IsEmpty());
}

TEST(SimMail, ASlowLinkHoldsNoOtherUp) {
  SimOptions options = Machines(8);
  options.links[0] = LinkOf(kRate / 10);
  Post post(options);
  // Over 10 s a sender's rate varies by chance between 0.77 and 0.92, around a mean of 0.85.
  post.Measure(/*seconds=*/60);
  for (size_t k = 1; k < 8; ++k) {
    EXPECT_GT(post.Rate(k, 1, 7), 0.8);
    // Seven senders share the slow link of kRate / 10, and each must get half of its part.
    EXPECT_GT(post.Rate(k, 0, 0), 0.05 / 7);
  }
  EXPECT_THAT(post.warnings.lines(), IsEmpty());
}

TEST(SimMail, AnEmptyRoundDoesNotWaitBehindTheDatagramsOfASlowLink) {
  SimOptions options = Machines(8);
  options.run.mode = Mode::kLockstep;
  options.links[0] = LinkOf(kRate / 10);
  Post post(options, 20'000);
  const uint64_t before = post.sim.trainer(1).steps();
  post.sim.RunFor(absl::Seconds(60));
  EXPECT_GE(post.sim.trainer(1).steps() - before, 45);  // a step takes a second
}

TEST(SimMail, AReplicaThatIsLeftOutDoesNotRunAheadOfOthersThatWaitForTheirLinks) {
  SimOptions options = Machines(3);
  options.run.mode = Mode::kLockstep;
  Post post(options);
  // A replica is *left out* if its link is too slow for the others to wait for its updates. Its
  // trainer reports that, and a report counts only if `parameters` is not 0.
  post.boxes[0].Report({.parameters = 1, .is_left_out = 1});
  post.sim.trainer(1).Stop();
  post.sim.trainer(2).Stop();
  const uint64_t before = post.sim.trainer(0).steps();
  post.sim.RunFor(absl::Minutes(1));
  EXPECT_LE(post.sim.trainer(0).steps() - before, 2);
}

// *Marks* are a few numbers that the replicas share through the rounds.
TEST(SimMail, AllGetTheMarksOfAReplicaWhosePullsAreLate) {
  SimOptions options = Machines(4);
  options.run.mode = Mode::kLockstep;
  Post post(options);
  post.sim.trainer(3).set_mark(42);
  post.sim.RunFor(absl::Seconds(5));
  post.sim.trainer(3).Stop();
  post.sim.RunFor(absl::Seconds(30));
  for (uint32_t k = 0; k < 3; ++k) EXPECT_EQ(post.sim.trainer(k).heard_mark(), 42U);
}

// Timers that fire late are the sign of overload. An overloaded daemon with at least 12 peers waits
// longer than the deadline, here for more than 15 s.
TEST(SimMail, InAnOverloadedCrowdNobodyRunsAheadOfALateReplica) {
  for (const bool is_overloaded : {false, true}) {
    SimOptions options = Machines(13);
    options.run.mode = Mode::kLockstep;
    options.step = absl::Milliseconds(100);
    options.timer_delay = absl::Milliseconds(is_overloaded ? 50 : 0);
    Simulator sim(options);
    sim.StartAll();
    ASSERT_TRUE(RunUntilAll(&sim, absl::Minutes(1), Trains));
    sim.RunFor(absl::Seconds(20));
    sim.trainer(0).Stop();
    sim.RunFor(absl::Seconds(3));
    const uint64_t before = sim.trainer(1).steps();
    sim.RunFor(absl::Seconds(12));
    EXPECT_EQ(sim.trainer(1).steps() == before, is_overloaded);
  }
}

// A daemon keeps published weights (a *snapshot*) for up to 4.5 s, until their reader has pulled
// them. Keeping them for the stopped replica would block trainer 1 during the 4 s that are
// measured.
TEST(SimMail, NobodyKeepsASnapshotForAReplicaThatIsLeftOut) {
  SimOptions options = Machines(3);
  options.run.mode = Mode::kLockstep;
  options.step = absl::Milliseconds(100);
  Post post(options);
  post.boxes[0].Report({.parameters = 1, .is_left_out = 1});
  post.sim.RunFor(absl::Seconds(5));
  post.sim.trainer(0).Stop();
  const uint64_t before = post.sim.trainer(1).steps();
  post.sim.RunFor(absl::Seconds(4));
  EXPECT_GE(post.sim.trainer(1).steps() - before, 7);
}

TEST(SimMail, ATrainerThatHangsAndADaemonThatStopsHoldNoOtherUp) {
  Post post(Machines(5));
  post.boxes[3].Hang();
  post.sim.node(4).Stop();
  post.Measure();
  EXPECT_GT(post.Rate(0, 1, 2), 0.75);
  post.sim.node(4).Resume();
}

TEST(SimMail, GoesOnAfterAPartition) {
  for (const int seconds : {1, 4, 60}) {
    Post post(Machines(3));
    post.sim.Part([](uint32_t a, uint32_t b) { return a + b == 1; });  // only nodes 0 and 1
    post.sim.RunFor(absl::Seconds(seconds));
    post.sim.Part(nullptr);
    post.sim.RunFor(absl::Seconds(30));
    post.Measure();
    // Each sender divides its link between two peers, so 0.5 would be the full rate.
    EXPECT_GT(post.Rate(0, 1, 1), 0.3) << seconds;
    EXPECT_GT(post.Rate(1, 0, 0), 0.3) << seconds;
  }
}

TEST(SimMail, GoesOnWithADaemonThatHasRestarted) {
  SimOptions plain = Machines(3);
  plain.run.counts_steps = plain.copies_first = false;  // the simulated joiner tells no steps
  plain.run.engine = attach::Engine::kGossip;
  Post post(plain);
  post.sim.node(2).Kill();
  post.sim.node(2).Start();
  post.sim.RunFor(absl::Seconds(1));
  SimTrainer& again = post.sim.AddTrainer(2, 2, [&](TrainerOptions* options) {
    options->name = post.sim.trainer(2).name();
    options->joins = true;
  });
  again.Start();
  ASSERT_TRUE(post.sim.RunUntil([&] { return Trains(again); }, absl::Minutes(1)));
  post.boxes.emplace_back(&post.sim, again, 5000);
  post.Measure();
  // Box 3 is the new mailbox on node 2. With two peers, 0.5 would be the full rate.
  EXPECT_GT(post.Rate(0, 3, 3), 0.3);
  EXPECT_GT(post.Rate(3, 0, 0), 0.3);
}

// A trainer and its daemon pass datagrams through the slots of a *window* of shared memory, and
// talk in *notes*. A drain makes trainer 3 leave the run. Trainer 2 names a slot that does not
// exist, so it loses its window, but stays a member.
TEST(SimMail, ADrainAndAFalseNoteFreeTheWindow) {
  Post post(Machines(4));
  post.sim.node(3).Drain(absl::Seconds(30), /*ends=*/false);
  post.boxes[2].Post({.kind = mail::Note::Kind::kRead, .slot = mail::kSlotsMax});
  post.sim.RunFor(absl::Seconds(20));
  EXPECT_TRUE(post.sim.node(3).drained());
  EXPECT_TRUE(post.boxes[3].is_freed());
  EXPECT_TRUE(post.boxes[2].is_freed());
  EXPECT_EQ(post.boxes[0].membership().size(), 3U);
  post.Measure();
  EXPECT_GT(post.Rate(0, 1, 1), 0.8);
}

// A *shortfall* is the daemon's report that weights fail to arrive. Empty rounds carry none.
TEST(SimMail, MissedEmptyRoundsAreNoShortfall) {
  Post post(Machines(2));
  post.sim.trainer(1).Stop();
  post.sim.RunFor(absl::Minutes(1));
  EXPECT_GT(post.sim.StatisticsOf(0).pulls[static_cast<size_t>(Outcome::kLate)], 5U);
  EXPECT_EQ(post.sim.node(0).core().Stats("").front().shortfall, "");
}

}  // namespace
}  // namespace weightmesh::sim::mail_test
