// Tests how the machines of a `weightmesh run --ddp` job share a Trainer's micro-batches
// (client/src/dealing). Each machine has its own Dealer, and they exchange only encoded reports.
// The oracle is the list of batches whose training has reached the shared model.
#include "client/src/dealing/dealer.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <map>
#include <numeric>
#include <optional>
#include <random>

#include "client/src/dealing/codec.h"
#include "tests/testing/environment.h"

namespace weightmesh::client {
namespace {

using ::testing::Each;
using ::testing::ElementsAre;

constexpr uint64_t kUnsyncedSteps = 5;  // a machine's last steps, which its loss takes with it

class Job {
 public:
  struct Machine {
    Dealer dealer;
    uint64_t step = 0;
    std::map<uint64_t, Hand> hands = {};  // by step
    uint64_t busy_us = 0;
  };

  Job(JobShape given, const std::vector<uint32_t>& founders)
      : shape(std::move(given)), pass_us(shape.ranks.size(), 100'000) {
    Start(0, founders, {});
  }

  // Takes one step on that machine, and holds the votes that it wants.
  void Step(uint32_t node) {
    Machine& machine = machines.at(node);
    const Hand hand = machine.hands[machine.step] =
        machine.dealer.Take(machine.step, machine.busy_us).hand;
    ASSERT_TRUE(!hand.empty() && hand.size() % shape.ranks[node] == 0);
    std::vector<uint64_t> times;
    for (auto each = machine.hands.rbegin(); each != machine.hands.rend() && times.size() < 9;
         ++each)
      times.push_back(each->second.size() / shape.ranks[node] * pass_us[node]);
    machine.busy_us += times[0];
    ++machine.step;
    view[node].synced_step = machine.step - std::min(machine.step, kUnsyncedSteps);
    view[node].dealt_step = machine.step;
    if (machine.dealer.WantsVote(view)) Vote();
    std::ranges::sort(times);
    view[node].step_us = times[(times.size() - 1) / 2];
  }
  void RunUntil(uint64_t end) {
    for (uint64_t step = Slowest(); step < end; ++step) {
      for (auto& [node, machine] : machines) {
        if (machine.step == step) Step(node);
      }
    }
  }
  void Vote() {
    std::string bytes;
    for (auto& [node, machine] : machines) bytes += Encode(machine.dealer.MakeReport(view));
    for (auto& [node, machine] : machines) {
      ASSERT_TRUE(machine.dealer.Apply(*DecodeReports(bytes, view.size())));
      ASSERT_EQ(machine.dealer.state(), machines.begin()->second.dealer.state());
    }
    ++votes;
  }

  void Lose(uint32_t node) {
    Collect(machines.at(node), view[node].synced_step);
    machines.erase(node);
    view[node].trains = 0;
  }
  void Join(uint32_t node) {
    RunUntil(Furthest());
    const auto state = DecodeState(Encode(machines.begin()->second.dealer.state()), view.size());
    machines.emplace(node, Machine{Dealer(shape, node, Slowest(), *state, true), Slowest()});
    view[node].trains = 1;
  }
  // Writes a checkpoint, and resumes from it on `founders`.
  void Restart(const std::vector<uint32_t>& founders) {
    RunUntil(Furthest());
    const uint64_t step = Slowest();
    const Table ledger = machines.begin()->second.dealer.Ledger(step, view);
    for (const auto& [node, machine] : machines) Collect(machine, step);
    Start(step, founders, ledger);
  }
  // Averages and votes. Takes a make-up step if that is due, and returns whether it was.
  bool MakeUp() {
    for (auto& [node, machine] : machines) {
      Collect(machine, machine.step);
      machine.hands.clear();
      machine.dealer.OnAverage();
    }
    Vote();
    if (machines.begin()->second.dealer.progress().owed.empty()) return false;
    for (auto& [node, machine] : machines) {
      machine.hands[machine.step] = machine.dealer.Take(machine.step, machine.busy_us).hand;
      ++machine.step;
    }
    return true;
  }
  // Returns how often each batch has been trained on.
  std::vector<int> Finish() {
    RunUntil(shape.steps);
    while (MakeUp()) continue;
    return trained_;
  }

  uint64_t Slowest() const { return StepOf(*std::ranges::min_element(machines, {}, StepOf)); }
  uint64_t Furthest() const { return StepOf(*std::ranges::max_element(machines, {}, StepOf)); }
  std::vector<uint64_t> PassesAt(uint64_t step) const {
    std::vector<uint64_t> passes;
    passes.reserve(machines.size());
    for (const auto& [node, machine] : machines)
      passes.push_back(machine.hands.at(step).size() / shape.ranks[node]);
    return passes;
  }

  const JobShape shape;
  std::vector<uint64_t> pass_us;         // by node rank
  std::map<uint32_t, Machine> machines;  // the present ones
  std::vector<collective::MachineProgress> view;
  int votes = 0;

 private:
  static uint64_t StepOf(const std::pair<const uint32_t, Machine>& each) {
    return each.second.step;
  }

