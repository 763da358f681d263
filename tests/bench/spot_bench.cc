// spot_bench: replays the whole trace of spot machines in the simulator, for a Trainer with a
// billion weights on links of 100 Mbit/s. It reports the *goodput*: the share of the rented time
// that has become training.
//
// The daemons are real, and decide when the others take over, who may join, and when all restart.
// No weights move. The times below stand in for that, and follow from client/docs/sizing.md.
#include <algorithm>
#include <fstream>
#include <map>
#include <string>
#include <vector>

#include "absl/strings/str_format.h"
#include "absl/strings/str_split.h"
#include "tests/bench/options.h"
#include "tests/bench/report.h"
#include "tests/sim/world/fleet.h"

namespace weightmesh::bench {
namespace {

constexpr uint32_t kMachines = 32;  // the most that the trace has at once
constexpr uint64_t kPasses = 4;     // of a machine in a step, if all are there
constexpr absl::Duration kPass = absl::Milliseconds(500);
constexpr absl::Duration kLoad = absl::Minutes(1);  // the imports, the model and the data
constexpr absl::Duration kJoin = absl::Minutes(3);
// Before a restart all machines average and save. The row job-auto-536m needs as long for an
// average as its link for 4.4 bytes of each weight.
constexpr absl::Duration kAverageAndSave = absl::Minutes(6);
// A sync takes 48 s, and a lost machine's training of one and a half is not in the model.
constexpr absl::Duration kUnsynced = absl::Seconds(72);

struct Event {
  absl::Duration time;
  bool comes = false;
  std::string machine;
};

std::vector<Event> ReadTrace() {
  std::vector<Event> events;
  std::ifstream file(SPOT_TRACE);
  for (std::string line; file >> line;) {
    const std::vector<std::string> fields = absl::StrSplit(line, ',');
    events.push_back({absl::Milliseconds(std::stoll(fields[0])), fields[1] == "add", fields[2]});
  }
  return events;
}

class Replay {
 public:
  void Apply(const Event& event) {
    if (event.comes) {
      const auto is_rented = [this](uint32_t node) {
        return std::ranges::any_of(nodes_, [node](const auto& it) { return it.second == node; });
      };
      uint32_t node = 0;
      while (is_rented(node)) ++node;
      if (!nodes_.empty()) fleet_.Add(node);  // the fleet begins with the first one
      nodes_[event.machine] = node;
      return;
    }
    const uint32_t node = nodes_.extract(event.machine).mapped();
    if (fleet_.on[node]->step > 0) trained_ -= kUnsynced;
    fleet_.KillMachine(node);
  }

  void RunOneSecond() {
    fleet_.RunFor(absl::Seconds(1));
    rented_ += absl::Seconds(nodes_.size());
    for (const auto& [name, node] : nodes_) {
      collective::ScriptedAgent& agent = *fleet_.on[node];
      const uint64_t passes = kPasses * kMachines;
      agent.script.step_time = kPass * passes / std::max<size_t>(agent.present.size(), 1);
      if (agent.step == 0) continue;
      const bool has_restarted = !steps_.empty() && !steps_.contains(agent.position.generation);
      if (has_restarted) trained_ -= kAverageAndSave * nodes_.size();
      uint64_t& steps = steps_[agent.position.generation];
      if (agent.step > steps)
        trained_ += kPass * passes * (agent.step - std::exchange(steps, agent.step));
    }
  }

  Row Result() const {
    return {.name = "spot-goodput",
            .what = "training kept by a simulated Trainer on spot machines",
            .against = "their rented time",
            .figure = absl::FDivDuration(trained_, rented_),
            .detail = absl::StrFormat("%.0f machine hours, %d restarts",
                                      absl::ToDoubleHours(rented_), steps_.size() - 1)};
  }

 private:
  static collective::Script Trainer() {
    return {.machines = kMachines,
            .machines_min = 1,
            .steps = UINT32_MAX,
            .gathers_every = 0,
            .load_time = kLoad,
            .join_peeks = static_cast<uint64_t>(absl::ToInt64Seconds(kLoad + kJoin)),
            .is_joinable = true,
            .keeps_going = false,
            .deals = true};
  }

  collective::Fleet fleet_{Trainer(), 1};
  std::map<std::string, uint32_t> nodes_;  // of the rented machines
  std::map<uint64_t, uint64_t> steps_;     // by the generation of each world
  absl::Duration rented_, trained_;
};

int Main(int argc, char** argv) {
  Options options;
  const std::optional<int> ended = ParseCommandLine(
      argc, argv, "Simulates a Trainer on eleven hours of spot machines.", &options);
  if (ended) return *ended;
  if (!options.Wants("spot-goodput")) return 0;
  Replay replay;
  absl::Duration now;
  for (const Event& event : ReadTrace()) {
    if (options.smoke && now > absl::Minutes(5)) break;
    for (; now < event.time; now += absl::Seconds(1)) replay.RunOneSecond();
    replay.Apply(event);
  }
  Report report;
  report.Add(replay.Result());
  return report.Write(options.json) ? 0 : 1;
}

}  // namespace
}  // namespace weightmesh::bench

int main(int argc, char** argv) { return weightmesh::bench::Main(argc, argv); }
