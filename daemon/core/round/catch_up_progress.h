// CatchUpProgress: what a joining replica has mixed of the others' snapshots so far. Core thread.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "daemon/core/base/ids.h"

namespace weightmesh {

// A replica catches up in passes over the model. The first ones bring each segment once: a pass
// that its deadline cuts short leaves the rest to the next. Later passes renew what has become old.
class CatchUpProgress {
 public:
  explicit CatchUpProgress(size_t segments) : rounds_(segments) {}

  // A pass begins while `newest` is the newest round of the run.
  void BeginPass(Round newest) {
    expected_ = Round{std::max<uint64_t>(Value(newest), kRoundsBehindMax + 1) - kRoundsBehindMax};
    const bool all_mixed = std::find(rounds_.begin(), rounds_.end(), kNoRound) == rounds_.end();
    oldest_useful_ = all_mixed ? Round{std::max<uint64_t>(Value(newest), 1) - 1} : Round{1};
  }
  // Whether this pass is to bring the segment.
  bool Needs(uint32_t segment) const { return rounds_[segment] < oldest_useful_; }
  // Whether the last pass has not brought the segment, or has brought it from a source that was
  // behind.
  bool HasFailed(uint32_t segment) const { return rounds_[segment] < expected_; }
  // The segment was mixed, from a snapshot of `round`.
  void Mixed(uint32_t segment, Round round) { rounds_[segment] = round; }

 private:
  static constexpr uint64_t kRoundsBehindMax = 2;

  std::vector<Round> rounds_;  // by segment; kNoRound: not mixed yet
  Round oldest_useful_{1};
  Round expected_{};  // of the last pass
};

}  // namespace weightmesh
