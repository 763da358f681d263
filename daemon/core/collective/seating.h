// Seating: who begins a world, who gets which seat, and who is refused; core thread.
//
// The machine that wishes for seat 0 begins a world when enough machines wait and none trains. From
// then on the lowest present seat gives away the free ones.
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
  Seating(SeatStatus* own, Roster* roster, Courier* courier)
      : own_(*own), roster_(*roster), courier_(courier) {}

  void Take(const Other& from, const Grant& grant);
  void Advance();
  // Why this machine, which has waited so long, gets no seat.
  std::optional<Answer> Refusal(absl::Duration waited) const;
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

  std::vector<const Other*> Candidates() const;
  std::vector<const Other*> Holders() const;
  void Sit(const Place& host, const Grant& grant);
  void GiveSeats(std::vector<const Other*> candidates);

  SeatStatus& own_;
  Roster& roster_;
  Courier* const courier_;
  std::map<uint64_t, Offer> offers_;  // by Place::id, until that machine says that it has the seat
};

Answer ClosedWorld();

}  // namespace weightmesh::collective
