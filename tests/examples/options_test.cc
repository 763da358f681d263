// The command line of letter_trainer.
#include "client/examples/options.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <vector>

namespace letter {
namespace {

using ::testing::HasSubstr;

// The result of parsing a command line, and the printed text.
struct Parsed {
  std::optional<Options> options;
  int exit_code = 0;
  std::string out;
  std::string error;
};

Parsed Parse(std::vector<const char*> arguments, const JobVariables& job = {}) {
  arguments.insert(arguments.begin(), "letter_trainer");
  Parsed parsed;
  ::testing::internal::CaptureStdout();
  ::testing::internal::CaptureStderr();
  parsed.options = ParseCommandLine(static_cast<int>(arguments.size()), arguments.data(),
                                    &parsed.exit_code, job);
  parsed.out = ::testing::internal::GetCapturedStdout();
  parsed.error = ::testing::internal::GetCapturedStderr();
  return parsed;
}

void ExpectUsageError(const std::vector<const char*>& arguments, const std::string& message) {
  const Parsed parsed = Parse(arguments);
  EXPECT_FALSE(parsed.options.has_value()) << message;
  EXPECT_EQ(parsed.exit_code, 2) << message;
  EXPECT_THAT(parsed.error, HasSubstr(message));
}

// The versions of CLI11 write "1 to 2" or "[1 - 2]".
void ExpectOutOfRange(const char* option, const char* value, const std::string& range) {
  ExpectUsageError({option, value}, std::string(option) + ": Value " + value + " not in range ");
  EXPECT_THAT(Parse({option, value}).error, ::testing::ContainsRegex("range \\[?" + range));
}

TEST(CommandLine, HasDefaults) {
  const Options options = Parse({}).options.value();
  EXPECT_EQ(options.method, Method::kMesh);
  EXPECT_EQ(options.training.rounds, 280U);
  EXPECT_EQ(options.training.peak_learning_rate, DefaultLearningRate(Method::kMesh));
  EXPECT_EQ(options.mesh.mode, WEIGHTMESH_LOCKSTEP);
  EXPECT_EQ(options.mesh.schedule, WEIGHTMESH_HASH_CYCLE);
  EXPECT_EQ(options.score_on, ScoreOn::kTest);
  EXPECT_FALSE(options.all_replicas);
}

TEST(CommandLine, ReadsEveryOption) {
  const Options options = Parse({"--method",
                                 "mesh",
                                 "--replica",
                                 "3",
                                 "--replicas",
                                 "8",
                                 "--rounds",
                                 "20",
                                 "--seed",
                                 "5",
                                 "--lr",
                                 "2.5",
                                 "--pace-ms",
                                 "7",
                                 "--stall-ms",
                                 "50",
                                 "--report-every",
                                 "4",
                                 "--socket",
                                 "/a.sock",
                                 "--run-id",
                                 "job",
                                 "--mode",
                                 "overlap",
                                 "--schedule",
                                 "derangement",
                                 "--wire",
                                 "bf16",
                                 "--segments",
                                 "6",
                                 "--round-deadline-ms",
                                 "900",
                                 "--data",
                                 "/d",
                                 "--validate",
                                 "--result",
                                 "/r",
                                 "--weights",
                                 "/w"})
                              .options.value();
  EXPECT_EQ(options.training.replica, 3U);
  EXPECT_EQ(options.training.replicas, 8U);
  EXPECT_EQ(options.training.rounds, 20U);
  EXPECT_EQ(options.training.seed, 5U);
  EXPECT_EQ(options.training.peak_learning_rate, 2.5);
  EXPECT_EQ(options.training.pace.count(), 7);
  EXPECT_EQ(options.training.stall.count(), 50);
  EXPECT_EQ(options.training.report_every, 4U);
  EXPECT_EQ(options.mesh.seed, 5U);
  EXPECT_EQ(options.mesh.socket_path, "/a.sock");
  EXPECT_EQ(options.mesh.run_id, "job");
  EXPECT_EQ(options.mesh.mode, WEIGHTMESH_OVERLAP);
  EXPECT_EQ(options.mesh.schedule, WEIGHTMESH_DERANGEMENT);
  EXPECT_EQ(options.mesh.wire, WEIGHTMESH_BF16);
  EXPECT_EQ(options.mesh.segments, 6U);
  EXPECT_EQ(options.mesh.round_deadline_ms, 900U);
  EXPECT_EQ(options.data_file, "/d");
  EXPECT_EQ(options.score_on, ScoreOn::kValidation);
  EXPECT_EQ(options.result_file, "/r");
  EXPECT_EQ(options.weights_file, "/w");
}

TEST(CommandLine, TrainsAllReplicasWithoutAMeshUnlessOneIsChosen) {
  EXPECT_TRUE(Parse({"--method", "none", "--replicas", "4"}).options.value().all_replicas);
  EXPECT_FALSE(Parse({"--method", "none", "--replicas", "4", "--replica", "0"})
                   .options.value()
                   .all_replicas);
}

TEST(CommandLine, JoinsARun) {
  const Options options = Parse({"--join", "--start-timeout-ms", "3000"}).options.value();
  EXPECT_TRUE(options.mesh.join);
  EXPECT_EQ(options.mesh.start_timeout_ms, 3000U);
  EXPECT_FALSE(Parse({}).options.value().mesh.join);
  EXPECT_EQ(Parse({}).options.value().mesh.start_timeout_ms, 0U) << "follows progress";
  ExpectUsageError({"--method", "none", "--join"}, "--join needs --method mesh");
  EXPECT_TRUE(Parse({"--mode", "overlap", "--keep-up"}).options.value().mesh.keep_up);
  EXPECT_TRUE(Parse({"--outlive-drain"}).options.value().mesh.outlives_drain);
  EXPECT_FALSE(Parse({}).options.value().mesh.outlives_drain);
  EXPECT_EQ(Parse({"--consensus", "1e-6"}).options.value().mesh.consensus, 1e-6);
  EXPECT_FALSE(Parse({}).options.value().mesh.consensus.has_value());
  ExpectUsageError({"--consensus", "-1"}, "--consensus");
  ExpectUsageError({"--consensus", "0", "--method", "none"}, "--consensus needs --method mesh");
  ExpectUsageError({"--keep-up"}, "--keep-up needs --mode overlap or async");
  ExpectUsageError({"--start-timeout-ms", "0"}, "--start-timeout-ms");
}

TEST(CommandLine, TakesFromTheLauncherWhatItLeavesOut) {
  const JobVariables job = {"job-7", "4", "node.2/0"};
  const Options launched = Parse({}, job).options.value();
  EXPECT_EQ(launched.mesh.run_id, "job-7");
  EXPECT_EQ(launched.training.replicas, 4U);
  EXPECT_EQ(launched.training.name, "node.2/0");
  EXPECT_TRUE(launched.mesh.counts_steps);

  const Options given =
      Parse({"--run-id=mine", "--replicas=2", "--replica=1"}, job).options.value();
  EXPECT_EQ(given.mesh.run_id, "mine");
  EXPECT_EQ(given.training.replicas, 2U);
  EXPECT_EQ(given.training.name, "");
  EXPECT_FALSE(given.mesh.counts_steps);

  const Options without_mesh = Parse({"--method=none"}, job).options.value();
  EXPECT_EQ(without_mesh.training.replicas, 1U);
  EXPECT_EQ(without_mesh.training.name, "");
  EXPECT_EQ(Parse({}).options.value().mesh.run_id, "letter");
}

TEST(CommandLine, NamesAWrongVariableOfTheLauncher) {
  for (const std::string text : {"0", "2049", "-1", "four", "4x", "99999999999999999999"}) {
    const Parsed parsed = Parse({}, {"job", text, "node/0"});
    EXPECT_EQ(parsed.exit_code, 2) << text;
    EXPECT_THAT(parsed.error, HasSubstr("WEIGHTMESH_REPLICAS_MIN is '" + text + "': give"));
  }
}

TEST(CommandLine, TakesSeveralFilesToEvaluate) {
  EXPECT_EQ(Parse({"--evaluate", "a", "b", "c"}).options.value().evaluate.size(), 3U);
}

TEST(CommandLine, AsyncHasALimitOfItsOwn) {
  const std::optional<Options> options =
      Parse({"--mode", "async", "--staleness-rounds-max", "5"}).options;
  EXPECT_EQ(options.value().mesh.mode, WEIGHTMESH_ASYNC);
  EXPECT_EQ(options.value().mesh.staleness_rounds_max, 5U);
  EXPECT_EQ(ModeName(options.value().mesh.mode), "async");
  EXPECT_EQ(Parse({"--mode", "async"}).options.value().mesh.staleness_rounds_max, 0U)
      << "the library's default";
  ExpectUsageError({"--staleness-rounds-max", "5"}, "needs --mode async");
  ExpectUsageError({"--mode", "async", "--staleness-rounds-max", "0"}, "--staleness-rounds-max");
}

TEST(CommandLine, TakesLocalSteps) {
  EXPECT_EQ(Parse({"--local-steps", "auto"}).options->mesh.course.local_steps,
            WEIGHTMESH_LOCAL_STEPS_AUTO);
  const MeshOptions mesh =
      Parse({"--local-steps", "30", "--fragments", "6", "--local-steps-from", "0"}).options->mesh;
  EXPECT_EQ(mesh.course.local_steps, 30u);
  EXPECT_EQ(mesh.fragments, 6u);
  EXPECT_EQ(mesh.course.local_steps_from, 0u);
  EXPECT_EQ(Parse({"--local-steps", "auto"}).options->training.peak_learning_rate, 3);
  ExpectUsageError({"--local-steps", "often"}, "--local-steps");
  ExpectUsageError({"--fragments", "6"}, "--local-steps");
  ExpectUsageError({"--local-steps", "30"}, "needs --fragments");
  ExpectUsageError({"--local-steps", "auto", "--mode", "overlap"}, "--mode lockstep");
}

TEST(CommandLine, AutoHasFragmentsOnlyToSayThatTheWireIsGiven) {
  EXPECT_NE(Parse({"--local-steps", "auto", "--wire", "fp32"}).options.value().mesh.fragments, 0u);
  EXPECT_EQ(Parse({"--local-steps", "auto", "--fragments", "6"}).options.value().mesh.fragments,
            0u);
  EXPECT_TRUE(Parse({"--local-steps", "auto", "--peers", "1"}).options.has_value());
}

TEST(CommandLine, ErrorsNameTheOptionAndTheCure) {
  ExpectUsageError({"--mode", "fast"}, "--mode: fast not in {async,lockstep,overlap}");
  ExpectOutOfRange("--rounds", "0", "1 (to|-) ");
  ExpectUsageError({"--rounds", "many"}, "--rounds");
  ExpectOutOfRange("--seed", "-1", "0 (to|-) ");
  ExpectOutOfRange("--replicas", "2049", "1 (to|-) 2048");
  ExpectUsageError({"--segments", "0"}, "--segments");
  ExpectUsageError({"--segments", "65537"}, "--segments");
  ExpectUsageError({"--round-deadline-ms", "9"}, "--round-deadline-ms");
  ExpectUsageError({"--round-deadline-ms", "3600001"}, "--round-deadline-ms");
  ExpectUsageError({"--lr", "0"}, "--lr");
  ExpectUsageError({"--speed", "9"}, "--speed");
  ExpectUsageError({"--replicas", "4"}, "choose it with --replica, from 0 to 3");
  ExpectUsageError({"--replica", "4", "--replicas", "4"}, "--replica 4 is not below --replicas 4");
  ExpectUsageError({"--method", "allreduce", "--replica", "0"}, "leave --replica out");
  ExpectUsageError({"--method", "none", "--replicas", "2", "--weights", "w"},
                   "choose one replica with --replica");
}

TEST(CommandLine, HelpNamesEveryOption) {
  const Parsed help = Parse({"--help"});
  EXPECT_FALSE(help.options.has_value());
  EXPECT_EQ(help.exit_code, 0);
  for (const char* option : {"--method",   "--mode",
                             "--schedule", "--wire",
                             "--segments", "--replica ",
                             "--replicas", "--rounds",
                             "--seed",     "--lr",
                             "--data",     "--socket",
                             "--run-id",   "--round-deadline-ms",
                             "--validate", "--pace-ms",
                             "--stall-ms", "--result",
                             "--weights",  "--evaluate",
                             "--join",     "--start-timeout-ms",
                             "--keep-up",  "--report-every"}) {
    EXPECT_THAT(help.out, HasSubstr(option));
  }
}

}  // namespace
}  // namespace letter
