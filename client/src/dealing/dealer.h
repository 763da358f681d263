// Dealer: one rank's copy of the tables (table.h) by which the machines of a `weightmesh run --ddp`
// job share the work of a Trainer. It has no clock or I/O.
//
// Between two *votes* every rank deals by itself, and all get the same. A vote is an all-gather of
// Reports, from which all make the same new table. That begins a *period*, at the first step that
// no rank has dealt. A machine that has not voted is lost, and what it has read since its last
// update entered the shared model becomes owed. Earlier periods are kept to find those batches.
//
// The owner calls Take in each step, and holds a vote if WantsVote says so. A vote for any other
// reason serves as well. A late machine gets a member's State, and is a member after its first
// vote.
//
// After the script's last step the machines average their weights, and vote. While progress() then
// owes batches, they take a make-up step and do that again.
//
// Invariant: ranks with the same State::version have the same state.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <span>
#include <vector>

#include "client/src/dealing/table.h"
#include "proto/collective.h"

namespace weightmesh::client {

class Dealer {
 public:
  // What this machine's daemon knows of all machines, by node rank.
  using View = std::span<const collective::MachineProgress>;

  // What a rank has last heard of a machine.
  struct Sighting {
    uint64_t node_rank = 0;
    uint64_t synced_step = 0;  // as in MachineProgress
    uint64_t dealt_step = 0;
    uint64_t trains = 0;
  };
  struct Report {
    uint64_t node_rank = 0;
    uint64_t version = 0;
    uint64_t dealt_step = 0;  // the first step that this rank has not dealt
    uint64_t synced_step = 0;
    uint64_t pass_us = 0;      // 0: not measured yet
    uint64_t is_new = 0;       // 1: it has come late, and this is its first vote
    uint64_t guest_steps = 0;  // those that it has taken before this vote
    std::vector<Sighting> sightings = {};
    void Fields(this auto& self, auto& io) {
      io(self.node_rank, self.version, self.dealt_step, self.synced_step, self.pass_us, self.is_new,
         self.guest_steps, self.sightings);
    }
  };

  // A batch that a lost machine has been dealt in `step`.
  struct Debt {
    uint64_t step = 0;
    BatchId batch = 0;
    friend bool operator==(const Debt&, const Debt&) = default;
  };
  struct Period {
    Table table = {};              // at its first step
    std::vector<Debt> debts = {};  // those that its vote has added to table.owed
    void Fields(this auto& self, auto& io) { io(self.table, self.debts); }
    friend bool operator==(const Period&, const Period&) = default;
  };
  struct State {
    uint64_t version = 0;     // counts the votes
    uint64_t idle_votes = 0;  // those in a row that have changed no member and no speed
    std::vector<Period> periods = {};
    void Fields(this auto& self, auto& io) { io(self.version, self.idle_votes, self.periods); }
    friend bool operator==(const State&, const State&) = default;
  };

  // One step's work of this machine.
  struct Share {
    Hand hand = {};
    // Its passes, divided by the mean of all present ranks. A logged mean is weighted by that.
    double weight = 1;
    bool is_plain = false;  // as in Deal
  };

  // The state of a job that begins at `step` with the machines `members`. A checkpoint supplies
  // `owed` and `repeated`.
  static State Found(const JobShape& shape, uint64_t step, std::span<const uint32_t> members,
                     std::span<const BatchId> owed, uint64_t repeated);

  // This machine's first step is `step`. If it `is_new`, `state` is that of another machine.
  Dealer(JobShape shape, uint32_t node_rank, uint64_t step, State state, bool is_new);

  // The share of a present or future step. Only a vote changes it, and only from dealt_step() on.
  const Share& Peek(uint64_t step);
  // The same for the step that the script begins, which no vote changes any more.
  // `busy_us` is a clock that runs only while the script works, from which the speed is measured.
  const Share& Take(uint64_t step, uint64_t busy_us);
  uint64_t dealt_step() const { return dealt_step_; }
  // An average has put all steps that this machine has taken into the shared model.
  void OnAverage() { averaged_step_ = dealt_step_; }

  // Whether the members have changed, or another deal might be faster.
  bool WantsVote(View view) const;
  Report MakeReport(View view);
  // Begins the next period. Returns false if this machine has missed a vote, and so must join anew.
  // A vote that its state already includes is ignored.
  bool Apply(std::span<const Report> reports);

  // The table before `step`, also owing what the machines that are lost by now have taken with
  // them. A checkpoint of that step must keep it. REQUIRES: `step` is dealt_step(), or the one
  // before.
  Table Ledger(uint64_t step, View view) const;
  // The table after the last step that was taken, for statistics.
  const Table& progress() const { return progress_; }

  const JobShape& shape() const { return shape_; }
  const State& state() const { return state_; }

 private:
  // The last period that begins at `step` or before.
  const Period& PeriodAt(uint64_t step) const;
  // Deals table.step, and changes to the period that begins after it, if any.
  Deal DealOn(Table& table) const;
  Table TableAt(uint64_t step) const;
  // The batches that were dealt to that machine in the steps from `first` up to `end`.
  std::vector<Debt> DealtTo(uint64_t node_rank, uint64_t first, uint64_t end) const;
  // Moves the unsynced batches of the machines that have not voted into next.debts.
  void RemoveLost(std::span<const Report> reports, const std::map<uint64_t, Report>& voters,
                  Period& next) const;
  void ForgetOldPeriods(uint64_t oldest_step);

  const JobShape shape_;
  const uint32_t node_rank_;
  const uint64_t first_step_;
  State state_;
  bool is_new_;
  uint64_t dealt_step_ = first_step_;
  uint64_t averaged_step_ = 0;
  uint64_t taken_at_us_ = 0;            // `busy_us` of the last Take
  std::deque<uint64_t> pass_times_us_;  // one for each of the recent steps

  // These only save work. `cursor_` is at the first step that is not in `shares_`.
  Table cursor_;
  std::map<uint64_t, Share> shares_;  // the present and the coming ones, by step
  Table progress_;
};

}  // namespace weightmesh::client