  void Start(uint64_t step, const std::vector<uint32_t>& founders, const Table& ledger) {
    const std::vector<BatchId> owed(ledger.owed.begin(), ledger.owed.end());
    const Dealer::State state = Dealer::Found(shape, step, founders, owed, ledger.repeated);
    machines.clear();
    view.assign(shape.ranks.size(), {});
    for (const uint32_t node : founders) {
      machines.emplace(node, Machine{Dealer(shape, node, step, state, false), step});
      view[node].trains = 1;
    }
  }
  void Collect(const Machine& machine, uint64_t end) {
    for (const auto& [step, hand] : machine.hands) {
      for (const BatchId batch : hand) trained_.at(batch) += step < end ? 1 : 0;
    }
  }

  std::vector<int> trained_ =
      std::vector<int>(shape.BatchesBefore(shape.steps) * shape.WorldSize());
};

TEST(Dealer, EqualMachinesKeepTheirOwnBatchesAndDoNotVote) {
  Job job({.ranks = {1, 2, 4}, .passes = 3, .epoch_batches = 7, .steps = 60}, {0, 1, 2});
  job.pass_us = {100'000, 110'000, 90'000};
  job.RunUntil(60);
  EXPECT_EQ(job.votes, 0);
  EXPECT_THAT(job.machines.at(1).hands[1], ElementsAre(22, 23, 29, 30, 36, 37));
  EXPECT_THAT(job.machines.at(1).hands[2], ElementsAre(43, 44)) << "the epoch's last step";
  EXPECT_THAT(job.machines.at(1).hands[3], ElementsAre(50, 51, 57, 58, 64, 65));
  EXPECT_THAT(job.Finish(), Each(1));
}

TEST(Dealer, FastMachinesMakeMorePasses) {
  Job job({.ranks = {1, 1, 1, 1}, .passes = 4, .epoch_batches = 400, .steps = 100}, {0, 1, 2, 3});
  job.pass_us = {400'000, 400'000, 200'000, 100'000};
  job.RunUntil(50);
  EXPECT_THAT(job.PassesAt(20), ElementsAre(2, 2, 4, 8));
  job.pass_us = {100'000, 100'000, 100'000, 100'000};
  job.RunUntil(100);
  EXPECT_THAT(job.PassesAt(90), ElementsAre(4, 4, 4, 4));
  EXPECT_THAT(job.Finish(), Each(1));
  EXPECT_LE(job.votes, 6);
}

TEST(Dealer, RemaindersRotateAlsoAmongMachinesOfDifferentSizes) {
  Job job({.ranks = {1, 2, 4, 3}, .passes = 1, .epoch_batches = 700, .steps = 700}, {0, 1, 2});
  job.RunUntil(699);
  for (const auto& [node, machine] : job.machines)
    EXPECT_NEAR(static_cast<double>(machine.busy_us), 1000 * 100'000.0, 5 * 100'000.0);
  EXPECT_LE(job.votes, 10);
}

TEST(Dealer, TheOthersReadWhatALostMachineHasNotSynced) {
  Job job({.ranks = {1, 1, 1}, .passes = 2, .epoch_batches = 120, .steps = 60}, {0, 1, 2});
  job.RunUntil(15);
  job.Lose(2);
  job.RunUntil(18);
  EXPECT_THAT(job.PassesAt(17), ElementsAre(4, 4)) << "owed batches come a few at a time";
  EXPECT_THAT(job.Finish(), Each(1));
  EXPECT_EQ(job.machines.at(0).dealer.progress().repeated, 2 * kUnsyncedSteps);
}

TEST(Dealer, ALossThatAVoteRevealsCostsNoMoreThanOneThatTheDaemonsReport) {
  Job job({.ranks = {1, 1, 1}, .passes = 2, .epoch_batches = 120, .steps = 60}, {0, 1, 2});
  job.RunUntil(15);
  job.Lose(2);
  job.view[2].trains = 1;
  job.Vote();
  job.view[2].trains = 0;
  EXPECT_THAT(job.Finish(), Each(1));
  EXPECT_EQ(job.machines.at(0).dealer.progress().repeated, 2 * kUnsyncedSteps);
}

TEST(Dealer, ALossAtTheEndIsMadeGood) {
  for (const uint64_t step : {28, 29, 30}) {
    Job job({.ranks = {2, 2}, .passes = 1, .epoch_batches = 10, .steps = 30}, {0, 1});
    job.RunUntil(step);
    job.Lose(1);
    EXPECT_THAT(job.Finish(), Each(1)) << step;
  }
}

TEST(Dealer, ALossInAMakeUpStepCostsOnlyItsShareOfThat) {
  Job job({.ranks = {1, 1, 1}, .passes = 4, .epoch_batches = 40, .steps = 30}, {0, 1, 2});
  job.RunUntil(30);
  job.Lose(2);
  ASSERT_TRUE(job.MakeUp());
  EXPECT_THAT(job.PassesAt(30), ElementsAre(10, 10));
  job.Lose(1);
  ASSERT_TRUE(job.MakeUp());
  EXPECT_THAT(job.PassesAt(31), ElementsAre(10));
  EXPECT_THAT(job.Finish(), Each(1));
}

TEST(Dealer, AMachineThatHasMissedAVoteIsToldSo) {
  Job job({.ranks = {1, 1}, .passes = 1, .epoch_batches = 10, .steps = 30}, {0, 1});
  Dealer absent = job.machines.at(1).dealer;
  job.Lose(1);
  job.Vote();
  Dealer& other = job.machines.at(0).dealer;
  const std::vector reports = {other.MakeReport(job.view), absent.MakeReport(job.view)};
  EXPECT_FALSE(absent.Apply(reports));
  EXPECT_TRUE(other.Apply(reports));
  EXPECT_EQ(other.Peek(5).hand.size(), 2);
}

TEST(Dealer, AVoteThatAnotherHasOvertakenKeepsAllItsVoters) {
  Job job({.ranks = {1, 1, 1}, .passes = 2, .epoch_batches = 100, .steps = 30}, {0, 1, 2});
  job.RunUntil(5);
  std::vector reports = {job.machines.at(1).dealer.MakeReport(job.view),
                         job.machines.at(2).dealer.MakeReport(job.view)};
  job.Vote();
  reports.push_back(job.machines.at(0).dealer.MakeReport(job.view));
  for (auto& [node, machine] : job.machines) ASSERT_TRUE(machine.dealer.Apply(reports));
  job.RunUntil(7);
  EXPECT_THAT(job.PassesAt(6), ElementsAre(2, 2, 2));
  EXPECT_THAT(job.Finish(), Each(1));
}

TEST(Dealer, ASpeedIsRightAlthoughThePassesHaveJustChanged) {
  Job job({.ranks = {1, 1, 1, 1}, .passes = 2, .epoch_batches = 100, .steps = 40}, {0, 1, 2, 3});
  job.RunUntil(10);
  for (const uint32_t node : {1, 2, 3}) job.Lose(node);
  for (uint64_t step = 11; step < 25; ++step) {
    job.RunUntil(step);
    EXPECT_EQ(job.machines.at(0).dealer.MakeReport(job.view).pass_us, 100'000) << step;
  }
}

TEST(Dealer, DamagedBytesAreRefused) {
  Job job({.ranks = {1, 1}, .passes = 1, .epoch_batches = 10, .steps = 30}, {0, 1});
  const std::string state = Encode(job.machines.at(1).dealer.state());
  const std::string report = Encode(job.machines.at(1).dealer.MakeReport(job.view));
  EXPECT_FALSE(DecodeState(state, 3) || DecodeReports(report, 1));
  for (size_t size = 1; size < state.size(); ++size)
    EXPECT_FALSE(DecodeState(state.substr(0, size), 2));
  EXPECT_FALSE(DecodeReports(report.substr(0, report.size() - 1), 2));
}

// The machines run up to 8 steps apart, change their speeds, come and go, and the job restarts.
TEST(Dealer, EveryBatchIsTrainedOnUnderAnyChurn) {
  for (uint64_t seed = TestSeed(); seed < TestSeed() + 300; ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    const auto below = [&](uint64_t limit) { return static_cast<uint32_t>(random() % limit); };
    JobShape shape{.ranks = std::vector<uint32_t>(2 + below(5)),
                   .passes = 1 + below(4),
                   .epoch_batches = 1 + below(60),
                   .steps = 120};
    for (uint32_t& each : shape.ranks) each = seed % 2 == 0 ? 1 : 1 + below(4);
    Job job(shape, {0});
    uint64_t excess_allowed = shape.WorldSize();  // the last step is filled up
    while (job.Furthest() + 1 < shape.steps) {
      const uint32_t node = below(shape.ranks.size()), event = below(200);
      if (!job.machines.contains(node)) {
        if (event >= 20) continue;
        // If no vote has seen its predecessor go, all that one's batches since the last are owed.
        const Table& table = job.machines.begin()->second.dealer.state().periods.back().table;
        if (table.machines[node].pass_us != 0)
          excess_allowed += (job.Furthest() - table.machines[node].synced_step) * shape.passes *
                            shape.WorldSize();
        job.Join(node);
        excess_allowed += 10 * shape.ranks[node];  // its steps as a guest
      } else if (event < 3 && job.machines.size() > 1) {
        job.Lose(node);
      } else if (event == 3) {
        job.pass_us[node] = 50'000 * (1 + below(8));
      } else if (event == 4) {
        job.Restart({node});
      } else if (event == 5) {
        job.Vote();
      } else if (job.machines.at(node).step < job.Slowest() + 8) {
        job.Step(node);
      }
    }
    job.RunUntil(shape.steps);
    while (job.machines.size() > 1 && below(2) == 0) {
      job.Lose(job.machines.begin()->first);
      excess_allowed += shape.WorldSize();
      if (!job.MakeUp()) break;
    }
    const std::vector<int> trained = job.Finish();
    ASSERT_EQ(std::ranges::count(trained, 0), 0);
    ASSERT_LE(std::accumulate(trained.begin(), trained.end(), size_t{0}),
              trained.size() + excess_allowed);
  }
}

}  // namespace
}  // namespace weightmesh::client
