// JoinProgress: tracks how much of the run's shared weights (the *global model*) a joining replica
// has fetched, and decides when it may begin to train. The model arrives in slices called
// *segments*, one CopyMessage each. This class has no clock or I/O.
//
// A joiner first fetches an 8-bit copy, which also measures its link. If the exact model and the
// optimizer's state would arrive quickly, it waits for them. Otherwise the join is *brief*: it
// trains at once, with a summary of the optimizer's state, while the exact values follow in the
// background. Until all have arrived, it averages no segment for the other replicas.
#pragma once

#include <cmath>
#include <cstdint>

#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

class JoinProgress {
 public:
  // A smaller model arrives too quickly to measure the link, so it is copied exactly at once.
  static constexpr uint64_t kQuantizedParametersMin = 1 << 18;

  enum class Stage : uint8_t {
    kDone,       // no join is under way
    kQuantized,  // fetching the 8-bit model
    kExact,      // waiting for the exact model
    kBrief,      // training while the exact model arrives
  };

  // `context` must outlive this.
  explicit JoinProgress(const Context* context) : context_(*context) {}

  void Begin() { stage_ = Stage::kQuantized; }
  // Call it for each copy that arrives, to measure the link.
  void Note(const CopyMessage& copy);
  // Moves on to the next stage if its segments have arrived. Call it when the model may have
  // changed.
  void Advance();

  Stage stage() const { return stage_; }
  // Valid once Stage::kQuantized is over.
  bool is_brief() const { return is_brief_; }
  // How many segments the replica still needs before it can train.
  uint32_t Awaited() const;

 private:
  bool IsExactStateQuick() const;

  const Context& context_;
  Stage stage_ = Stage::kDone;
  bool is_brief_ = false;
  double first_copy_at_ = INFINITY;
  double bytes_ = 0;         // of all copies so far
  double step_seconds_ = 0;  // the duration of a training step, as the copies report it
};

}  // namespace weightmesh::client::global
