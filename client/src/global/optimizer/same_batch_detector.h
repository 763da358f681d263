// SameBatchDetector: notices that the replicas train on the same batches, so that the user gets a
// warning. That usually means that the script forgot to seed its data loader differently on each
// replica, which wastes all machines but one.
//
// With local_steps="auto", each slice of the model (a *segment*) has one replica that averages all
// replicas' weight updates to it. The inputs of one such average are a Reduction. This class
// compares the updates in it, with the statistical tests of guards/same_data_watch.h.
#pragma once

#include <cstdint>
#include <utility>

#include "client/src/global/optimizer/outer_step.h"
#include "client/src/guards/same_data_watch.h"

namespace weightmesh::client::global {

class SameBatchDetector {
 public:
  // Call it with each reduction that this replica has computed.
  void See(const Reduction& reduction);
  // Returns true once, after the replicas were found to train on the same batches.
  bool TakeDetection() { return has_found_ && !std::exchange(is_taken_, true); }

 private:
  SameDataWatch monitor_{{}};
  const Segment* watched_ = nullptr;  // the one segment that is sampled
  uint64_t watched_at_ = 0;           // the training step of its last Reduction
  bool has_found_ = false;
  bool is_taken_ = false;
};

}  // namespace weightmesh::client::global
