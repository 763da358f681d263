// Passes: batches the reads and writes of the trainer's weights that syncing needs. Callers queue
// work, and Run has a Coder do all of it at once, on the CPU or the GPU, so that a training step
// launches few kernels. It runs on the trainer's thread.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// One *pass* handles one piece. It either applies outer steps to x, or encodes the update x - g.
//
// Terms:
// - x is the trainer's own weights, and g is this replica's copy of the global model.
// - A *piece* is the part of one tensor that lies in one segment.
// - A *code* is a segment's values in the quantized form in which they are sent.
#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "client/src/sync/global/state/global_model.h"
#include "client/src/sync/global/updater/update_monitor.h"
#include "client/src/weights/coder.h"

namespace weightmesh::client::global {

// How the library reaches the trainer's weights.
struct Access {
  Coder* coder = nullptr;
  // Called before a range of the flattened model is read or written, so that a trainer with 16-bit
  // weights can keep its float32 copy current (weightmesh_options.touch). It may be empty.
  std::function<void(uint64_t first, uint64_t count, bool writes)> touch = {};
};

// Runs `work` with the Protocol's lock released. An empty function means that there is no lock.
using Unlocked = std::function<void(const std::function<void()>& work)>;

// Whether an optimizer moves the piece at present.
inline bool IsTrained(const Piece& piece, const Weights& weights) {
  return !piece.is_statistic &&
         (weights.untrained == nullptr || weights.untrained[piece.tensor] == 0);
}

class Passes {
 public:
  // The first three must outlive this. The coder runs through `unlocked`.
  Passes(GlobalModel* model, const Access* access, const Weights* weights, Unlocked unlocked = {})
      : model_(*model), access_(*access), weights_(*weights), unlocked_(std::move(unlocked)) {}

  void RunUnlocked(const std::function<void()>& work) const {
    unlocked_ ? unlocked_(work) : work();
  }

  // Between two calls of Run, a segment may have one Apply or Replace, and then one Encode.
  //
  // Adds the outer steps in `change` to x, except in the pieces for which `is_held` is true.
  // `monitor` gives the range to which the script clamps each piece, which x then does not leave.
  void Apply(uint32_t segment, const Change& change, const UpdateMonitor& monitor,
             const std::function<bool(const Piece&)>& is_held = {});
  // Sets x to `values`, which have 32 bits. The coder's cached copy of g becomes invalid.
  void Replace(uint32_t segment, SharedCode values);
  // Fills `code` with x - g, or without `is_update` with x itself. `code` must live until Run.
  void Encode(uint32_t segment, Code* code, bool is_update = true);
  // Does all queued work. `measures()` then has the norm and the extremes of each encoded piece.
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
  using Ranges = std::vector<std::pair<uint64_t, uint64_t>>;  // [first, end), flattened model

  // Where the piece lies in x. It also adds the piece's range to `touched`.
  update_code::Tile TileOf(const Piece& piece, Ranges* touched) const;
  void Touch(Ranges ranges, bool writes) const;

  GlobalModel& model_;
  const Access& access_;
  const Weights& weights_;
  const Unlocked unlocked_;
  std::vector<update_code::ApplyPass> applies_;
  std::vector<update_code::EncodePass> encodes_;
  std::vector<update_code::Measure> measures_;
  std::vector<SharedCode> kept_;  // keeps the codes alive that the queued passes point into
  Ranges read_;
  Ranges written_;
};

}  // namespace weightmesh::client::global
