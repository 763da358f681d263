// Chaos: draws a mesh and a sequence of faults from one seed, and heals the mesh afterwards. The
// faults are in disturbances.cc, the kinds of meshes in chaos_options.cc.
#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "daemon/core/base/hash.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {

class Chaos {
 public:
  // Options of a mesh with 2 to 8 nodes, sometimes up to 40, and up to 3 replicas on each. The
  // trainers train until Finish.
  static SimOptions DrawOptions(uint64_t seed);

  // `simulator` must outlive this object. Create it from DrawOptions(seed) or similar options.
  Chaos(uint64_t seed, Simulator* simulator);

  // Starts everything, and injects faults for some time. At least two replicas always take part.
  // Returns false if the run did not start.
  bool Run();
  // Ends all faults, and restarts all daemons. Trainers that have ended do not come back.
  void Heal();
  // For each name whose trainer has ended, a new trainer joins, one after the other. Returns false
  // if one could not join in time. REQUIRES: Heal was called.
  bool ReturnAll();
  // All live trainers take one more step and leave. Returns false if one did not in time.
  bool Finish();

  // The ledger rows of the trainers that take part.
  std::vector<uint32_t> live() const;
  // A description of all faults.
  const std::string& history() const { return history_; }

 private:
  // Swarm testing (Groce et al., ISSTA 2012): each seed leaves out some kinds of faults completely.
  // So the other kinds occur in combinations that would otherwise be rare.
  struct Kind {
    const char* name;
    void (Chaos::*disturb)();
  };
  static const std::vector<Kind>& Kinds();

  // disturbances.cc
  void Disturb();
  void KillNode();
  void KillTrainer();
  void StopOrResume();
  void Pause();
  void Block();
  void Split();
  void Fault();
  void Disorder();
  void Slow();
  void JumpClock();
  void Join();
  void Leave();
  void Drain();
  void WaveOfJoins();
  void WaveOfDrains();

  // Whether the trainer will go on to take part if nothing is done to it.
  bool IsStaying(const SimTrainer& trainer) const;
  // Number of trainers that stay, without those on the node `but`, which may be null.
  uint32_t Staying(const SimNode* but) const;
  bool IsNameFree(const SimTrainer& trainer) const;
  // A trainer on `node` joins the run under the name of `former`, or under a new name if that is
  // null.
  SimTrainer& JoinAt(uint32_t node, const SimTrainer* former);
  void DrainNode(SimNode& node, bool ends);
  uint32_t OneOf(uint32_t count) { return static_cast<uint32_t>(rng_.Below(count)); }
  bool Coin() { return rng_.Below(2) == 0; }
  SimNode& AnyNode() { return simulator_->node(OneOf(simulator_->nodes())); }
  SimTrainer& AnyTrainer() { return simulator_->trainer(OneOf(simulator_->trainers())); }

  Simulator* const simulator_;
  CounterRng rng_;
  std::vector<Kind> kinds_;                          // the kinds that this seed uses
  std::set<std::pair<uint32_t, uint32_t>> blocked_;  // ordered pairs of nodes
  std::set<uint32_t> draining_;                      // nodes
  uint32_t rows_used_;                               // number of ledger rows in use
  std::string history_;
};

}  // namespace weightmesh::sim
