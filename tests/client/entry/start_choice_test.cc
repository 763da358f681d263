// Tests which checkpoint a job resumes from (client/src/entry/start_choice.h). Each row of a table
// describes how a job ended and which file each machine then holds, and gives the choice that the
// next start must make.
//
// A *founder* is a replica that takes part in the start, and its Disk says what it holds. A *job*
// stays the same across resumes, so files of kOther and kThird are leftovers of other experiments.
// Each start of a job is a *run*. A founder's *entry* is its request to the daemons, which compare
// only steps when they pick the weights to copy. If the choice differs from theirs, the founders
// enter again.
#include "client/src/entry/start_choice.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <numeric>
#include <optional>
#include <random>
#include <ranges>
#include <string>
#include <tuple>
#include <vector>

namespace weightmesh::client::start_choice_test {
namespace {

constexpr uint64_t kJob = 1;
constexpr uint64_t kOther = 2;
constexpr uint64_t kThird = 3;
constexpr uint64_t kNow = 1000;
constexpr uint64_t kEarlier = 500;
constexpr uint64_t kLater = 2000;
constexpr uint64_t kRequest = 77;
constexpr uint64_t kStartOverStep = uint64_t{1} << 46;

// The methods describe special cases:
// - First: the user has started the job on this machine.
// - OfRun: a run with the present name has written the file.
// - OfOldRelease: release 0.5, which stored no job id, has written the file.
// - AloneFrom: the replica was cut off from that step on. Its later steps count a quarter.
// - Quantized: the replica has trained from an 8-bit copy of the model. Its steps count half.
// - Named: the script has asked for this file, such as a base model.
// - Asks: the user now asks to *start over*, which ignores the checkpoints.
// - StartedOver: such a request has begun the file's job.
struct Disk : weightmesh_holder {
  Disk With(uint64_t weightmesh_holder::*field, uint64_t value = 1) const {
    Disk changed = *this;
    changed.*field = value;
    return changed;
  }
  Disk First() const { return With(&Disk::is_first); }
  Disk OfRun() const { return With(&Disk::is_of_run); }
  Disk OfOldRelease() const { return With(&Disk::job_is_guessed); }
  Disk AloneFrom(uint64_t from) const { return With(&Disk::shared_step, from); }
  Disk Quantized() const { return With(&Disk::is_quantized); }
  Disk Named() const { return With(&Disk::holds, WEIGHTMESH_HOLDS_NAMED_FILE); }
  Disk Unusable() const { return With(&Disk::holds, WEIGHTMESH_HOLDS_UNUSABLE); }
  Disk StartedOver() const { return With(&Disk::started_over, kRequest); }
  Disk Asks(uint64_t request = kRequest) const { return With(&Disk::starts_over, request); }
};

Disk Empty() { return Disk{}.With(&Disk::struct_size, sizeof(weightmesh_holder)); }

Disk File(uint64_t job, uint64_t step, uint64_t saved_at = kNow) {
  Disk disk = Empty();
  disk.holds = WEIGHTMESH_HOLDS_CHECKPOINT;
  disk.job = job;
  disk.step = disk.shared_step = step;
  disk.saved_at_ms = saved_at;
  return disk;
}

Disk Damaged() { return Empty().Unusable(); }
// Weights that the script itself has loaded.
Disk Loaded(uint64_t step) { return File(0, step, 0).With(&Disk::holds, WEIGHTMESH_HOLDS_WEIGHTS); }

struct Row {
  std::string situation;
  std::vector<Disk> disks;
  weightmesh_start_verdict verdict;
  // One letter for each founder: 'B' has the best file, 'k' keeps its step, and 'y' yields, which
  // means that its file does not count.
  std::string roles = {};
};

// The files that each way of ending a job leaves behind.
std::vector<Row> Endings() {
  const auto resumes = WEIGHTMESH_RESUME;
  const Disk end = File(kJob, 300);
  return {
      {"finished or stopped, or one shared path", {end.First(), end, end}, resumes, "BBB"},
      {"SIGTERM or Ctrl-C", {File(kJob, 298).First(), end, File(kJob, 299)}, resumes, "kBk"},
      {"a crash before one has written", {Empty().First(), File(kJob, 90), end}, resumes, "ykB"},
      {"a slow machine ended last", {end.First(), File(kJob, 320).Quantized()}, resumes, "By"},
      {"only it has a file", {Empty().First(), end.Quantized()}, resumes, "yB"},
      {"or the other is far behind", {File(kJob, 50).First(), end.Quantized()}, resumes, "kB"},
      {"a crash before any write", {Empty().First(), Empty()}, WEIGHTMESH_BEGIN, "yy"},
      {"one ended earlier", {File(kJob, 50, kEarlier).First(), end, end}, resumes, "kBB"},
      {"the earlier one's clock is ahead", {File(kJob, 50, kLater), end}, resumes, "kB"},
      {"one missed the last resumes", {File(kJob, 50, kEarlier).OfRun(), end}, resumes, "kB"},
      {"a partition", {File(kJob, 700).AloneFrom(50).First(), end, end}, resumes, "yBB"},
      {"a partition, at equal steps", {end.AloneFrom(50), end}, resumes, "yB"},
      {"one survivor", {File(kJob, 400).AloneFrom(295), end, end}, resumes, "Bkk"},
  };
}

// Some machines hold files of other jobs. The job of the newest file wins, unless another job has
// as many files, or the first machine's. OfRun settles such a dispute, and vetoes a job without it.
std::vector<Row> OtherJobs() {
  const auto resumes = WEIGHTMESH_RESUME;
  const auto unclear = WEIGHTMESH_WHICH_JOB;
  const Disk end = File(kJob, 300);
  const Disk old = File(kOther, 900, kEarlier);
  const Disk old_release = end.OfOldRelease();
  return {
      {"a higher step", {end.First(), end, old}, resumes, "BBy"},
      {"a lower step", {end.First(), end, File(kOther, 9, kEarlier)}, resumes, "BBy"},
      {"the same step", {end.First(), end, File(kOther, 300, kEarlier)}, resumes, "BBy"},
      {"without a launcher", {end, end, old, File(kThird, 5, kEarlier)}, resumes, "BByy"},
      {"one token for both", {end.OfRun(), end.OfRun(), old.OfRun()}, resumes, "BBy"},
      {"the run's name tells", {end.OfRun(), old.First(), old}, resumes, "Byy"},
      {"only the run's name objects", {end.First(), end, old.OfRun()}, unclear},
      {"one against one", {end.First(), old}, unclear},
      {"one against one, with one token", {end.OfRun(), old.OfRun(), Empty()}, unclear},
      {"the other job has more files", {end.First(), old, old}, unclear},
      {"the other job is newer", {end.First(), end, File(kOther, 900, kLater)}, unclear},
      {"the other job is on the first machine", {old.First(), end, end}, unclear},
      {"0.5", {old_release, old_release}, resumes, "BB"},
      {"0.5 beside another job", {old_release, old_release, old.OfOldRelease()}, resumes, "BBy"},
      {"0.5, and one missed a resume",
       {File(kOther, 50, kEarlier).OfOldRelease().First(), old_release},
       resumes,
       "yB"},
      {"0.5, one against one", {old_release, old.OfOldRelease()}, unclear},
      {"0.5 beside a newer job", {old_release, old_release, File(kOther, 900, kLater)}, unclear},
  };
}

// Some files are damaged, or belong to another model.
std::vector<Row> Troubles() {
  const auto resumes = WEIGHTMESH_RESUME;
  const auto unusable = WEIGHTMESH_NONE_USABLE;
  const Disk end = File(kJob, 300);
  const Disk other_model = File(kOther, 900, kLater).Unusable();
  return {
      {"one is damaged", {Damaged().First(), end}, resumes, "yB"},
      {"the best is damaged", {end.Unusable(), File(kJob, 1), Damaged()}, resumes, "yBy"},
      {"one is of another model", {other_model.First(), end}, resumes, "yB"},
      {"most are of another model", {other_model, other_model, end}, WEIGHTMESH_WHICH_JOB},
      {"a new job", {Empty().First(), Empty(), Damaged()}, WEIGHTMESH_BEGIN, "yyy"},
      {"the only machine", {Damaged()}, unusable},
      {"a shared path", {other_model, other_model, other_model}, unusable},
      {"only the first has a disk", {Damaged().First(), Empty(), Empty()}, unusable},
      {"no way back to the base", {Damaged(), end.Named()}, unusable},
  };
}

// The user has asked for something, such as a named file or a fresh start.
std::vector<Row> Wishes() {
  const auto resumes = WEIGHTMESH_RESUME;
  const Disk end = File(kJob, 300);
  const Disk old = File(kOther, 900, kEarlier);
  const Disk anew = File(kThird, 20, kLater).StartedOver();
  return {
      {"start over", {Empty().Asks(), end, old, Damaged()}, WEIGHTMESH_START_OVER, "Byyy"},
      {"a restart after that", {anew.Asks(), end, end}, resumes, "Byy"},
      {"a restart before its first write", {Empty().Asks(), anew, end}, resumes, "yBy"},
      {"a restart with another model", {anew.Unusable().Asks(), end}, WEIGHTMESH_NONE_USABLE},
      {"start over again", {Empty().Asks(5), anew}, WEIGHTMESH_START_OVER, "By"},
      {"two requests", {Empty().Asks(5), Empty().Asks()}, WEIGHTMESH_WHICH_REQUEST},
      {"a checkpoint goes before the base", {old.Named(), old.Named(), end}, resumes, "yyB"},
      {"named files", {end.Named(), end.Named(), old.Named()}, resumes, "BBy"},
      {"named files in doubt", {end.Named(), old.Named(), Empty()}, resumes, "kBk"},
      {"the script has loaded more", {Loaded(301), end}, resumes, "Bk"},
      {"the script has loaded less", {Loaded(299), end}, resumes, "yB"},
  };
}

// The first entry of each founder, as the Python package makes it.
uint64_t FirstEntry(const weightmesh_holder& one) {
  if (one.starts_over != 0 && one.started_over != one.starts_over) return kStartOverStep;
  return one.holds == WEIGHTMESH_HOLDS_UNUSABLE ? 1 : one.step;
}

// The founder whose weights the daemons copy. The order of the founders is that of their names.
const weightmesh_holder& DaemonsChoice(const std::vector<weightmesh_holder>& founders) {
  return *std::ranges::max_element(founders, {}, [](const weightmesh_holder& one) {
    const bool is_foreign = one.is_of_run == 0 && one.holds != WEIGHTMESH_HOLDS_WEIGHTS;
    return std::tuple(one.entered_step == kStartOverStep, one.entered_step > 0 && !is_foreign,
                      one.entered_step);
  });
}

void ExpectRow(const Row& row, const std::vector<size_t>& order) {
  std::vector<weightmesh_holder> founders(order.size());
  for (size_t k = 0; k < order.size(); ++k) founders[k] = row.disks[order[k]];
  for (weightmesh_holder& one : founders) one.entered_step = FirstEntry(one);
  StartChoice choice = ChooseStart(founders, DaemonsChoice(founders).entered_step);
  ASSERT_EQ(choice.verdict, row.verdict);
  if (row.roles.empty()) return;
  for (size_t k = 0; k < order.size(); ++k) {
    EXPECT_EQ(choice.yields[k], row.roles[order[k]] == 'y') << "founder " << order[k];
  }
  if (row.verdict != WEIGHTMESH_BEGIN) {
    EXPECT_EQ(row.roles[order[choice.best]], 'B');
  }
  if (row.verdict != WEIGHTMESH_RESUME) {
    EXPECT_EQ(choice.enters_again, DaemonsChoice(founders).entered_step > 0);
    return;
  }
  if (choice.enters_again) {
    for (size_t k = 0; k < order.size(); ++k) {
      founders[k].entered_step = choice.yields[k] ? 0 : founders[k].step;
    }
    const auto highest = std::ranges::max_element(founders, {}, &weightmesh_holder::entered_step);
    EXPECT_EQ(row.roles[order[highest - founders.begin()]], 'B');
    EXPECT_FALSE(ChooseStart(founders, highest->entered_step).enters_again);
  } else {
    EXPECT_EQ(row.roles[order[&DaemonsChoice(founders) - founders.data()]], 'B');
  }
}

TEST(StartChoiceTest, EachRowHoldsWhateverTheMachinesAreCalled) {
  for (const std::vector<Row>& rows : {Endings(), OtherJobs(), Troubles(), Wishes()}) {
    for (const Row& row : rows) {
      SCOPED_TRACE(row.situation);
      std::vector<size_t> order(row.disks.size());
      std::iota(order.begin(), order.end(), 0);
      do {
        ExpectRow(row, order);
      } while (std::ranges::next_permutation(order).found);
    }
  }
}

TEST(StartChoiceTest, AnOrdinaryResumeNeedsOneEntry) {
  const std::vector<weightmesh_holder> founders = {File(kJob, 9).With(&Disk::entered_step, 9),
                                                   File(kJob, 8).With(&Disk::entered_step, 8),
                                                   Damaged().With(&Disk::entered_step, 1), Empty()};
  EXPECT_FALSE(ChooseStart(founders, 9).enters_again);
}

// Runs the polls, and returns the indices of their winners. Among equals the first one wins.
std::vector<size_t> Poll(const std::vector<weightmesh_holder>& founders, uint64_t run_step) {
  std::vector<size_t> winners;
  std::vector<weightmesh_holder> heard;
  while (true) {
    std::vector<std::optional<uint64_t>> offers;
    for (size_t k = 0; k < founders.size(); ++k) {
      const bool is_heard = std::ranges::contains(winners, k);
      offers.push_back(NextPoll(heard, founders[k], is_heard, founders.size(), run_step));
    }
    const auto silent = static_cast<size_t>(std::ranges::count(offers, std::optional<uint64_t>()));
    if (silent > 0) {
      EXPECT_EQ(silent, founders.size()) << "the others would wait forever";
      return winners;
    }
    winners.push_back(std::ranges::max_element(offers) - offers.begin());
    heard.push_back(founders[winners.back()]);
  }
}

TEST(StartChoiceTest, AnOrdinaryResumeNeedsTwoPollsHoweverManyMachinesItHas) {
  std::vector<weightmesh_holder> founders(64, File(kJob, 8).With(&Disk::entered_step, 8));
  founders[5] = Empty();
  founders[9] = File(kJob, 9).With(&Disk::entered_step, 9);
  EXPECT_EQ(Poll(founders, 9), (std::vector<size_t>{9, 0}));
  founders[63].job = kOther;
  EXPECT_EQ(Poll(founders, 9).size(), founders.size());
}

TEST(StartChoiceTest, ThePollsTellEachFounderWhatAllFilesTogetherWould) {
  std::vector<Disk> disks;
  for (const std::vector<Row>& rows : {Endings(), OtherJobs(), Troubles(), Wishes()}) {
    for (const Row& row : rows) disks.append_range(row.disks);
  }
  for (uint64_t seed = 0; seed < 20'000 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    std::vector<weightmesh_holder> founders(1 + random() % 5);
    for (weightmesh_holder& one : founders) {
      one = disks[random() % disks.size()];
      one.entered_step = FirstEntry(one);
    }
    const uint64_t run_step = DaemonsChoice(founders).entered_step;
    const std::vector<size_t> winners = Poll(founders, run_step);
    // The order decides among equal files, so the whole list also begins with the winners.
    std::vector<size_t> order = winners;
    for (size_t k = 0; k < founders.size(); ++k) {
      if (!std::ranges::contains(winners, k)) order.push_back(k);
    }
    std::vector<weightmesh_holder> all;
    all.reserve(order.size());
    for (const size_t k : order) all.push_back(founders[k]);
    const StartChoice expected = ChooseStart(all, run_step);
    for (size_t own = 0; own < all.size(); ++own) {
      std::vector known(std::from_range, all | std::views::take(winners.size()));
      if (own >= winners.size()) known.push_back(all[own]);
      const StartChoice choice = ChooseStart(known, run_step);
      EXPECT_EQ(choice.verdict, expected.verdict);
      EXPECT_EQ(choice.best, expected.best);
      EXPECT_EQ(choice.enters_again, expected.enters_again);
      EXPECT_EQ(choice.yields[std::min(own, winners.size())], expected.yields[own]);
    }
  }
}

// CountSteps(joiner, run) is the number of steps that a joiner's file may claim against a run that
// already trains. The weights with more steps win. Steps that were taken alone never count.
TEST(StartChoiceTest, OnlyStepsOfTheJobCountAgainstARun) {
  const Disk file = File(kJob, 300).AloneFrom(200);
  const Disk resumed = File(kJob, 0);
  const Disk fresh = Empty().With(&Disk::job, kOther);
  EXPECT_EQ(CountSteps(file, resumed), 200);
  EXPECT_EQ(CountSteps(file.Named(), resumed), 0);
  EXPECT_EQ(CountSteps(file.Named().OfRun(), resumed), 200);
  EXPECT_EQ(CountSteps(file.Unusable(), resumed), 0);
  EXPECT_EQ(CountSteps(file, fresh), 0);
  EXPECT_EQ(CountSteps(file.OfRun(), fresh), 200);
  EXPECT_EQ(CountSteps(file.OfRun(), File(kOther, 0)), 0);
  EXPECT_EQ(CountSteps(file.OfRun(), fresh.StartedOver()), 0);
  EXPECT_EQ(CountSteps(file.OfRun().StartedOver(), fresh.StartedOver()), 200);
}

TEST(StartChoiceTest, TheFunctionsRefuseWrongArguments) {
  const Disk good = File(kJob, 5);
  weightmesh_start start = WEIGHTMESH_INIT(weightmesh_start);
  uint8_t yields = 1;
  uint64_t steps = 0;
  for (const Disk& wrong : {good.With(&Disk::holds, 5), good.With(&Disk::step, UINT64_MAX),
                            good.With(&Disk::struct_size, 0)}) {
    const weightmesh_holder* const founder = &wrong;
    EXPECT_EQ(weightmesh_choose_start(&founder, 1, 5, &start, &yields), WEIGHTMESH_INVALID);
    EXPECT_EQ(weightmesh_next_poll(&founder, 1, &good, 0, 2, 5, &steps), WEIGHTMESH_INVALID);
    EXPECT_EQ(weightmesh_count_steps(&wrong, &good, &steps), WEIGHTMESH_INVALID);
  }
  const weightmesh_holder* const founder = &good;
  EXPECT_EQ(weightmesh_choose_start(&founder, 0, 5, &start, &yields), WEIGHTMESH_INVALID);
  EXPECT_EQ(weightmesh_choose_start(&founder, 1, 5, &start, &yields), WEIGHTMESH_OK);
  EXPECT_EQ(start.verdict, WEIGHTMESH_RESUME);
  EXPECT_EQ(yields, 0);
}

}  // namespace
}  // namespace weightmesh::client::start_choice_test
