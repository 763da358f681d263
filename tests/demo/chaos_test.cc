// weightmesh_demo --chaos: trainers and daemons are killed, paused, drained and started again. The
// demo must end well, and the accuracy must be as good as without chaos.
//
// By default there are 30 seconds of chaos with twenty rounds a second. After so many rounds the
// accuracy hardly depends on single rows of the data. WEIGHTMESH_CHAOS_SECONDS sets another length,
// with five rounds a second, which is the demo's own pace. WEIGHTMESH_CHAOS_SEED sets another seed.
#include <gmock/gmock.h>
#include <sys/stat.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <map>

#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "deploy/demo/options.h"
#include "tests/demo/launcher_fixture.h"

namespace weightmesh::demo {
namespace {

using ::testing::HasSubstr;

constexpr absl::Duration kLong = absl::Minutes(10);
constexpr double kPointsLostMax = 0.5;
constexpr int kTrainingSeeds = 3;

uint64_t FromEnvironment(const char* name, uint64_t otherwise) {
  const char* text = std::getenv(name);
  uint64_t value = 0;
  return text != nullptr && absl::SimpleAtoi(text, &value) ? value : otherwise;
}

class DemoChaosTest : public LauncherTest {
 protected:
  // Runs the demo, expects success, and returns the report.
  google::protobuf::Struct Train(const std::vector<std::string>& more) {
    std::vector<std::string> options = {"--nodes",  "8",    "--rounds",      absl::StrCat(rounds_),
                                        "--output", "json", "--no-baselines"};
    options.insert(options.end(), more.begin(), more.end());
    std::filesystem::remove_all(folder_.path() + "/work");
    const auto demo = Start(options);
    EXPECT_TRUE(demo->WaitForEnd(kLong + absl::Milliseconds(rounds_ * pace_ms_))) << Errors();
    if (demo->IsRunning()) return {};
    EXPECT_TRUE(demo->Result().ok()) << demo->Result() << "\n" << Errors();
    return demo->Result().ok() ? Document() : google::protobuf::Struct();
  }

  void ExpectAllCameBack(const google::protobuf::Struct& report) {
    const std::string told = Errors();
    const auto& chaos = report.fields().at("chaos").struct_value().fields();
    const auto count = [&](const char* what) { return chaos.at(what).number_value(); };
    const double gone = count("trainers_killed") + count("daemons_killed") + count("drains");
    EXPECT_EQ(count("daemons_aborted"), 0) << told;
    EXPECT_GT(gone, 0) << told;
    EXPECT_GT(count("trainers_paused") + count("daemons_paused"), 0) << told;
    EXPECT_EQ(count("joins") + count("rejoins"), gone) << told;
    EXPECT_EQ(count("away_at_end"), 0) << told;
    EXPECT_THAT(told, HasSubstr("takes part again, after"));
    EXPECT_THAT(told, HasSubstr("daemon 0: daemon "));
    for (const auto& replica : report.fields().at("replicas").list_value().values()) {
      EXPECT_FALSE(replica.struct_value().fields().at("alone").bool_value()) << told;
    }

    std::printf("seed %s: %g gone, %g joins, %g rejoins, %g redirects\n",
                absl::StrCat(seed_).c_str(), gone, count("joins"), count("rejoins"),
                count("redirects"));
  }

  const uint64_t seed_ = FromEnvironment("WEIGHTMESH_CHAOS_SEED", 1);
  const uint64_t seconds_ = FromEnvironment("WEIGHTMESH_CHAOS_SECONDS", 0);
  const uint64_t pace_ms_ = seconds_ > 0 ? kChaosPaceMs : 50;
  const uint64_t rounds_ = ((seconds_ > 0 ? seconds_ : 30) * 1000 + kChaosQuietMs) / pace_ms_;
};

// Another rounding alone moves the accuracy of one training by up to 0.3 points. So the bar is for
// the mean over a fixed set of seeds.
TEST_F(DemoChaosTest, AllComeBackAndReachTheUsualAccuracy) {
  std::map<std::string, double> points_lost = {{"mean_accuracy", 0}, {"mean_model_accuracy", 0}};
  for (int seed = 1; seed <= kTrainingSeeds; ++seed) {
    const std::string training = absl::StrCat("--seed=", seed);
    const auto quiet = Train({training});
    const auto report =
        Train({training, "--chaos", absl::StrCat(seed_), "--pace-ms", absl::StrCat(pace_ms_)});
    ASSERT_FALSE(HasFailure());
    ExpectAllCameBack(report);
    for (auto& [what, lost] : points_lost) {
      const double without = 100 * quiet.fields().at(what).number_value();
      const double with = 100 * report.fields().at(what).number_value();
      std::printf("%s: %.2f %% with chaos, %.2f %% without\n", what.c_str(), with, without);
      lost += (without - with) / kTrainingSeeds;
    }
  }
  for (const auto& [what, lost] : points_lost) {
    EXPECT_LE(lost, kPointsLostMax) << what << "\n" << Errors();
  }
}

// If a trainer cannot join, the demo fails and names its log.
TEST_F(DemoChaosTest, AJoinThatFailsIsAFailure) {
  const std::string demo = getenv("WEIGHTMESH_DEMO");
  const std::string real = demo.substr(0, demo.rfind('/')) + "/letter_trainer";
  const std::string trainer = folder_.Write(
      "trainer", absl::StrCat("#!/bin/sh\ncase \"$*\" in *--join*) echo no, never >&2; exit 1 ;; "
                              "esac\nexec ",
                              real, " \"$@\"\n"));
  ASSERT_EQ(chmod(trainer.c_str(), 0755), 0);
  const auto child = Start({"--nodes", "4", "--rounds", "100000", "--pace-ms", "20", "--chaos",
                            absl::StrCat(seed_), "--letter-trainer", trainer, "--no-baselines"});
  ASSERT_TRUE(child->WaitForEnd(kLong)) << Errors();
  EXPECT_THAT(std::string(child->Result().message()), HasSubstr("exit code 1"));
  EXPECT_THAT(Errors(), HasSubstr("no, never"));
  EXPECT_THAT(Errors(), HasSubstr("/work/trainer-"));
}

}  // namespace
}  // namespace weightmesh::demo
