// Suspicion: the time that a suspect has to refute. Each further accuser shortens it. Core thread.
#pragma once

#include <cstdint>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh::swim {

class Suspicion {
 public:
  // `wanted` further accusers bring the timeout from `max` down to `min`.
  Suspicion(NodeId accuser, absl::Time now, absl::Duration min, absl::Duration max,
            uint32_t wanted);

  // Returns false when `accuser` is known already, or kAccusersMax are.
  bool Confirm(NodeId accuser);

  // The suspect gave a sign of life. Its time begins anew, and only new accusers shorten it.
  void Restart(absl::Time now);
  // This node stood still for so long, and could not hear a refutation.
  void PushBack(absl::Duration stalled) { began_at_ += stalled; }

  absl::Time began_at() const { return began_at_; }
  absl::Time deadline() const;
  uint32_t confirmations() const { return confirmations_; }
  const std::vector<NodeId>& accusers() const { return accusers_; }

 private:
  absl::Time began_at_;
  const absl::Duration min_;
  const absl::Duration max_;
  const uint32_t wanted_;
  uint32_t confirmations_ = 0;
  std::vector<NodeId> accusers_;
};

}  // namespace weightmesh::swim
