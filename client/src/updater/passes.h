// Passes: batches the reads and writes of the trainer's weights x that the global model needs.
// Callers queue work by segment, and Run has a Coder do all of it at once, on the CPU or the GPU.
// One *pass* either applies steps to a piece of x, or encodes its difference from the global model
// g. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "client/src/global/global_model.h"
#include "client/src/updater/update_monitor.h"
#include "client/src/weights/coder.h"

namespace weightmesh::client::global {

// How the library reaches the trainer's weights.
struct Access {
  Coder* coder = nullptr;
  // As weightmesh_options.touch; may be empty.
  std::function<void(uint64_t first, uint64_t count, bool writes)> touch = {};
};

// Runs `work` with the Protocol's lock released. It may be empty if there is only one thread.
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

  // Between two calls of Run, a segment may have one Apply or Replace, and then one Encode.
  // Adds the change to x, except in the pieces for which `is_held` is true.
  void Apply(uint32_t segment, const Change& change, const UpdateMonitor& watch,
             const std::function<bool(const Piece&)>& is_held = {});
  // Sets x to `values`, which have 32 bits. The coder's cached copy of g becomes invalid.
  void Replace(uint32_t segment, SharedCode values);
  // Fills `code` with x - g, or without `is_update` with x itself. `code` must live until Run.
  void Encode(uint32_t segment, Code* code, bool is_update = true);
  // Does all queued work. `measures()` then has one element for each piece that was encoded.
  Status Run();
  std::span<const update_code::Measure> measures() const { return measures_; }

  // Reads the first few values of x in each piece. REQUIRES: no work is queued.
  Status Sample(std::span<const Piece* const> pieces, std::vector<std::vector<float>>* samples);

  // These two copy the whole model at once, in the order of GlobalModel::values.
  Status ReadAll(std::span<float> values);
  // Skips the segments for which `is_due` returns false. It is called just before each is read.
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
