// JoinProgress: how far a joiner's copy of the global model has come, and when it may train. Pure.
//
// It first takes a quantized model, which also measures its link. If the exact state would be
// quick, it waits for that. Otherwise the join is *brief*: it trains at once, with a summary of the
// optimizer's state, and the exact values follow. It owns no segments until it has them all.
#pragma once

#include <cmath>
#include <cstdint>

#include "client/src/global/context.h"

namespace weightmesh::client::global {

class JoinProgress {
 public:
  // Smaller models are too quick to be measured, and are copied exactly.
  static constexpr uint64_t kQuantizedParametersMin = 1 << 18;

  enum class Stage : uint8_t {
    kDone,
    kQuantized,  // it fetches the quantized model
    kExact,      // it waits for the exact one
    kBrief,      // it does not
  };

  // `context` must outlive this.
  explicit JoinProgress(const Context* context) : context_(*context) {}

  void Begin() { stage_ = Stage::kQuantized; }
  // A copy has come.
  void Note(const CopyMessage& copy);
  // Call it when the model may have changed.
  void Advance();

  Stage stage() const { return stage_; }
  // Known after Stage::kQuantized.
  bool is_brief() const { return is_brief_; }
  // The copies that it needs before it can train, as far as it knows.
  uint32_t Awaited() const;
  // Whether it trains from quantized values beside a replica that has exact ones.
  bool AwaitsExact() const;

 private:
  bool IsExactStateQuick() const;

  const Context& context_;
  Stage stage_ = Stage::kDone;
  bool is_brief_ = false;
  double first_copy_at_ = INFINITY;
  double bytes_ = 0;
  double step_seconds_ = 0;  // of the run
};

}  // namespace weightmesh::client::global
