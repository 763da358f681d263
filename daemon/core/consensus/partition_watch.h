// PartitionWatch: decides what a gossiping replica does when it meets others again after a network
// partition. Each local replica has one. Used only on the event loop's thread.
//
// In lockstep mode a replica skips to the highest step that it hears of, and a side that waits for
// fewer peers steps faster. If two sides at very different steps simply mixed, the model would hold
// far less training than its step says. So they do not serve each other, and one side joins anew:
//
// - A side that is ahead *yields* to a larger one, which thus skips nothing.
// - A side that is behind *follows* a larger or equal one.
//
// Sides at about the same step mix as usual, which keeps the training of both.
#pragma once

#include <cstdint>
#include <map>

#include "absl/time/time.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/run/standstill_watch.h"

namespace weightmesh {

class PartitionWatch {
 public:
  enum class Verdict : uint8_t {
    kServe,
    kRefuse,  // the reader's side must join anew, or this one once it reaches the reader's daemon
    kYield,
    kFollow,
  };

  // The pointers must outlive this. All methods require that `replica` is a member of the run.
  PartitionWatch(ReplicaId replica, const Run* run, const StepContext* context,
                 const StandstillWatch* standstill)
      : replica_(replica), run_(run), context_(context), standstill_(standstill) {}

  // The replica has trained and published its new step. Notes whose weights it cannot get.
  void Trained();
  // Judges a reader that asks for the weights of a round, and has published `record` for it.
  Verdict Judge(ReplicaId reader, const StepRecord& record) const;
  // The round from which this replica should continue, because a side that has returned has used
  // up the numbers before it. kNoRound if there is none.
  Round resumes_at() const;

 private:
  // A member whose weights have not been available.
  struct Absence {
    uint64_t step = 0;                                // this replica's, when that began
    absl::Time returned_at = absl::InfiniteFuture();  // since when there is a path again
  };

  const ReplicaInfo& own() const { return run_->members().at(replica_).info; }
  // By how many replicas this side outnumbers the one from which it parted at `step`.
  int MajoritySince(uint64_t step) const;

  const ReplicaId replica_;
  const Run* const run_;
  const StepContext* const context_;
  const StandstillWatch* const standstill_;
  std::map<ReplicaId, Absence> absences_;
};

}  // namespace weightmesh
