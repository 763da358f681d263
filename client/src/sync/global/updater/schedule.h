// Schedule: decides after each training step which segments send an update, with how many bits, and
// whether the trainer should wait for the network. It has no clock or I/O.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. One such cycle is an *exchange*, and an
// update is *open* until its outer step arrives.
//
// The number of training steps between two updates is not configured, but follows from the link.
// Only a *window* of updates may be open with each owner, and each outer step that comes back makes
// room for the segment that has waited longest. So the slowest link among the majority sets the
// pace, and stays busy. On a fast link, a minimum *interval* limits the cost of encoding instead.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <vector>

#include "client/src/sync/global/protocol/protocol.h"
#include "client/src/sync/global/updater/update_queue.h"

namespace weightmesh::client::global {

// What the trainer reports with each step.
struct StepInputs {
  uint64_t step = 0;        // the step number that all replicas share
  uint64_t run_steps = 0;   // the length of the run; 0: unknown
  double step_seconds = 0;  // of a step of the run, as the trainer has measured it
  double link_rate = 0;     // the measured bytes per second; 0: unknown
  double rate_max = 0;      // the user's limit in bytes per second; 0: none
  uint32_t bits = 0;        // the bits per value that the user has asked for; 0: automatic
  std::optional<FixedMomentum> fixed_momentum = {};  // the user's outer optimizer, if any
  bool is_from_scratch = false;    // the checkpoint says that the run began with fresh weights
  double learning_rate = 0;        // 0: unknown
  bool needs_all_updates = false;  // as in weightmesh_options
  double samples = 0;              // as in weightmesh_weights
};

class Schedule {
 public:
  // `layout` must outlive this.
  explicit Schedule(const Layout* layout);

  // Call it when the trainer's weights equal the global model. The segments then send their first
  // updates one after another.
  void Restart(uint64_t step);
  // Chooses the interval, the bits and the window, and renews `context->trainer`.
  void BeginStep(const StepInputs& inputs, Context* context);
  // The trainer has spent this time on applying steps to, and encoding, this many parameters.
  void NoteCost(double seconds, uint64_t parameters);

  // Returns the segments that must send an update now. The caller submits one for each.
  std::vector<uint32_t> TakeDue(Protocol& protocol);
  uint32_t bits() const { return bits_; }
  // The most bits per value with which an exact average of all replicas (a *consensus*) is still
  // quick. The trainer is blocked during one.
  uint32_t BitsOfConsensus(const Context& context);

  // The seconds of a training step that may go into encoding and waiting.
  double allowance() const { return allowance_; }
  // Whether the network is the limit, so that waiting would give more exchanges.
  bool IsLate() const { return queue_.IsAnyLate(now_, interval_); }
  // Whether the trainer must wait, because the run would otherwise end with too few exchanges. A
  // few slow owners are no reason, since they are about to lose their segments. A replica that
  // `is_behind` the others never waits, or it would fall back ever further and miss the final
  // average.
  bool IsOverdue(bool is_behind) const {
    return !is_behind && queue_.HaveMostOwnersWaitedSince(now_ - interval_max_);
  }
  // The least steps between two updates of a segment, and the measured mean.
  double interval() const { return interval_; }
  double local_steps() const { return local_steps_; }
  // The last steps whose training some segment of the global model still lacks.
  double UnsyncedSteps() const;
  // The intervals that the cost of encoding and the user's bandwidth limit would each require.
  double encoding_steps() const { return encoding_steps_; }
  double cap_steps() const { return cap_steps_; }

 private:
  // These bring queue_, or one segment's entry in it, up to date with the protocol.
  void RefreshQueue(Protocol& protocol);
  void RefreshEntry(Protocol& protocol, uint32_t segment);
  // What one exchange of all segments puts on the busiest link, in each direction.
  double ExchangeBytes(uint32_t bits, const Membership& membership);
  // The seconds of encoding per parameter.
  double SecondsPerParameter() const;
  // The link's bytes per second within the user's limit. `unknown` stands in for an unmeasured
  // link.
  double LinkRateOr(double unknown) const;
  // The bytes per second that updates and outer steps may use.
  double RateAllowed(const Membership& membership) const;
  void ChooseWindow(const Membership& membership);

  const Layout& layout_;
  UpdateQueue queue_;
  // The owners (Membership::generation) and Context::is_left_out for which queue_ is sorted.
  std::optional<std::pair<uint64_t, bool>> ranked_for_;
  std::vector<uint32_t> taken_;                // the result of the last TakeDue
  uint64_t sized_for_ = 0;                     // the Membership::generation of exchange_bytes_
  std::map<uint32_t, double> exchange_bytes_;  // caches ExchangeBytes, by bits
  StepInputs inputs_;
  double now_ = 0;  // the run's steps since Restart
  double interval_ = 0;
  double encoding_steps_ = 0;
  double cap_steps_ = 0;
  double interval_max_ = 0;  // the longest interval that gives the run enough exchanges
  double allowance_ = 0;
  uint32_t bits_ = 2;
  size_t window_ = 1;
  double local_steps_ = 2;
  uint64_t intervals_measured_ = 0;  // how many intervals local_steps_ has measured
  // A ring of the last measurements, in seconds per parameter.
  std::array<double, 16> costs_ = {};
  size_t cost_count_ = 0;
};

}  // namespace weightmesh::client::global
