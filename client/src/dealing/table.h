// Table: which machine trains on which micro-batch in one step of a `weightmesh run --ddp` job, and
// what that leaves for the next step. It has no clock or I/O.
//
// Under torchrun each rank reads its own micro-batches, one in each accumulation *pass*. Here those
// of a step are *dealt*: a fast machine makes more passes than a slow one, and the *members* also
// read the batches of the absent ranks. A batch that a lost machine has taken with it is *owed*,
// and the members catch up on it in the following steps. What is still owed after the script's last
// step is dealt in *make-up steps*, which have no batches of their own.
//
// Invariants, which `client_dealer_test` checks:
// - Each batch of a step is either dealt in it or owed. The last step and each make-up step
//   deal all that is owed.
// - All ranks of a machine make equally many passes, and at least one.
// - If all machines are members, are equally fast and owe nothing, each rank gets its own batches.
#pragma once

#include <cstdint>
#include <deque>
#include <vector>

namespace weightmesh::client {

// Numbers the micro-batches of a job: (epoch * epoch_batches + index) * world size + rank, for the
// one that this rank would read at that index of the epoch.
using BatchId = uint64_t;

// What is fixed by the script.
struct JobShape {
  std::vector<uint32_t> ranks = {};  // of each machine, by node rank
  uint64_t passes = 1;               // of a rank in one step; an epoch's last step may have fewer
  uint64_t epoch_batches = 1;        // of one rank
  uint64_t steps = 0;                // of the whole training; 0: unknown

  uint64_t WorldSize() const;
  // How many batches one rank reads before that step.
  uint64_t BatchesBefore(uint64_t step) const;
};

// A machine's batches in one step. Pass p of local rank r has the index p * ranks + r.
using Hand = std::vector<BatchId>;

struct Deal {
  std::vector<Hand> hands = {};  // by node rank; empty for a machine that is no member
  bool is_plain = true;          // each rank of the job has its own batches, as under torchrun
};

struct Table {
  struct Machine {
    uint64_t pass_us = 0;  // the time of one pass, or any common value if all are alike; 0: absent
    // How much more work it has been given than the member with the least. It makes the remainders
    // of a division rotate.
    uint64_t ahead_us = 0;
    uint64_t synced_step = 0;  // its training before this step is known to be in the shared model
    friend bool operator==(const Machine&, const Machine&) = default;
  };

  // Deals `step`, and moves on to the next one. REQUIRES: there is a member.
  Deal DealStep(const JobShape& shape);
  void Fields(this auto& self, auto& io) { io(self.step, self.machines, self.owed, self.repeated); }

  uint64_t step = 0;
  std::vector<Machine> machines = {};  // by node rank
  std::deque<BatchId> owed = {};
  uint64_t repeated = 0;  // the batches so far that some machine has read a second time
  friend bool operator==(const Table&, const Table&) = default;
};

}  // namespace weightmesh::client
