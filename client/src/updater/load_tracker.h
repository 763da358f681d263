// LoadTracker: tracks the weights that the script has overwritten, as with load_state_dict, and
// decides what each load means for the global model. It runs on the trainer's thread.
//
// A *reset* takes the weights somewhere else, as a rollback does. They must then receive no outer
// step with the training that the script has discarded. But scripts also load a moving average in
// each step, or restore weights after an evaluation, and those must keep following the run. So a
// load is a reset only if it moves a tensor further than training does between two updates.
//
// A loss spike may not have reached all replicas when they roll back, so some see only a small
// load. Unless the script loads habitually, such a load *supports* another replica's reset. It
// becomes a reset itself when a step brings a spike from before the load, however late that is.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <vector>

#include "client/src/global/protocol.h"
#include "client/src/updater/passes.h"

namespace weightmesh::client::global {

class LoadTracker {
 public:
  // As UpdateMonitor::Typical, for the steps since the segment's last update.
  using Typical = std::function<double(uint32_t segment, const Piece& piece)>;

  // `layout` must outlive this.
  explicit LoadTracker(const Layout* layout) : layout_(*layout), pieces_(layout->pieces) {}

  // The script has replaced the tensors whose byte is not 0; null: all.
  void Note(const uint8_t* tensors);
  // Classifies the new loads. Call it before any step is applied to x. REQUIRES: `passes` has no
  // work.
  Status Judge(Protocol& protocol, const Weights& weights, const Typical& typical, Passes* passes);
  // Turns a load into a reset if this change brings an older spike. Call it before applying the
  // change.
  void KeepOutSpikes(uint32_t segment, const Change& change, const Record& record);
  // Call it when the segment's update has been submitted.
  void Sent(uint32_t segment);
  // Call it when the global model has overwritten the segment.
  void Clear(uint32_t segment);

  bool IsLoaded(const Piece& piece) const { return pieces_[piece.number].kind != Kind::kNone; }
  // Whether the piece must receive no steps until its next update.
  bool Holds(const Piece& piece) const { return pieces_[piece.number].kind >= Kind::kFinal; }
  bool IsReset(const Piece& piece) const { return pieces_[piece.number].kind == Kind::kReset; }
  // Whether the piece has a recent load, and the record shows no reset since then.
  bool SupportsReset(const Piece& piece, const Record::Piece& recorded) const;
  // Also true if there are loads that are not classified yet.
  bool MayHoldReset() const;

 private:
  enum class Kind : uint8_t {
    kNone,
    kSmall,
    kFinal,  // small, and the script wants a consensus of these very weights
    kReset,
  };
  struct State {
    Kind kind = Kind::kNone;
    bool is_new = false;                     // not judged yet
    bool was_reset = false;                  // in its last update
    uint8_t recent_for = 0;                  // its last load is recent for so many more updates
    bool is_habit = false;                   // that load came while the one before was recent
    uint64_t reset_at = 0;                   // Record::Piece::reset_at at that load
    std::optional<uint64_t> loaded_at = {};  // Version::training at that load
  };

  const Layout& layout_;
  std::vector<State> pieces_;    // by Piece::number
  std::set<uint32_t> unjudged_;  // segments
};

}  // namespace weightmesh::client::global
