// Seating: who begins a world, who gets which seat, and who is refused; core thread.
//
// The machine that wishes for seat 0 begins a world when enough machines wait and none trains. From
// then on the lowest present seat gives away the free ones. A restartable loop gives away none, so
// its *candidates*, the machines without a seat, wait for the next world.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/collective/roster.h"

namespace weightmesh::collective {

class Seating {
 public:
  // The pointers must outlive this.
  Seating(SeatStatus* own, Roster* roster, Courier* courier, absl::Time now)
      : own_(*own), roster_(*roster), courier_(courier), entered_at_(now) {}

  void Take(const Other& from, const Grant& grant);
  void Advance(absl::Time now);
  // Why this candidate gets no seat.
  std::optional<Answer> Refusal(absl::Time now) const;
  // What this candidate waits for beside a restartable loop. Empty if there is nothing new to say.
  std::string TakeNotice(absl::Time now);
  // Whether other machines train in a restartable loop, and none in a closed one.
  bool IsRestartable() const;
  // Whether other machines are past the world's first gather, and have not begun to train.
  bool IsLoading() const;
  // Answer::may_restart.
  bool MayRestart() const;
  // Whether a machine trains in a loop that no late one can enter.
  bool IsClosed() const;
  // The machines that wait for a seat or have one, with this one.
  size_t Count() const;

  // What a late machine needs to know.
  std::string memo;

 private:
  struct Offer {
    uint32_t seat = 0;
    uint64_t epoch = 0;  // of the machine that has got it
  };

  // What a restart would make of the present machines, including this one.
  struct NextWorld {
    uint64_t missing = 0;  // seats for which there is no machine
    bool is_seat_0_held = false;
    const SeatStatus* first = nullptr;  // the candidate with the best claim to seat 0
    uint64_t saved_step = 0;            // the highest of the holders
  };

  // Counts only the machines that fit `host`.
  NextWorld PlanNextWorld(const Place& host) const;
  // The machine whose sizes the next world has; null if none is known.
  const Place* FindHost() const;
  void Volunteer(absl::Time now);
  bool HasLoop(Loop loop) const;
  std::optional<Answer> WhyNoSeatIsFree() const;
  std::vector<const Other*> Candidates() const;
  std::vector<const Other*> Holders() const;
  void Sit(const Place& host, const Grant& grant);
  void GiveSeats(std::vector<const Other*> candidates);

  SeatStatus& own_;
  Roster& roster_;
  Courier* const courier_;
  std::map<uint64_t, Offer> offers_;  // by Place::id, until that machine says that it has the seat

  // Of a candidate.
  const absl::Time entered_at_;
  absl::Time seat_free_at_ = entered_at_;  // when a seat was last free for it
  absl::Time seat_0_held_at_ = absl::InfinitePast();
  absl::Time awaits_restart_since_ = entered_at_;
  bool has_named_wait_ = false;
  bool has_named_checkpoint_ = false;
};

Answer ClosedWorld();

}  // namespace weightmesh::collective
