// Schedule: which segments a replica updates after a step, with how many bits, and whether its
// trainer waits. Pure.
//
// Nobody chooses the local steps. Each owner has a *window* of open exchanges, and a step that
// comes back makes room for the segment that has waited longest. So the slowest link of most
// replicas sets the pace, and stays busy. A fast link is held back by a least *interval* instead.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <vector>

#include "client/src/global/protocol.h"
#include "client/src/updater/update_queue.h"

namespace weightmesh::client::global {

// What holds for one step of the trainer.
struct StepInputs {
  uint64_t step = 0;        // of the run
  uint64_t run_steps = 0;   // its length; 0: unknown
  double step_seconds = 0;  // of a step of the run, as the trainer has measured it
  double link_rate = 0;     // bytes a second, as measured; 0: unknown
  double rate_max = 0;      // and as the user allows; 0: any
  uint32_t bits = 0;        // the user's; 0: none
  std::optional<GivenStep> given = {};
  bool is_from_scratch = false;
  double learning_rate = 0;  // 0: unknown
};

class Schedule {
 public:
  // `layout` must outlive this.
  explicit Schedule(const Layout* layout);

  // x equals g, and the segments begin one after another.
  void Restart(uint64_t step);
  void BeginStep(const StepInputs& inputs, Context* context);
  // The trainer has spent this time on both passes over so many parameters.
  void NoteCost(double seconds, uint64_t parameters);

  // The caller submits an update of each.
  std::vector<uint32_t> TakeDue(Protocol& protocol);
  uint32_t bits() const { return bits_; }
  // The most bits with which the exchange of a consensus is quick.
  uint32_t BitsOfConsensus(const Context& context);

  // The seconds of a step that may go into passes and waits.
  double allowance() const { return allowance_; }
  // Whether a wait would give more exchanges.
  bool IsLate() const { return queue_.IsAnyLate(now_, interval_); }
  // Whether the run would be too short for its exchanges without a wait. A few slow owners are no
  // reason, because they are about to lose their segments.
  // Only the foremost replicas wait. A wait may outlast a round's deadline, so one that `is_behind`
  // would fall back ever further, and miss the consensus.
  bool IsOverdue(bool is_behind) const {
    return !is_behind && queue_.HaveMostOwnersWaitedSince(now_ - steps_max_);
  }
  double interval() const { return interval_; }
  double local_steps() const { return local_steps_; }
  // The intervals that the passes and the user's rate ask for.
  double encoding_steps() const { return encoding_steps_; }
  double cap_steps() const { return cap_steps_; }

 private:
  // Brings the turns up to date.
  void Follow(Protocol& protocol);
  void Follow(Protocol& protocol, uint32_t segment);
  // What one exchange of all segments puts on the busiest link, in each direction.
  double ExchangeBytes(uint32_t bits, const Membership& membership);
  double Cost() const;
  double RateFor(double unknown) const;
  double RateAllowed(const Membership& membership) const;
  void ChooseWindow(const Membership& membership);

  const Layout& layout_;
  UpdateQueue queue_;
  // Membership::generation and Context::is_left_out, for which the turns are ranked.
  std::optional<std::pair<uint64_t, bool>> ranked_for_;
  std::vector<uint32_t> taken_;                // by the last TakeDue
  uint64_t sized_for_ = 0;                     // a Membership::generation
  std::map<uint32_t, double> exchange_bytes_;  // by bits
  StepInputs inputs_;
  double now_ = 0;
  double interval_ = 0;
  double encoding_steps_ = 0;
  double cap_steps_ = 0;
  double steps_max_ = 0;
  double allowance_ = 0;
  uint32_t bits_ = 2;
  size_t window_ = 1;
  double local_steps_ = 2;
  uint64_t sent_ = 0;
  // Seconds for each parameter.
  std::array<double, 16> costs_ = {};
  size_t cost_count_ = 0;
};

}  // namespace weightmesh::client::global
