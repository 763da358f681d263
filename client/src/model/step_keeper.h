// StepKeeper: tracks how much shared training a replica's weights contain. After a crash or a
// network partition, that decides whose weights and whose checkpoint win: those that the majority
// of the run has trained for longest. It runs on the trainer's thread, and survives a reconnection
// to the daemon. It keeps:
// - the *step*, and the *registers* (`marks`): a few words that travel with each sync, and that all
//   replicas merge by their maximum.
// - the *generation* (`lineage`): an id of weights that descend from the same start. kOwnLineage
//   means that they have only been trained alone.
// - the *shared step*: the last step at which the replica has synced with its run. Steps after it
//   were trained alone, so checkpoints are ranked by the shared step first.
// - whether the replica is *apart*, which means cut off from the majority of its run. The shared
//   step then stands still.
//
// A *consensus* is an exact average of all replicas, as before the final save. A *census* is how
// many replicas share this model, and how many the run has. JudgeModel says whether they are a
// minority, exactly half, or a majority.
//
// Call order: Attach begins each connection, and See follows each report of the daemon. The trainer
// calls Set with its steps, and Mixed after each sync round. Take follows a join, and Agreed a
// consensus. A StepRecord holds a step, a generation and the registers, and the number of the round
// that has brought it, or 0. Its Raise merges another record into it by taking maxima.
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

// Reads the peers' step, generation and registers, which the daemon has received with the last
// round and written to shared memory.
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
  // Restores what Describe has reported to a trainer that has detached and now attaches again. A
  // new trainer passes zeros.
  void Continue(uint64_t generation, uint64_t shared_step, uint64_t shared_replicas) {
    generation_ = std::max(kOwnLineage, generation);
    shared_step_ = shared_step;
    shared_replicas_ = shared_replicas;
  }
  // The step at which the trainer's loop ends; 0: unknown.
  void set_stop(uint64_t stop) { stop_ = stop; }
  uint64_t stop() const { return stop_; }
  // A new connection to the daemon begins.
  void Attach() { has_found_run_ = false; }
  // The daemon reports that the replica is one of `replicas` of `generation`, and whether they are
  // apart. But a daemon that has restarted does not know the earlier run, and takes any group for
  // the whole. So after each Attach, this checks by itself whether the replica has found its run
  // again. It has if the generation is still its own, or if the group has a majority of the earlier
  // run's size. A group of less than half counts as apart.
  void See(uint64_t generation, uint64_t replicas, bool is_apart) {
    // A group of exactly half is not apart, so Mixed adopts its generation. An equal generation
    // then proves nothing.
    const bool was_half = JudgeModel(census_) == ModelOf::kHalf;
    if (generation == generation_ && !was_half) has_found_run_ = true;
    if (!has_found_run_) {
      census_ = {.holders = static_cast<uint32_t>(replicas),
                 .replicas = static_cast<uint32_t>(shared_replicas_)};
      has_found_run_ = JudgeModel(census_) == ModelOf::kMajority;
    }
    if (has_found_run_) census_ = {};  // the default, 1 of 1, is a majority
    is_apart_ = is_apart || JudgeModel(census_) == ModelOf::kMinority;
    if (!is_apart_ && has_found_run_) shared_replicas_ = replicas;
    LimitSharedStep();
  }
  // The present group's size and the earlier run's, until the replica has found its run again.
  Census census() const { return census_; }
  bool is_apart() const { return is_apart_; }
  // The run's weights have replaced the replica's own.
  void Take(const StepRecord& run) {
    own_ = run;
    received_step_ = 0;
    has_skipped_ |= run.step != 0;  // weights of step 0 are those of the run's start
    shared_step_max_ = kStepMax;
    shared_step_ = std::min(shared_step_, run.step);
  }
  // A sync round has ended, for which this replica has published `published_step`. It takes the
  // peers' registers, but keeps its own step.
  void Mixed(const StepRecord& received, uint64_t published_step) {
    received_step_ = received.step;
    const uint64_t own_step = own_.step;
    own_.Raise(received);
    own_.step = own_step;
    LimitSharedStep();
    // A round without any peer's record, or with a minority only, is no shared training.
    if (received.round == 0 || is_apart_) return;
    if (static_cast<int64_t>(received.step) > consensus_step_) ++rounds_past_consensus_;
    generation_ = received.lineage;
    shared_step_ = published_step;
  }

  // A consensus has given the replica the run's model of `step`.
  void Agreed(uint64_t step) {
    has_skipped_ |= step > own_.step;
    own_.step = shared_step_ = step;
  }

  // The replica's step and registers. Its generation is not valid here, but in generation_.
  const StepRecord& own() const { return own_; }

  // Fills in the request with which a trainer reconnects that already has trained weights.
  void DescribeReturn(attach::AttachRequest* request) const {
    request->step = own_.step;
    request->lineage = generation_;
    request->shared_step = shared_step_;
  }
  // Fills in the statistics for the trainer, which stores them in its checkpoints.
  void Describe(weightmesh_totals* totals) const {
    totals->step = own_.step;
    totals->heard_step = received_step_;
    std::copy(own_.marks.begin(), own_.marks.end(), totals->marks);
    totals->lineage = generation_;
    totals->shared_step = std::min(shared_step_, shared_step_max_);
    totals->shared_replicas = shared_replicas_;
  }

 private:
  // Replicas that are late together may sync this many rounds before they learn of a consensus.
  // More rounds show that the run has really trained on after it.
  static constexpr uint64_t kRoundsUnaware = 8;

  // Keeps a late replica's checkpoint from replacing the run's final one. Say a run ends with a
  // consensus at step 400, and a replica has joined at step 100 with a loop of 400 iterations. It
  // trains on by itself up to step 500 after the others have left. While it is apart, Describe
  // therefore reports a shared step of at most 399.
  void LimitSharedStep() {
    MaxRegisters registers;
    // One of the registers holds the step of the newest consensus that any replica has called.
    registers.Raise(own_.marks);
    if (registers.consensus_step() != consensus_step_) rounds_past_consensus_ = 0;
    consensus_step_ = registers.consensus_step();
    // Without a known `stop_`, the loop may make its full number of steps on top of the skipped
    // ones.
    const bool may_outlast_run = has_skipped_ && stop_ == 0;
    // The run has hardly trained since that consensus, so it may have been the final one.
    const bool may_have_ended = consensus_step_ > 0 && rounds_past_consensus_ <= kRoundsUnaware;
    if (!is_apart_) {
      shared_step_max_ = kStepMax;
    } else if (may_outlast_run && may_have_ended) {
      shared_step_max_ = std::min<uint64_t>(shared_step_max_, consensus_step_ - 1);
    }
  }

  StepRecord own_;
  uint64_t received_step_ = 0;         // the peers' step in the last round
  uint64_t generation_ = kOwnLineage;  // as of the last sync with the run
  uint64_t shared_step_ = 0;
  uint64_t shared_step_max_ = kStepMax;  // the limit that LimitSharedStep sets
  int64_t consensus_step_ = -1;          // the step of the run's newest consensus
  uint64_t rounds_past_consensus_ = 0;   // rounds in which peers have had a later step than that
  bool has_skipped_ = false;             // a join or a consensus has moved the step ahead
  uint64_t shared_replicas_ = 0;         // the run's size when the replica was last part of it
  bool has_found_run_ = false;           // it has found its run again since it connected
  Census census_;                        // see census()
  uint64_t stop_ = 0;
  bool is_apart_ = false;
};

}  // namespace weightmesh::client
