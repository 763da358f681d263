// SyncTimeBudget: accounts for the time that a trainer spends in the sync after each training step.
// Each step earns an *allowance* for encoding and for waiting on the network. What a sync does not
// use is saved up, as in a token bucket. All times are in seconds, and are passed in.
#pragma once

#include <algorithm>

namespace weightmesh::client {

class SyncTimeBudget {
 public:
  struct Step {
    double reported_seconds = 0;  // as the trainer says, which may simulate a slower device
    double measured_seconds = 0;  // since the last sync ended
    double waited_seconds = 0;    // the part of that in which the trainer has waited for others
    double allowance = 0;
  };

  void BeginSync(const Step& step) {
    reported_seconds_ += step.reported_seconds;
    measured_seconds_ += step.measured_seconds;
    is_waiting_worthwhile_ =
        step.allowance >= kWaitShareMin * (step.measured_seconds - step.waited_seconds);
    available_seconds_ =
        std::clamp(available_seconds_, 0.0, kSavedStepsMax * step.allowance) + step.allowance;
  }
  void EndSync(double sync_seconds) {
    available_seconds_ -= sync_seconds;
    measured_seconds_ += sync_seconds;
  }

  // How long the current sync may take, from its beginning.
  double available_seconds() const { return available_seconds_; }
  bool is_waiting_worthwhile() const { return is_waiting_worthwhile_; }
  // How much faster the reported time passes than the real one, and at least 1.
  double TimeScale() const { return std::max(reported_seconds_ / measured_seconds_, 1.0); }

 private:
  // Waiting is worthwhile only if the allowance is at least this share of a step's real time.
  static constexpr double kWaitShareMin = 0.25;
  // The unused allowance of this many steps can be saved up, which limits a single wait.
  static constexpr double kSavedStepsMax = 8;

  double reported_seconds_ = 0;
  double measured_seconds_ = 0;
  double available_seconds_ = 0;
  bool is_waiting_worthwhile_ = false;
};

}  // namespace weightmesh::client
