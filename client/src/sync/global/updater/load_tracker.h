// LoadTracker: tracks the weights that the script has overwritten, as with load_state_dict, and
// decides whether each such *load* is a rollback. It runs on the trainer's thread.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. A *piece* is the part of one tensor in a
// segment.
//
// A *reset* is a load that takes the weights somewhere else, as a rollback does. Outer steps with
// the discarded training must then be kept away from them. But scripts also load a moving average
// in each step, or restore weights after an evaluation, and those weights must keep getting outer
// steps. So a load is a reset only if it moves a tensor further than training does between two
// updates.
//
// A reset takes effect only if most replicas support it. When they roll back after a loss spike,
// the spike may not have reached all of them, so some see only a small load. Unless the script
// loads habitually, such a load *supports* another replica's reset. It becomes a reset itself when
// an outer step brings a spike from before the load, however late that is.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <vector>

#include "client/src/sync/global/protocol/protocol.h"
#include "client/src/sync/global/updater/passes.h"

namespace weightmesh::client::global {

class LoadTracker {
 public:
  // Returns the root mean square by which training has probably moved the piece since its last
  // update.
  using Typical = std::function<double(uint32_t segment, const Piece& piece)>;

  // `layout` must outlive this.
  explicit LoadTracker(const Layout* layout) : layout_(*layout), pieces_(layout->pieces) {}

  // The script has overwritten tensors. `tensors` has one byte for each, which is not 0 if it was
  // overwritten. Null means all of them.
  void MarkLoaded(const uint8_t* tensors);
  // Classifies the new loads. Call it before any outer step is applied to the trainer's weights.
  // REQUIRES: `passes` has no queued work.
  Status Classify(Protocol& protocol, const Weights& weights, const Typical& typical,
                  Passes* passes);
  // Turns a load into a reset if the outer steps in `change` bring a spike from before it. Call it
  // before applying them.
  // A *spike* is an abnormally large update. `record` says when the run last reset each piece.
  void KeepOutSpikes(uint32_t segment, const Change& change, const Record& record);
  // Call it when the segment's update has been submitted.
  void Sent(uint32_t segment);
  // Call it when the global model has overwritten the segment.
  void Clear(uint32_t segment);

  // Whether the piece has a load that no update has carried yet.
  bool IsLoaded(const Piece& piece) const { return pieces_[piece.number].kind != Kind::kNone; }
  // Whether the piece must receive no outer steps until its next update.
  bool Holds(const Piece& piece) const { return pieces_[piece.number].holds_off_steps(); }
  bool IsReset(const Piece& piece) const { return pieces_[piece.number].kind == Kind::kReset; }
  // Whether the piece has a recent load, and the record shows no reset since then.
  bool SupportsReset(const Piece& piece, const Record::Piece& recorded) const;
  // Whether any piece Holds, or has a load that is not classified yet.
  bool MayHoldReset() const;

 private:
  // If a piece is loaded twice before its next update, the later kind in this list counts.
  enum class Kind : uint8_t {
    kNone,
    kSmall,         // within the range of normal training
    kForConsensus,  // small, but made for an exact average, which must get these very weights
    kReset,
  };
  struct State {
    bool holds_off_steps() const { return kind == Kind::kForConsensus || kind == Kind::kReset; }

    Kind kind = Kind::kNone;
    bool is_new = false;     // not classified yet
    bool was_reset = false;  // its last update was a reset
    uint8_t recent_for = 0;  // its last load is recent for so many more updates
    bool is_habit = false;   // that load came while the one before was recent
    uint64_t reset_at = 0;   // when the run had last reset the piece, as of that load
    std::optional<uint64_t> loaded_at = {};  // the segment's logical time at that load
  };

  // The two halves of Classify. The first samples the new loads in `segments`, and finds the
  // tensors that have moved much further than `typical`. The second fills in each loaded piece's
  // State.
  Status FindResetTensors(const std::set<uint32_t>& segments, Protocol& protocol,
                          const Weights& weights, const Typical& typical, Passes* passes,
                          std::set<uint32_t>* reset_tensors) const;
  void RecordLoads(const std::set<uint32_t>& segments, const std::set<uint32_t>& reset_tensors,
                   Protocol& protocol, const Weights& weights);

  const Layout& layout_;
  std::vector<State> pieces_;        // by Piece::number
  std::set<uint32_t> unclassified_;  // the segments with a new load
};

}  // namespace weightmesh::client::global
