// Fleet: the simulated machines of a `weightmesh run --ddp` job, which come and go.
//
// Each machine has a node of its own. As real agents do, its ScriptedAgent enters again when its
// daemon tells it to restart. A *world* is one start of the script on all machines.
#pragma once

#include <algorithm>
#include <deque>
#include <map>
#include <set>
#include <vector>

#include "daemon/core/base/hash.h"
#include "tests/sim/world/scripted_agent.h"

namespace weightmesh::collective {

class Fleet {
 public:
  // Starts the first `count` machines. Only the first asks for a rank, and knows the job's MIN.
  Fleet(const Script& given, uint32_t count, uint64_t seed = 1)
      : script(given), sim(Options(seed)) {
    sim.StartNodes();
    sim.RunFor(absl::Seconds(3));
    Enter(0, 0, script, {});
    for (uint32_t node = 1; node < count; ++node) Add(node);
  }

  ScriptedAgent& Add(uint32_t node) {
    if (!sim.node(node).process().is_up()) sim.node(node).Start();
    Script own = script;
    own.machines_min = 0;
    return Enter(node, kNone, own, {});
  }
  // The machine's port then refuses connections.
  void KillMachine(uint32_t node) {
    on[node]->is_over = true;
    sim.node(node).Kill();
  }
  void CutOff(const std::set<uint32_t>& side) {
    sim.Part([side](uint32_t a, uint32_t b) { return side.contains(a) != side.contains(b); });
  }

  void RunFor(absl::Duration time) {
    for (const absl::Duration end = sim.elapsed() + time; sim.elapsed() < end;) {
      sim.RunFor(absl::Milliseconds(250));
      for (const auto& [node, agent] : on) {
        if (!agent->is_over && agent->last.may_restart) RestartWorld(agent->position.generation);
        const bool must_restart =
            agent->last.type == AnswerType::kLost && agent->last.recovery != Recovery::kSaveAndFail;
        if (must_restart && sim.node(node).process().is_up()) EnterAgain(node);
      }
    }
  }

  // The sizes of the worlds in which some machine takes a step within the next seconds.
  std::vector<uint64_t> TrainingWorlds() {
    std::map<const ScriptedAgent*, uint64_t> before;
    for (const auto& [node, agent] : on) before[agent] = agent->step;
    sim.RunFor(absl::Seconds(3));
    std::map<uint64_t, uint64_t> sizes;
    for (const auto& [agent, step] : before) {
      if (agent->step > step) sizes[agent->position.generation] = agent->position.machines;
    }
    std::vector<uint64_t> found;
    found.reserve(sizes.size());
    for (const auto& [generation, size] : sizes) found.push_back(size);
    return found;
  }

  Script script;
  sim::Simulator sim;
  std::deque<ScriptedAgent> agents;       // in the order of their entries
  std::map<uint32_t, ScriptedAgent*> on;  // the newest agent of each node

 private:
  static constexpr uint64_t kNodesMin = 8;

  sim::SimOptions Options(uint64_t seed) const {
    sim::SimOptions options;
    options.nodes = std::max(kNodesMin, script.machines);
    options.seed = seed;
    options.control_delay = absl::Milliseconds(50);
    return options;
  }
  ScriptedAgent& Enter(uint32_t node, uint64_t rank, const Script& own,
                       const MemberPosition& former) {
    on[node] = &agents.emplace_back(&sim, node, Mix64(agents.size() + 1), rank, own, former);
    return *on[node];
  }
  void EnterAgain(uint32_t node) {
    const ScriptedAgent& former = *on[node];
    if (former.last.type == AnswerType::kLost && former.last.recovery == Recovery::kJoinAgain) {
      Add(node);
      return;
    }
    Enter(node, former.position.node_rank, former.script, former.position);
  }
  // The ranks agree on such a restart by a gather, and then leave together.
  void RestartWorld(uint64_t generation) {
    for (const auto& [node, agent] : on) {
      const MemberPosition& position = agent->position;
      if (agent->is_over || position.generation != generation || position.first_barrier == kNone)
        continue;
      agent->Kill();
      EnterAgain(node);
    }
  }
};

}  // namespace weightmesh::collective
