// Tests how a daemon averages the numbers that trainers report with weightmesh_report, such as the
// loss, over the live replicas of a run.
//
// CoreHarness feeds events to one daemon's real decision logic, in a run of three nodes. A *sync*
// is the periodic message in which daemons tell each other their state. It carries the numbers of
// the sender's trainers.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <string>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/testing/core_harness.h"

namespace weightmesh {
namespace {

using testing::ElementsAre;
using testing::FieldsAre;
using testing::IsEmpty;
using testing::IsNan;
using testing_support::CoreHarness;

class RunScalarsTest : public testing::Test {
 protected:
  RunScalarsTest() { harness_.StartRun(2); }

  // Delivers a sync from node k, whose replica reports `scalars`.
  void ReceiveFrom(uint32_t k, std::vector<ReportedScalar> scalars,
                   ReplicaState state = ReplicaState::kActive) {
    SyncMessage message = harness_.MessageOf(k, state, {0, 1, 2}, true);
    message.runs[0].replicas[0].scalars = std::move(scalars);
    harness_.Step(SyncReceived{message});
  }
  // Reports `scalars` for this node's trainer, and returns what it gets back: for each name, the
  // mean and the number of replicas in it.
  std::vector<RunScalar> Report(const std::vector<ReportedScalar>& scalars) {
    ScalarsRead event;
    event.trainers[CoreHarness::kAttach] = scalars;
    harness_.Step(event);
    return harness_.Only<ShowScalars>().means;
  }
  std::vector<RunScalar> Shown() { return harness_.core().Runs().at(0).scalars; }
  std::vector<ReportedScalar> Sent() {
    return harness_.core().MakeSync().runs.at(0).replicas.at(0).scalars;
  }

  CoreHarness harness_;
};

TEST_F(RunScalarsTest, EachNameHasTheMeanOfThoseThatReportIt) {
  EXPECT_THAT(Report({}), IsEmpty());
  ReceiveFrom(1, {{"loss", 100}});
  ReceiveFrom(1, {{"loss", 2}, {"accuracy", 0.5}});
  const auto means = ElementsAre(FieldsAre("accuracy", 0.5, 1U), FieldsAre("loss", 1.5, 2U));
  EXPECT_THAT(Report({{"loss", 1}}), means);
  EXPECT_THAT(Shown(), means);
}

TEST_F(RunScalarsTest, TheOwnNumbersWaitForTheNextSync) {
  const absl::Time deadline = harness_.core().next_deadline();
  ReceiveFrom(1, {{"loss", 2}});
  Report({{"loss", 1}});
  EXPECT_EQ(harness_.actions.size(), 1U) << "only ShowScalars";
  EXPECT_EQ(harness_.core().next_deadline(), deadline);
  EXPECT_THAT(Sent(), ElementsAre(FieldsAre("loss", 1)));
}

TEST_F(RunScalarsTest, OneNanShowsInTheMean) {
  ReceiveFrom(1, {{"loss", std::nan("")}});
  EXPECT_THAT(Report({{"loss", 1}}), ElementsAre(FieldsAre("loss", IsNan(), 2U)));
}

TEST_F(RunScalarsTest, ReplicasThatAreGoneDoNotCount) {
  ReceiveFrom(1, {{"loss", 2}});
  ReceiveFrom(2, {{"loss", 6}});
  EXPECT_THAT(Report({{"loss", 1}}), ElementsAre(FieldsAre("loss", 3, 3U)));
  harness_.Step(LinkDown{CoreHarness::NodeOf(2), "reset"});
  EXPECT_THAT(Shown(), ElementsAre(FieldsAre("loss", 1.5, 2U)));
  ReceiveFrom(2, {{"loss", 6}});
  ReceiveFrom(1, {{"loss", 2}}, ReplicaState::kLeft);
  EXPECT_THAT(Shown(), ElementsAre(FieldsAre("loss", 3.5, 2U)));
  harness_.Step(TrainerGone{CoreHarness::kAttach});
  EXPECT_THAT(Shown(), ElementsAre(FieldsAre("loss", 6, 1U)));
  EXPECT_THAT(Sent(), IsEmpty());
}

TEST_F(RunScalarsTest, TheNamesOfOneReplicaDoNotDisplaceACommonOne) {
  std::vector<ReportedScalar> many;
  for (uint32_t k = 0; k < control_page::kScalarsMax; ++k) {
    AddScalar(absl::StrCat("a", k), 0, &many);
  }
  ReceiveFrom(1, many);
  ReceiveFrom(2, {{"loss", 3}});
  const std::vector<RunScalar> means = Report({{"loss", 1}});
  ASSERT_EQ(means.size(), control_page::kScalarsMax);
  EXPECT_THAT(means.back(), FieldsAre("loss", 2, 2U));
}

TEST(AddScalar, IgnoresWhatNoTrainerCanReport) {
  std::vector<ReportedScalar> scalars;
  AddScalar("loss", 1, &scalars);
  for (const char* name : {"loss", "", "a\nb", "\x1b[2J", "\x7f", "\xff"}) {
    AddScalar(name, 2, &scalars);
  }
  AddScalar(std::string(control_page::kScalarNameBytesMax, 'x'), 2, &scalars);
  EXPECT_THAT(scalars, ElementsAre(FieldsAre("loss", 1)));
  for (int k = 0; k < 100; ++k) AddScalar(absl::StrCat(k), k, &scalars);
  EXPECT_EQ(scalars.size(), control_page::kScalarsMax);
}

}  // namespace
}  // namespace weightmesh
