// CatchUp: one attempt of a replica that joins a running job to copy the others' newest weights,
// and to wait for its first sync round. It runs on the trainer's thread.
//
// The daemon *pulls* the model into shared memory in slices (*segments*), from the snapshots that
// the other replicas publish anyway. Each *pass* pulls all segments once, and passes are repeated
// until all have arrived and are recent. Only then are the trainer's weights overwritten, so they
// stay intact if the join fails.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "client/src/entry/prefaulter.h"
#include "client/src/link/wait_limit.h"
#include "client/src/round/session.h"

namespace weightmesh::client {

class CatchUp {
 public:
  // Both must outlive this. REQUIRES: the session is open, for a join.
  CatchUp(LocalModel* model, Session* session)
      : model_(*model),
        session_(*session),
        deliveries_(model->segments()),
        mixes_(model->segments()),
        prefaulter_({session->arena().Inbox(0), session->arena().Slot(kKeepSlot)},
                    session->arena().layout().snapshot_bytes) {}

  // Copies the others' newest weights into `weights`, and waits until shortly before this replica's
  // first round, `*first_round`. If keeps_weights(), it only waits until the daemon has named
  // that round. Otherwise it REQUIRES that Engine::FetchModel has succeeded.
  //
  // START_TIMEOUT: some segments did not arrive within `limit`. REFUSED: the trainer has
  // overwritten the shared memory. ALONE: the daemon is gone. INTERRUPTED: options.progress ended
  // the wait. After a failure, filled_in() says whether `weights` were replaced.
  Status Run(const Weights& weights, WaitLimit limit, uint64_t* first_round);

  // After Run: the small state that another trainer has stored for joiners (weightmesh_set_blob).
  const std::string& blob() const { return blob_; }
  // Whether Run has replaced the weights by those of the others.
  bool filled_in() const { return filled_in_; }
  // Whether the daemon has found this replica's own weights to be the most trained, so that it
  // takes none.
  bool keeps_weights() const {
    return model_.plan.counts_steps() &&
           session_.step_page().keeps_weights.load(std::memory_order_acquire) != 0;
  }

 private:
  // The snapshot buffer (slot) in which the segments are collected. The replica has not published
  // yet, so all its slots are free.
  static constexpr uint32_t kKeepSlot = 1;

  // One pass, numbered `round`. For each segment that arrives, it enters the sender and the round
  // in `taken`.
  Status PullOnce(uint64_t round, std::vector<SealKey>* taken, Wake* wake);
  // Repeats passes until all segments are there and recent. `*pass` is the number of the last one.
  Status PullNewest(WaitLimit* limit, std::vector<SealKey>* taken, uint64_t* pass);
  // Verifies the segments of a pass, and copies them into kKeepSlot.
  Status KeepDelivered(std::vector<SealKey>* taken);
  // Overwrites the trainer's weights with what has been collected.
  Status FillIn(const std::vector<SealKey>& taken, const Weights& weights);
  Status VerifyKept(const std::vector<SealKey>& taken);
  Status AwaitFirstRound(Clock::time_point deadline, uint64_t* first_round);

  LocalModel& model_;
  Session& session_;
  std::vector<Delivery> deliveries_;  // by segment: where its data lies, and whose it is
  std::vector<SegmentMix> mixes_;     // by segment: whether that data was intact
  Prefaulter prefaulter_;             // allocates the buffers' pages in the background
  std::string blob_;
  bool filled_in_ = false;
};

}  // namespace weightmesh::client
