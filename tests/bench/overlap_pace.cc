// overlap_pace: how much one slow trainer slows the others down in overlap.
//
// Two runs on the same daemons, one with the slow trainer and one without it. The figure is the
// ratio of the other trainers' step times.
#include <optional>
#include <vector>

#include "absl/strings/str_format.h"
#include "tests/bench/median.h"
#include "tests/bench/options.h"
#include "tests/bench/report.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh::bench {
namespace {

struct Settings {
  int replicas = 8;
  uint64_t step_ms = 67;
  uint64_t slow_ms = 200;
  uint64_t steps = 60;
};

// Steps a second: the median over all replicas but the last, which may be slow.
double StepsPerSecond(DaemonMesh* mesh, const Settings& settings, const std::string& run_id,
                      uint64_t last_ms) {
  GossipOptions options;
  options.run_id = run_id;
  options.replicas = settings.replicas;
  options.mode = attach::Mode::kOverlap;
  options.parameters = 20'000;
  options.steps = 0;
  options.deadline_ms = 5000;
  options.step_ms.assign(settings.replicas, settings.step_ms);
  options.step_ms.back() = last_ms;
  GossipRun run(mesh, options);
  std::vector<double> rates;
  for (int k = 0; k + 1 < settings.replicas; ++k) {
    Await([&] { return run.Stats(k).rounds_published() > settings.steps; }, absl::Seconds(300));
    const v1::Histogram times = run.Stats(k).round_time_us();
    rates.push_back(1e6 * static_cast<double>(times.count()) / static_cast<double>(times.sum()));
  }
  run.Stop();
  for (int k = 0; k < settings.replicas; ++k) run.Result(k, absl::Seconds(60));
  return Median(rates);
}

int Main(int argc, char** argv) {
  Options options;
  Settings settings;
  const std::optional<int> ended = ParseCommandLine(
      argc, argv, "How much one slow trainer slows the others down in overlap.", &options,
      {{"--replicas", &settings.replicas, "trainers and daemons", 2, 64},
       {"--step-ms", &settings.step_ms, "computing time of a step"},
       {"--slow-ms", &settings.slow_ms, "that of the slow trainer"},
       {"--steps", &settings.steps, "steps measured", 1}});
  if (ended) return *ended;
  if (!options.Wants("slow-trainer")) return 0;
  if (options.smoke) settings = {.replicas = 3, .step_ms = 5, .slow_ms = 15, .steps = 5};
  DaemonMesh mesh(settings.replicas);
  const double even = StepsPerSecond(&mesh, settings, "even", settings.step_ms);
  const double uneven = StepsPerSecond(&mesh, settings, "uneven", settings.slow_ms);
  if (even <= 0 || uneven <= 0) return 1;
  Report report;
  report.Add({.name = "slow-trainer",
              .what = absl::StrFormat(
                  "overlap, %d trainers of %d ms a step, one of %d ms: the others' time of a step",
                  settings.replicas, settings.step_ms, settings.slow_ms),
              .against = "the same without the slow one",
              .figure = even / uneven,
              .better = Better::kLess,
              .bar = 1.1,
              .detail = absl::StrFormat("%.2f against %.2f steps a second", uneven, even)});
  return report.Write(options.json) ? 0 : 1;
}

}  // namespace
}  // namespace weightmesh::bench

int main(int argc, char** argv) { return weightmesh::bench::Main(argc, argv); }
