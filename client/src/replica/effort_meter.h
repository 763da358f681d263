// EffortMeter: counts a trainer's steps, and splits the time in the library's calls into waiting,
// encoding and collectives. The daemon names a run's bottleneck from these numbers. It runs on the
// trainer's thread.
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
  // Times a scope, unless that lies within another.
  class Call {
   public:
    // `round` collects the scope's waits; null: it is a consensus.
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

  void CountStep(uint64_t run_step) {
    const Clock::time_point now = Clock::now();
    const std::chrono::duration<double> time = now - std::exchange(stepped_at_, now);
    const steering::Effort parts = std::exchange(in_step_, {});
    total_.run_step = run_step;
    if (++total_.steps == 1) return;
    total_.seconds += time.count();
    total_.wait_seconds += parts.wait_seconds;
    total_.encoding_seconds += parts.encoding_seconds;
    total_.collective_seconds += parts.collective_seconds;
    total_.consensus_seconds += parts.consensus_seconds;
  }
  void AddCollective(double seconds) { in_step_.collective_seconds += seconds; }
  void AddLoss(double loss) {
    total_.loss += (loss - total_.loss) / static_cast<double>(++total_.losses);
  }
  void NoteFailure() { total_.has_failed = 1; }
  void set_is_in_consensus(bool is_in_consensus) { is_in_consensus_ = is_in_consensus; }
  void Restart() { total_ = {}; }

  // Without the fields of a global model.
  steering::Effort Take() {
    steering::Effort taken = total_;
    taken.reports_consensus = 1;
    taken.is_in_consensus = is_in_consensus_ ? 1 : 0;
    total_.losses = 0;
    total_.loss = 0;
    return taken;
  }

 private:
  steering::Effort total_;
  steering::Effort in_step_;  // since the last step
  Clock::time_point stepped_at_;
  int depth_ = 0;
  bool is_in_consensus_ = false;
};

}  // namespace weightmesh::client
