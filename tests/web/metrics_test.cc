// /metrics against a recorded text, metrics.txt. WEIGHTMESH_GOLDEN_UPDATE=1 writes it anew.
#include "daemon/web/metrics.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <iterator>
#include <limits>
#include <string>

#include "daemon/web/metrics_text.h"
#include "tests/control/samples.h"
#include "tests/testing/machine.h"
#include "tests/testing/paths.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;

constexpr ProcessUsage kUsage{1'795'867'200.25, 12.5, 1 << 20, 40, 1024};

std::string SampleMetrics() {
  MeshReports reports{testing::SampleTopology(),
                      testing::SampleStats(),
                      {testing::SampleRun()},
                      testing::SampleLinks()};
  reports.stats.replicas[0].snapshot.info.global_part = {1000, 250, 90, 7, 3, 16, 2};
  reports.stats.run_scalars["letters"] = {{"loss", 0.625, 3}};
  reports.stats.replicas[0].snapshot.trainer.is_steerable = true;
  reports.stats.replicas[0].checkpoint_at = absl::FromUnixSeconds(1'795'867'800);
  reports.stats.certificate_ends = absl::FromUnixSeconds(1'800'000'000);
  reports.progress = {
      {.run_id = "letters",
       .phase = RunPhase::kTraining,
       .step = 70,
       .run_steps = 280,
       .seconds_left = 42,
       .loss = 0.625,
       .bottleneck = {.kind = Bottleneck::kLink, .machine = "node-c"},
       .machines = {{.node = reports.topology.self, .training_share = 0.25, .wait_share = 0.5}}}};
  return Metrics("0.1.0", true, &reports, kUsage);
}

// What `promtool check metrics` says to `text`.
std::string Check(const std::string& text) {
  const std::string file = ::testing::TempDir() + "weightmesh_metrics.txt";
  std::ofstream(file) << text;
  FILE* const pipe =
      popen(("promtool check metrics < " + file + " 2>&1; echo status $?").c_str(), "r");
  std::string said;
  for (int c; (c = std::fgetc(pipe)) != EOF;) said += static_cast<char>(c);
  pclose(pipe);
  std::remove(file.c_str());
  return said;
}

TEST(Metrics, AreAsRecorded) {
  const std::string metrics = SampleMetrics();
  const std::string golden = SourcePath("tests/web/metrics.txt");
  if (std::getenv("WEIGHTMESH_GOLDEN_UPDATE") != nullptr) std::ofstream(golden) << metrics;
  std::ifstream file(golden);
  EXPECT_EQ(metrics, std::string(std::istreambuf_iterator<char>(file), {}))
      << "dashboards and alerts use these names; if the change is right: "
         "WEIGHTMESH_GOLDEN_UPDATE=1";
}

TEST(Metrics, PleasePromtool) {
  WEIGHTMESH_NEEDS("program:promtool");
  EXPECT_EQ(Check(SampleMetrics()), "status 0\n");
  EXPECT_EQ(Check(Metrics("0.1.0", false, nullptr, kUsage)), "status 0\n");
}

// Prometheus refuses the whole page if two series are equal.
TEST(Metrics, TrainersCannotBreakThePage) {
  MeshReports reports;
  reports.stats = testing::SampleStats();
  reports.stats.replicas[0].scalars = {{"a\x01", 1}, {"a\x02", 2}, {"\"\n\\", 3}};
  const std::string metrics = Metrics("0.1.0", true, &reports, kUsage);
  EXPECT_THAT(metrics, HasSubstr("name=\"a?\"} 1\n"));
  EXPECT_THAT(metrics, ::testing::Not(HasSubstr("name=\"a?\"} 2\n")));
  EXPECT_THAT(metrics, HasSubstr("name=\"\\\"?\\\\\"} 3\n"));
}

TEST(MetricsText, WritesNumbersExactly) {
  MetricsText text;
  text.Begin("empty", "gauge", "Left out.");
  text.Begin("a", "gauge", "Help.");
  text.Add({}, 0.1);
  text.Add({{"l", "1"}}, 67.108864);
  text.Add({{"l", "2"}}, std::numeric_limits<double>::quiet_NaN());
  text.Add({{"l", "3"}}, -std::numeric_limits<double>::infinity());
  text.Add({{"l", "4"}}, 9'007'199'254'740'993.0);
  EXPECT_EQ(text.text(),
            "# HELP a Help.\n# TYPE a gauge\na 0.1\na{l=\"1\"} 67.108864\na{l=\"2\"} NaN\n"
            "a{l=\"3\"} -Inf\na{l=\"4\"} 9007199254740992\n");
}

TEST(ProcessUsage, IsMeasured) {
  const ProcessUsage usage = MeasureProcess();
  EXPECT_GT(usage.start_time_seconds, 1.6e9);
  EXPECT_GT(usage.resident_bytes, 1e6);
  EXPECT_GE(usage.open_fds, 3);
  EXPECT_GE(usage.max_fds, usage.open_fds);
}

}  // namespace
}  // namespace weightmesh
