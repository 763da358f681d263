// CourseWorld: a simulated run for testing the sync planner (client/src/course). Each replica has a
// real CourseDriver. The daemons and the exchange of weights are replaced by rounds in lockstep, in
// virtual time and from one seed.
//
// The planner (the *course*) decides at which steps a replica syncs. Tests call Run() for many
// seeds, and expect that no invariant breaks. The words used here:
// - A *round* is one exchange of weights between the replicas.
// - A *stop* is the step at which the training loop ends. A *consensus*, an exact average of all
//   replicas, follows it.
// - *Marks* are numbers that travel with the weights, and that replicas merge by maximum.
// - A replica is *alone* while it trains without a daemon.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <random>
#include <string>
#include <vector>

#include "client/src/course/course_driver.h"

namespace weightmesh::client {

// Counts the events of all worlds, so that a test can check that each kind has occurred.
struct CourseTally {
  uint64_t joins = 0;
  uint64_t resumes = 0;
  uint64_t switches = 0;       // changes of the number of steps between syncs
  uint64_t skipped_steps = 0;  // steps that slow replicas have left out
  uint64_t consensuses = 0;
  uint64_t returns = 0;   // replicas that were alone and have rejoined
  uint64_t restarts = 0;  // restarts of all daemons at once
};

class CourseWorld : private CourseDriver::Trainer {
 public:
  // The run begins with 3 to 5 replicas, plus `more_replicas`.
  CourseWorld(uint64_t seed, CourseTally* tally, size_t more_replicas = 0);

  // Trains to the last step. Describes the first violated invariant, or returns "" if all hold.
  std::string Run();

 private:
  // What a replica sends along with its weights in a round.
  struct Published {
    uint64_t step = 0;
    MaxRegisters marks;
  };
  struct Replica {
    SyncPlanner course;
    weightmesh_plan plan = {};
    double step_seconds = 1;
    double train_seconds = 0;
    MaxRegisters marks;                 // as its library keeps them
    std::optional<Published> received;  // in the round that is still in flight
    uint64_t rounds = 0;                // since it entered the run
    bool has_joined = false;
    bool is_alone = false;
    // The weights that a replica which was alone takes over in its next call.
    std::optional<Published> returns_to;
    double rate = -1;  // the last learning rate seen; negative: none yet

    // A replica that has joined needs a few rounds to learn the run's step. Only after that must it
    // agree with the others.
    bool IsSettled() const { return !has_joined || rounds >= 3; }
  };

  uint64_t Below(uint64_t end) { return random_() % end; }
  // Starts the run anew at `step`. With a `record`, this is a resume from a checkpoint.
  void Found(uint64_t step, const std::optional<weightmesh_record>& record);
  // Adds a replica whose weights are from `rounds_before` rounds before the last one.
  void Join(uint64_t rounds_before);
  void Disturb();
  void DisturbDaemons();
  void LoseDaemon(size_t number);
  void RestartDaemons();
  void StepAlone(Replica* replica);
  // Like Join, for the first replica of alone_, which rejoins within its next round.
  void Return(uint64_t rounds_before);
  void Train(Replica* replica);
  void Round();
  void Consensus();
  std::vector<Published> PullFromPeers(const std::vector<Published>& published);
  void Submit(Replica* replica, weightmesh_event event);
  // Like Submit, but first adds the run's size and round, and the replica's marks.
  void SubmitOutcome(Replica* replica, weightmesh_event event);
  Status OnStage(weightmesh_stage stage, weightmesh_event* event) override;
  void CompareSettled();
  void Require(bool holds, const char* invariant);

  std::mt19937_64 random_;
  CourseTally* const tally_;
  const size_t more_replicas_;
  CourseSettings settings_;
  uint64_t warm_up_steps_ = 0;
  uint64_t stop_ = 0;
  double transfer_seconds_ = 0;   // on the slowest link
  std::deque<Replica> replicas_;  // those in the run; the first is always settled
  std::deque<Replica> alone_;     // they have no daemon
  uint64_t round_ = 0;
  // What the first replica has published in each round since the last consensus. That consensus is
  // the first entry.
  std::vector<Published> history_;
  uint64_t local_steps_ = 0;       // of the first replica, at the last CompareSettled
  Replica* driven_ = nullptr;      // the replica whose event Submit is applying
  weightmesh_record record_ = {};  // the planner state that `driven_` has asked for
  uint64_t followed_step_ = 0;     // the step of `driven_`, before it skips any
  std::string violation_;
};

}  // namespace weightmesh::client
