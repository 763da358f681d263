// Tests the curves, such as the loss over time, that a daemon records for its status page.
//
// A curve has at most one point per *round* (an exchange of weights), and must cover a long run in
// bounded memory. The tests also check when curves are kept or dropped, and the JSON that the page
// fetches. The replicas' statistics are made up.
#include <limits>

#include "absl/strings/str_cat.h"
#include "daemon/web/curve_log.h"
#include "daemon/web/curve_recorder.h"
#include "tests/control/samples.h"
#include "tests/web/site_fixture.h"

namespace weightmesh {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

std::vector<uint64_t> RoundsOf(const Curve& curve) {
  std::vector<uint64_t> rounds;
  for (const Curve::Point& point : curve.points()) rounds.push_back(point.round);
  return rounds;
}

// One replica with three curves: "loss", "accuracy", and the one named "". That one is the
// consensus distance (the replicas' mean squared distance from their average), here 0.0125.
StatsReport StatsInRound(uint64_t round, ReplicaState state = ReplicaState::kActive) {
  StatsReport stats = testing::SampleStats();
  ReplicaStatsSnapshot& snapshot = stats.replicas[0].snapshot;
  snapshot.info.published_round = Round{round};
  snapshot.info.state = state;
  snapshot.statistics.rounds_published = state == ReplicaState::kActive ? 1 : 0;
  return stats;
}

std::vector<uint64_t> LossRounds(const CurveLog& log) {
  return RoundsOf(log.replicas().begin()->second.curves.at("loss"));
}

size_t CountCurves(const CurveLog& log) {
  size_t count = 0;
  for (const auto& [key, replica] : log.replicas()) count += replica.curves.size();
  return count;
}

TEST(CurveTest, CoversALongRunEvenlyWithFewPoints) {
  constexpr uint64_t kRounds = 1'000'000;
  for (const uint64_t stride : {1, 7, 1000}) {
    Curve curve;
    for (uint64_t round = 1; round <= kRounds; round += stride) {
      curve.Add({round, 2.0 * static_cast<double>(round)});
      ASSERT_LE(curve.points().size(), Curve::kPointsMax);
    }
    EXPECT_EQ(curve.points().front().round, 1U);
    uint64_t last = 0;
    for (const Curve::Point& point : curve.points()) {
      EXPECT_EQ(point.value, 2.0 * static_cast<double>(point.round));
      EXPECT_LT(point.round - last, kRounds / 50) << stride;
      last = point.round;
    }
    EXPECT_LT(kRounds - last, kRounds / 50) << stride;
  }
}

TEST(CurveTest, HasOneFinitePointForARound) {
  Curve curve;
  curve.Add({1, 3});
  curve.Add({1, 4});
  curve.Add({2, std::numeric_limits<double>::quiet_NaN()});
  curve.Add({3, std::numeric_limits<double>::infinity()});
  curve.Add({4, 5});
  EXPECT_THAT(RoundsOf(curve), ElementsAre(1, 4));
}

TEST(CurveLogTest, ATrainerThatJoinsAgainContinuesItsCurves) {
  CurveLog log;
  log.Add(StatsInRound(5));
  // When a trainer attaches, the daemon calls KeepOnly, which forgets all replicas but those
  // listed.
  log.KeepOnly({StatsInRound(5).replicas[0].snapshot});
  log.Add(StatsInRound(0, ReplicaState::kJoining));
  log.Add(StatsInRound(9));
  EXPECT_THAT(LossRounds(log), ElementsAre(5, 9));
}

// Three things show a new run: the round falls, the replica waits for a start, or the daemon no
// longer lists the replica.
TEST(CurveLogTest, ANewRunOfTheSameNameInheritsNothing) {
  CurveLog log;
  log.Add(StatsInRound(5));
  log.Add(StatsInRound(2));
  EXPECT_THAT(LossRounds(log), ElementsAre(2));
  log.Add(StatsInRound(0, ReplicaState::kWaiting));
  EXPECT_THAT(log.replicas(), IsEmpty());
  log.Add(StatsInRound(5));
  log.KeepOnly({});
  log.Add(StatsInRound(9));
  EXPECT_THAT(LossRounds(log), ElementsAre(9));
}

TEST(CurveLogTest, KeepsALimitedNumberOfCurvesAndFreesThoseOfForgottenRuns) {
  StatsReport many = StatsInRound(1);
  for (size_t k = 0; k < CurveLog::kCurvesMax; ++k) {
    many.replicas.push_back(many.replicas[0]);
    many.replicas.back().snapshot.run_id = absl::StrCat("run", k);
  }
  CurveLog log;
  log.Add(many);
  log.Add(many);
  EXPECT_EQ(CountCurves(log), CurveLog::kCurvesMax);
  // The last replica has found no room so far. Once the others are gone, it gets its three curves.
  many.replicas = {many.replicas.back()};
  log.Add(many);
  EXPECT_EQ(CountCurves(log), 3U);
}

// A fake daemon whose replica is one round further at each query.
class AdvancingSource : public testing::FakeMeshSource {
 public:
  void Stats(std::string /*run_id*/, bool /*with_segments*/, Done<StatsReport> done) override {
    StatsReport stats = StatsInRound(++round_);
    stats.replicas[0].snapshot.run_id = "a\"b\\\n";
    stats.replicas[0].scalars = {{"\"x\"", 0.5}};
    done(stats);
  }

 private:
  uint64_t round_ = 0;
};

TEST(CurveRecorderTest, SamplesOncePerPauseAndQuotesNames) {
  AdvancingSource source;
  CurveRecorder recorder(&source);
  const absl::Duration pause = CurveRecorder::kSamplePauseMin;
  for (const absl::Duration after : {0 * pause, pause / 2, pause, pause * 1.5}) {
    recorder.OnPublished(absl::UnixEpoch() + after);
  }
  // The calls at 0 and at `pause` each take a sample, and Json() takes the third.
  const std::string head = absl::StrCat(R"({"run_id":"a\u0022b\u005c\u000a","replica_id":")",
                                        testing::SampleReplica(0).replica_id.ToString(), "\",");
  EXPECT_EQ(*recorder.Json(),
            absl::StrCat("{\"curves\":[\n", head,
                         R"("name":"","points":[[1,0.0125],[2,0.0125],[3,0.0125]]},)", "\n", head,
                         R"("name":"\u0022x\u0022","points":[[1,0.5],[2,0.5],[3,0.5]]}]})", "\n"));
}

class CurvesRouteTest : public testing::SiteFixture {};

TEST_F(CurvesRouteTest, AnswersWithJsonOrWithTheReason) {
  const httplib::Response answer = Get("/api/curves");
  EXPECT_EQ(answer.get_header_value("Content-Type"), "application/json");
  EXPECT_THAT(answer.body, HasSubstr(R"("name":"accuracy","points":[[)"));
  source_.FailWith(absl::UnavailableError("it waits for eth7"));
  EXPECT_EQ(Get("/api/curves").status, 503);
  EXPECT_EQ(Get("/api/curves").body, "it waits for eth7\n");
}

}  // namespace
}  // namespace weightmesh
