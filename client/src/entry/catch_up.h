// CatchUp: one attempt of a joining replica to copy the others' newest weights, and to wait for its
// first round. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <span>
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

  // Copies the newest weights of the others into `weights`, and waits until shortly before the
  // first round of this replica, `*first_round`. START_TIMEOUT: some segments did not arrive within
  // `limit`. REFUSED: the trainer has overwritten the arena. ALONE: the daemon is gone.
  // INTERRUPTED: options.progress ended the wait. After a failure filled_in() says whether
  // `weights` were replaced. If keeps_weights(), it only waits until the daemon has named the
  // round. In a run that streams, the weights come from FragmentStream::stage. Otherwise `exact`
  // may hold older weights that are not rounded; they are taken as far as the newest ones agree
  // with them.
  Status Run(const Weights& weights, std::span<const float> exact, WaitLimit limit,
             uint64_t* first_round);

  // After Run: the blob of another replica, see weightmesh_set_blob.
  const std::string& blob() const { return blob_; }
  // Whether Run has replaced the weights by those of the others.
  bool filled_in() const { return filled_in_; }
  // Whether the replica has asked to join, and its own weights are the most trained.
  bool keeps_weights() const {
    return model_.plan.counts_steps() &&
           session_.step_page().keeps_weights.load(std::memory_order_acquire) != 0;
  }

 private:
  // The replica has not published yet, so all of its slots are free.
  static constexpr uint32_t kKeepSlot = 1;

  // Pulls all segments once, as round `round`. Sets the key in `taken` of each that arrived.
  Status PullOnce(uint64_t round, std::vector<SealKey>* taken, Wake* wake);
  // Pulls until all segments are there, and new. `*pass` names the last pass.
  Status PullNewest(WaitLimit* limit, std::vector<SealKey>* taken, uint64_t* pass);
  // Keeps the delivered segments in a free slot. The weights change only after all have arrived.
  Status KeepDelivered(std::vector<SealKey>* taken);
  Status FillIn(const std::vector<SealKey>& taken, std::span<const float> exact,
                const Weights& weights);
  Status AwaitFirstRound(Clock::time_point deadline, uint64_t* first_round);

  LocalModel& model_;
  Session& session_;
  std::vector<Delivery> deliveries_;
  std::vector<SegmentMix> mixes_;
  Prefaulter prefaulter_;
  std::string blob_;
  bool filled_in_ = false;
};

}  // namespace weightmesh::client
