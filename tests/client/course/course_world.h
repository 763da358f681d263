// CourseWorld: a simulated run for testing the sync planner (client/src/course). Each replica has a
// real CourseDriver. The daemons and the exchange of weights are replaced by rounds in lockstep, in
// virtual time and from one seed.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <random>
#include <string>
#include <vector>

#include "client/src/course/course_driver.h"

namespace weightmesh::client {

// How often something has happened in a world.
struct CourseTally {
  uint64_t joins = 0;
  uint64_t resumes = 0;
  uint64_t switches = 0;       // of the local steps
  uint64_t skipped_steps = 0;  // by slow replicas
  uint64_t consensuses = 0;
  uint64_t returns = 0;   // of replicas that were alone
  uint64_t restarts = 0;  // of all daemons
};

class CourseWorld : private CourseDriver::Trainer {
 public:
  // It begins with 3 to 5 replicas, and `more_replicas` beyond those.
  CourseWorld(uint64_t seed, CourseTally* tally, size_t more_replicas = 0);

  // Trains to the last step. Returns the first broken promise, or nothing.
  std::string Run();

 private:
  // What travels with a round.
  struct Published {
    uint64_t step = 0;
    MaxRegisters marks;
  };
  struct Replica {
    SyncPlanner course;
    weightmesh_plan plan = {};
    double step_seconds = 1;
    double train_seconds = 0;
    MaxRegisters marks;              // as its library keeps them
    std::optional<Published> heard;  // from the round in flight
    uint64_t rounds = 0;             // since its entry
    bool has_joined = false;
    bool is_alone = false;
    // The weights that a replica which was alone takes over in its next call.
    std::optional<Published> returns_to;
    double rate = -1;  // at the last look; negative: it has not looked

    // A replica that has joined needs a few rounds to hear the step.
    bool IsSettled() const { return !has_joined || rounds >= 3; }
  };

  uint64_t Below(uint64_t end) { return chance_() % end; }
  void Found(uint64_t step, const std::optional<weightmesh_record>& record);
  void Join(uint64_t rounds_before);
  void Disturb();
  void DisturbDaemons();
  void LoseDaemon(size_t number);
  void RestartDaemons();
  void StepAlone(Replica* replica);
  void Return(uint64_t rounds_before);
  void Train(Replica* replica);
  void Round();
  void Consensus();
  std::vector<Published> Hear(const std::vector<Published>& published);
  void Submit(Replica* replica, weightmesh_event event);
  void SubmitOutcome(Replica* replica, weightmesh_event event);
  Status OnStage(weightmesh_stage stage, weightmesh_event* event) override;
  void CompareSettled();
  void Require(bool holds, const char* promise);

  std::mt19937_64 chance_;
  CourseTally* const tally_;
  const size_t more_replicas_;
  CourseSettings settings_;
  uint64_t warm_up_steps_ = 0;
  uint64_t stop_ = 0;
  double transfer_seconds_ = 0;   // on the slowest link
  std::deque<Replica> replicas_;  // the first is settled
  std::deque<Replica> alone_;     // they have no daemon
  uint64_t round_ = 0;
  // Of the rounds since the last consensus, which counts as one.
  std::vector<Published> history_;
  uint64_t local_steps_ = 0;
  Replica* driven_ = nullptr;      // by Submit
  weightmesh_record record_ = {};  // that it has asked for
  uint64_t followed_step_ = 0;     // after its call, before it sits out a stride
  std::string broken_;
};

}  // namespace weightmesh::client
