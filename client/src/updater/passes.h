// Passes: collects work on the trainer's weights x by segment, and has a Coder do it at once. Used
// by the handle's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "client/src/global/global_model.h"
#include "client/src/updater/update_monitor.h"
#include "client/src/weights/coder.h"

namespace weightmesh::client::global {

// How the library gets at x.
struct Access {
  Coder* coder = nullptr;
  // As weightmesh_options.touch; may be empty.
  std::function<void(uint64_t first, uint64_t count, bool writes)> touch = {};
};

// Runs `work` while other threads may call the Protocol. Empty: nobody else does.
using Unlocked = std::function<void(const std::function<void()>& work)>;

// Whether an optimizer moves the piece at present.
inline bool IsTrained(const Piece& piece, const Weights& weights) {
  return !piece.is_statistic &&
         (weights.untrained == nullptr || weights.untrained[piece.tensor] == 0);
}

class Passes {
 public:
  // The first three must outlive this. The coder runs `unlocked`.
  Passes(GlobalModel* model, const Access* access, const Weights* weights, Unlocked unlocked = {})
      : model_(*model), access_(*access), weights_(*weights), unlocked_(std::move(unlocked)) {}

  void RunUnlocked(const std::function<void()>& work) const {
    unlocked_ ? unlocked_(work) : work();
  }

  // Each segment may have one of the next two, and then one Encode.
  // The pieces for which `is_held` is true stay as they are.
  void Apply(uint32_t segment, const Change& change, const UpdateMonitor& watch,
             const std::function<bool(const Piece&)>& is_held = {});
  // x = values, in 32 bits. A copy of g in the coder no longer counts.
  void Replace(uint32_t segment, SharedCode values);
  // Fills the values of `code`, which must stay until Run. Without `is_update` they are x itself.
  void Encode(uint32_t segment, Code* code, bool is_update = true);
  // Afterwards there is no work, and `measures()` has one element for each piece that was encoded.
  Status Run();
  std::span<const update_code::Measure> measures() const { return measures_; }

  // The first few values of x in each piece. REQUIRES: there is no work.
  Status Sample(std::span<const Piece* const> pieces, std::vector<std::vector<float>>* samples);

  // For the whole model, in the order of GlobalModel::values. They run at once.
  Status ReadAll(std::span<float> values);
  // `is_due` is asked just before a segment's values are read; empty: all are.
  Status ReplaceAll(std::span<const float> values,
                    const std::function<bool(uint32_t segment)>& is_due = {});

 private:
  using Ranges = std::vector<std::pair<uint64_t, uint64_t>>;  // of the flattened model

  update_code::Tile TileOf(const Piece& piece, Ranges* touched) const;
  void Touch(Ranges ranges, bool writes) const;

  GlobalModel& model_;
  const Access& access_;
  const Weights& weights_;
  const Unlocked unlocked_;
  std::vector<update_code::ApplyPass> applies_;
  std::vector<update_code::EncodePass> encodes_;
  std::vector<update_code::Measure> measures_;
  std::vector<SharedCode> kept_;
  Ranges read_;
  Ranges written_;
};

}  // namespace weightmesh::client::global
