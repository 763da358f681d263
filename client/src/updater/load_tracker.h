// LoadTracker: the pieces that the script has replaced since their last update, and which of those
// are resets. Used by the handle's thread.
//
// A *reset* takes weights somewhere else, as a rollback does. They must then get no step of the
// training that the script has discarded. But scripts also load a moving average in each step, or
// the weights that they had put aside for an evaluation. Those must keep following the run. So a
// load is a reset only if it has moved a tensor further than training does between two updates.
//
// A spike may not have reached all replicas when they roll back, so some see only a small load. If
// such a load is no habit, it *supports* the reset of another replica. It becomes a reset itself
// when a step brings a spike from before the load, however late that is.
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
  // Call it before x gets any Change. REQUIRES: `passes` has no work.
  Status Judge(Protocol& protocol, const Weights& weights, const Typical& typical, Passes* passes);
  // Call it before x gets this Change.
  void KeepOutSpikes(uint32_t segment, const Change& change, const Record& record);
  // The segment's update has taken its loads along.
  void Sent(uint32_t segment);
  // The global model has replaced the segment.
  void Clear(uint32_t segment);

  bool IsLoaded(const Piece& piece) const { return pieces_[piece.number].kind != Kind::kNone; }
  // Whether x gets no steps until the piece's next update.
  bool Holds(const Piece& piece) const { return pieces_[piece.number].kind >= Kind::kFinal; }
  bool IsReset(const Piece& piece) const { return pieces_[piece.number].kind == Kind::kReset; }
  // The support ends when the piece's `books` show a new reset.
  bool SupportsReset(const Piece& piece, const Record::Piece& recorded) const;
  // Also true for loads that it has yet to judge.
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
