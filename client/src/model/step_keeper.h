// StepKeeper: the version of a replica's weights, in a run that counts steps. It keeps the step,
// the shared max-registers (course/max_registers.h), and the *generation*, an id of the weights
// that were trained together. From these it derives whether the replica is cut off from most of its
// run (*apart*), and how its checkpoints rank. It runs on the trainer's thread, and survives a
// reconnection to the daemon.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/course/max_registers.h"
#include "proto/attach.h"
#include "proto/census.h"
#include "proto/control_page.h"
#include "proto/step_record.h"

namespace weightmesh::client {

static_assert(WEIGHTMESH_MARKS == kMarks);

// What the daemon has received with the last round.
inline StepRecord ReadReceived(const control_page::StepPage& page) {
  StepRecord received;
  received.round = page.round.load(std::memory_order_acquire);
  received.step = std::min(kStepMax, page.step.load(std::memory_order_acquire));
  received.lineage = page.lineage.load(std::memory_order_acquire);
  for (size_t k = 0; k < kMarks; ++k) {
    received.marks[k] = page.marks[k].load(std::memory_order_acquire);
  }
  return received;
}

class StepKeeper {
 public:
  // Takes the trainer's step, and raises the registers.
  void Set(const StepRecord& given) {
    own_.Raise(given);
    own_.step = given.step;
  }
  // The trainer comes from another handle.
  void Continue(uint64_t generation, uint64_t shared_step, uint64_t shared_replicas) {
    generation_ = std::max(kOwnLineage, generation);
    shared_step_ = shared_step;
    shared_replicas_ = shared_replicas;
  }
  void set_stop(uint64_t stop) { stop_ = stop; }
  uint64_t stop() const { return stop_; }
  // A new attachment begins.
  void Attach() { is_back_ = false; }
  // The daemon says that the replica is one of `replicas` of `generation`, and whether these are
  // apart. A daemon that has restarted does not know the run from before. So a run that was founded
  // again is counted beside that one.
  void See(uint64_t generation, uint64_t replicas, bool is_apart) {
    if (generation == generation_ && JudgeModel(census_) != ModelOf::kHalf) is_back_ = true;
    if (!is_back_) {
      census_ = {static_cast<uint32_t>(replicas), static_cast<uint32_t>(shared_replicas_)};
      is_back_ = JudgeModel(census_) == ModelOf::kMajority;
    }
    if (is_back_) census_ = {};
    is_apart_ = is_apart || JudgeModel(census_) == ModelOf::kMinority;
    if (!is_apart_ && is_back_) shared_replicas_ = replicas;
    LimitSharedStep();
  }
  Census census() const { return census_; }
  bool is_apart() const { return is_apart_; }
  // Weights of the run have replaced the replica's own.
  void Take(const StepRecord& run) {
    own_ = run;
    received_step_ = 0;
    has_skipped_ |= run.step != 0;
    shared_step_max_ = kStepMax;
    shared_step_ = std::min(shared_step_, run.step);
  }
  // A round is mixed, for which this replica has published `published_step`.
  void Mixed(const StepRecord& received, uint64_t published_step) {
    received_step_ = received.step;
    const uint64_t step = own_.step;
    own_.Raise(received);
    own_.step = step;
    LimitSharedStep();
    if (received.round == 0 || is_apart_) return;
    rounds_beyond_ += static_cast<int64_t>(received.step) > consensus_step_ ? 1 : 0;
    generation_ = received.lineage;
    shared_step_ = published_step;
  }

  // A consensus has given the replica the run's model of `step`.
  void Agreed(uint64_t step) {
    has_skipped_ |= step > own_.step;
    own_.step = shared_step_ = step;
  }

  // Only the step and the registers are valid.
  const StepRecord& own() const { return own_; }

  // Makes `request` that of a trainer that returns with trained weights.
  void DescribeReturn(attach::AttachRequest* request) const {
    request->step = own_.step;
    request->lineage = generation_;
    request->shared_step = shared_step_;
  }
  void Describe(weightmesh_totals* totals) const {
    totals->step = own_.step;
    totals->heard_step = received_step_;
    std::copy(own_.marks.begin(), own_.marks.end(), totals->marks);
    totals->lineage = generation_;
    totals->shared_step = std::min(shared_step_, shared_step_max_);
    totals->shared_replicas = shared_replicas_;
  }

 private:
  // Replicas that are late together may mix so many rounds before they learn of a consensus.
  static constexpr uint64_t kRoundsUnaware = 8;

  // A loop with its own counter may outlast the run's last consensus. While it is apart, its
  // checkpoints must rank below that consensus, although it has shared the steps up to there.
  void LimitSharedStep() {
    MaxRegisters registers;
    registers.Raise(own_.marks);
    if (registers.consensus_step() != consensus_step_) rounds_beyond_ = 0;
    consensus_step_ = registers.consensus_step();
    if (!is_apart_) {
      shared_step_max_ = kStepMax;
    } else if (has_skipped_ && stop_ == 0 && consensus_step_ > 0 &&
               rounds_beyond_ <= kRoundsUnaware) {
      shared_step_max_ = std::min<uint64_t>(shared_step_max_, consensus_step_ - 1);
    }
  }

  StepRecord own_;
  uint64_t received_step_ = 0;
  uint64_t generation_ = kOwnLineage;  // in which the replica has last mixed with the run
  uint64_t shared_step_ = 0;
  uint64_t shared_step_max_ = kStepMax;  // for checkpoints
  int64_t consensus_step_ = -1;          // the run's newest
  uint64_t rounds_beyond_ = 0;           // in which others have had a later step than that
  bool has_skipped_ = false;             // steps, by a join or a consensus
  uint64_t shared_replicas_ = 0;
  bool is_back_ = false;  // in the run, since the last attach
  Census census_;         // until then
  uint64_t stop_ = 0;
  bool is_apart_ = false;
};

}  // namespace weightmesh::client
