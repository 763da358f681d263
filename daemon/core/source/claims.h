// Claims: in lockstep, the segments of a replica's snapshots that its sinks have yet to read. Core
// thread.
//
// A sink may come late, so the trainer cannot reuse a slot while a claim to it is open. A claim
// ends when any replica has read the segment, at the latest after claim_time. If a sink dies, its
// claim passes to the replica that is redirected here in its place (daemon/RULES.md, "A round").
#pragma once

#include <array>
#include <cstdint>
#include <limits>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/source/published_snapshots.h"

namespace weightmesh {

class Claims {
 public:
  // All pointers must outlive the claims. `snapshots` is told when the last claim to a slot ends.
  // With `follows_progress` claim_time counts from the last read of the slot.
  Claims(Run* run, StepContext* context, PublishedSnapshots* snapshots, uint32_t segments,
         bool follows_progress);

  // Gives the sinks of `plan` their claims to `slot`, which holds its round. `own` is this
  // replica's number in the run's roster. Returns whether there is any claim.
  bool Open(SlotId slot, const RoundPlan& plan, uint32_t own);
  // Ends the claim of `reader` to the segment, or that of the sink in whose place it has read.
  void SegmentRead(SlotId slot, SegmentId segment, uint32_t reader);
  // The sink asks for data of `round`. So it gets claims again, and needs no earlier round.
  void SinkAsked(uint32_t sink, Round round);
  // The sink gets no claim until it publishes or asks again.
  void Ignore(uint32_t sink);
  void EndAll();

  // Ends claims whose time is over, and looks whether the other sinks still live.
  // `pulled_round`: the round whose pulls still run; kNoRound: none. The trainer does not need that
  // round's slot yet.
  void Tick(Round pulled_round);
  // May be early.
  absl::Time next_deadline() const { return next_deadline_; }

  // Adds the names of all sinks with a claim.
  void AddNames(std::set<std::string>* names) const;

 private:
  static constexpr uint32_t kNobody = std::numeric_limits<uint32_t>::max();
  struct SlotClaims {
    Round round{};
    std::shared_ptr<const RoundView> view;  // of the round
    std::vector<uint32_t> sinks;            // by row: number in the roster, or kNobody
    uint32_t open = 0;
    absl::Time expires_at;
  };

  uint32_t FindClaimant(const SlotClaims& claims, uint32_t row, uint32_t sink) const;
  absl::Time EndOfNewClaim() const;
  bool IsIgnored(uint32_t sink) const;
  void End(uint32_t slot, uint32_t row);
  void Expire(uint32_t slot);
  void CheckSinks(uint32_t slot);
  void ScheduleTick();

  Run* const run_;
  StepContext* const context_;
  PublishedSnapshots* const snapshots_;
  const DerivedTimes times_;
  const uint32_t segments_;
  const bool follows_progress_;
  uint32_t own_ = 0;
  std::array<SlotClaims, control_page::kSlotsMax> slots_;
  // By number in the roster. A sink that let a claim expire gets no new one until it asks again, or
  // has published this round: otherwise a stopped trainer would hold every slot for a whole
  // deadline. kNoRound: it gets claims.
  std::vector<Round> ignored_until_;
  std::vector<Round> asked_for_;  // by number in the roster: the round of its last request
  absl::Time next_deadline_ = absl::InfiniteFuture();
};

}  // namespace weightmesh
