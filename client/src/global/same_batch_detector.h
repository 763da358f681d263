// SameBatchDetector: shows a SameDataWatch the updates that meet at an owner. Pure.
#pragma once

#include <cstdint>
#include <utility>

#include "client/src/global/outer_step.h"
#include "client/src/guards/same_data_watch.h"

namespace weightmesh::client::global {

class SameBatchDetector {
 public:
  void See(const Reduction& reduction);
  // True, once, if the replicas train on the same batches.
  bool TakeDetection() { return has_found_ && !std::exchange(is_taken_, true); }

 private:
  SameDataWatch monitor_{{}};
  const Segment* watched_ = nullptr;  // one is enough
  uint64_t watched_at_ = 0;           // the step of its last exchange
  bool has_found_ = false;
  bool is_taken_ = false;
};

}  // namespace weightmesh::client::global
