// SameBatchDetector: notices that the replicas of a global model train on the same batches, which
// usually means that the script forgot to seed its data by replica. It compares the updates that
// meet at an owner, with the statistical tests of guards/same_data_watch.h.
#pragma once

#include <cstdint>
#include <utility>

#include "client/src/global/outer_step.h"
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
  uint64_t watched_at_ = 0;           // the step of its last exchange
  bool has_found_ = false;
  bool is_taken_ = false;
};

}  // namespace weightmesh::client::global
