// EffortMeter: counts a trainer's steps, and splits its time in the library's calls into waiting
// for the network, encoding, and collectives. The daemon collects these numbers, so that
// `weightmesh status` can name a run's bottleneck. It runs on the trainer's thread.
#pragma once

#include <chrono>
#include <cstdint>
#include <utility>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/link/wait_limit.h"
#include "proto/effort.h"

namespace weightmesh::client {

class EffortMeter {
 public:
  // Times one call of the library. A Call within another one counts nothing.
  class Call {
   public:
    // The time by which round->wait_seconds grows counts as waiting, and the rest as encoding. With
    // null, the call is an exact average of all replicas (a consensus), and counts as a collective.
    Call(EffortMeter* meter, const weightmesh_round* round)
        : meter_(*meter), round_(round), waited_(round != nullptr ? round->wait_seconds : 0) {
      ++meter_.depth_;
    }
    Call(const Call&) = delete;
    Call& operator=(const Call&) = delete;
    ~Call() {
      if (--meter_.depth_ != 0) return;
      const double seconds = std::chrono::duration<double>(Clock::now() - begun_).count();
      if (round_ == nullptr) {
        meter_.AddCollective(seconds);
        meter_.in_step_.consensus_seconds += seconds;
        return;
      }
      const double waited = round_->wait_seconds - waited_;
      meter_.in_step_.wait_seconds += waited;
      meter_.in_step_.encoding_seconds += seconds - waited;
    }

   private:
    EffortMeter& meter_;
    const weightmesh_round* const round_;
    const double waited_;
    const Clock::time_point begun_ = Clock::now();
  };

  // Ends a training step, and adds its times to the totals. `run_step` is the run's step number.
  void CountStep(uint64_t run_step) {
    const Clock::time_point now = Clock::now();
    const std::chrono::duration<double> time = now - stepped_at_;
    stepped_at_ = now;
    const steering::Effort parts = std::exchange(in_step_, {});
    total_.run_step = run_step;
    ++total_.steps;
    if (total_.steps == 1) return;  // the first step has no known beginning
    total_.seconds += time.count();
    total_.wait_seconds += parts.wait_seconds;
    total_.encoding_seconds += parts.encoding_seconds;
    total_.collective_seconds += parts.collective_seconds;
    total_.consensus_seconds += parts.consensus_seconds;
  }
  void AddCollective(double seconds) { in_step_.collective_seconds += seconds; }
  // Keeps the mean of the losses since the last Take.
  void AddLoss(double loss) {
    ++total_.losses;
    total_.loss += (loss - total_.loss) / static_cast<double>(total_.losses);
  }
  // The trainer is about to leave because of an error.
  void NoteFailure() { total_.has_failed = 1; }
  void set_is_in_consensus(bool is_in_consensus) { is_in_consensus_ = is_in_consensus; }
  void Restart() { total_ = {}; }

  // Returns the totals for a report to the daemon, and restarts the mean loss. The fields that only
  // local_steps="auto" has are left to the caller.
  steering::Effort Take() {
    steering::Effort taken = total_;
    taken.is_in_consensus = is_in_consensus_ ? 1 : 0;
    total_.losses = 0;
    total_.loss = 0;
    return taken;
  }

 private:
  steering::Effort total_;
  steering::Effort in_step_;  // since the last step
  Clock::time_point stepped_at_;
  int depth_ = 0;  // how many Calls are open
  bool is_in_consensus_ = false;
};

}  // namespace weightmesh::client
