// SameBatchDetector: notices that the replicas train on the same batches, so that the user gets a
// warning. That usually means that the script forgot to seed its data loader differently on each
// replica, which wastes all machines but one.
//
// With local_steps="auto", each slice of the model (a *segment*) has one replica that averages all
// replicas' weight updates to it. The inputs of one such average are a Reduction. This class
// compares the updates in it, with the statistical tests of guards/same_data_watch.h.
//
// Weights without a gradient also get equal updates, if the replicas have loaded one optimizer
// state: only its momentum moves them. That is common in embeddings, whose rare tokens occur in no
// batch for a while. So tables are ignored, and any other tensor needs a second one to confirm it.
#pragma once

#include <cstdint>
#include <optional>
#include <utility>

#include "client/src/guards/same_data_watch.h"
#include "client/src/sync/global/optimizer/outer_step.h"

namespace weightmesh::client::global {

class SameBatchDetector {
 public:
  // Call it with each reduction that this replica has computed.
  void See(const Reduction& reduction);
  // Returns true once, after the replicas were found to train on the same batches.
  bool TakeDetection() { return has_found_ && !std::exchange(is_taken_, true); }

 private:
  // The statistical test. It costs more than a comparison of bits, so it samples only one segment.
  bool HasSimilarUpdates(const Reduction& reduction);

  std::optional<SameDataWatch> monitor_;
  const Segment* watched_ = nullptr;  // the segment that `monitor_` samples
  uint64_t watched_at_ = 0;           // the training step of its last Reduction
  const Segment* first_seen_ = nullptr;
  bool has_seen_two_tensors_ = false;
  const Segment* suspect_ = nullptr;  // the first segment in which a test has had a finding
  bool has_found_ = false;
  bool is_taken_ = false;
};

}  // namespace weightmesh::client::global
