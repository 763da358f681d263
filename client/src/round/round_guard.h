// RoundGuard: keeps one replica's unusable weights, NaN or a jump after a bad batch, from spoiling
// the others. It runs on the trainer's thread.
//
// In a sync *round*, a replica *publishes* a snapshot of its weights in shared memory, its daemon
// *pulls* each *segment* (slice) of the model from some peer, and the replica *mixes* (averages)
// those into its weights. The guard looks at the distances that the mix measures anyway, so a
// healthy round costs nothing. If one is *far* beyond the usual, it finds out from the snapshots
// which side has moved. That side takes the other's weights, and the other undoes the mix.
// JumpGuard holds the thresholds.
//
// A *source* is the peer from which a segment came. A *consensus* is a series of rounds without
// training, which ends with the exact average.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "client/src/guards/jump_guard.h"
#include "client/src/round/session.h"

namespace weightmesh::client {

// A round of this replica, and the buffer (`slot`) that holds its snapshot.
struct OwnRound {
  uint64_t round = 0;  // 0: none
  bool published = false;
  uint32_t slot = 0;
  uint64_t step = 0;
};

class RoundGuard {
 public:
  // Both must outlive this.
  RoundGuard(const LocalModel* model, Session* session)
      : model_(*model), session_(*session), non_finite_(model->segments()) {}

  // Call it after each publish.
  void Published(const OwnRound& round);
  // After the mix with each peer: takes the peers' values where the own are unusable, and undoes
  // the mix where theirs are. The spans have the peer's data and the outcome of each segment.
  Status Guard(std::span<const Delivery> deliveries, std::span<SegmentMix> mixes,
               const Weights& weights);
  // `largest` is the largest squared distance of a segment that was mixed. Returns what was wrong
  // in this round, if anything.
  Anomaly EndRound(double largest);

  // Call it before the first mix of a consensus, whose rounds will overwrite the snapshots that
  // show how far the last training has moved.
  Status MeasureLastTraining(const Weights& weights);
  void EndConsensus() {
    training_moves_.reset();
    has_jumped_ = false;
  }
  // Whether the training before this consensus has ended with a jump.
  bool has_jumped() const { return has_jumped_; }
  // Whether this replica has jumped lately, so that nobody may read its next snapshot.
  bool withholds() const { return jump_guard_.is_quarantined(); }
  uint64_t newest_step() const { return newest_.step; }

 private:
  Delivery OwnSnapshot(const OwnRound& round, size_t segment) const;
  // The two outcomes of Guard: the peers are at fault, or this replica is.
  void RefuseFarSegments(const std::vector<Delivery>& own_far);
  void ChooseReplacements(bool takes_all, std::vector<Delivery>* replacements);
  // How far this replica has moved between its last two snapshots, in those `segments` or with null
  // in all. `*moves` stays empty if the older snapshot is overwritten.
  Status MeasureMoves(const std::vector<Delivery>* segments, const Weights& weights,
                      std::vector<double>* moves);
  // The squared distance of each of `segments` from this replica's snapshot of `round`, with the
  // same exception.
  Status Measure(const std::vector<Delivery>& segments, const OwnRound& round,
                 const Weights& weights, std::vector<double>* differences);
  // Whether this replica's own move accounts for the `distance` in the `far` segments.
  Status ExplainsDistance(const std::vector<Delivery>& far, double distance, const Weights& weights,
                          bool* explains);
  // After repeated jumps, tells the JumpGuard how far the sources have moved. If they move as far,
  // such moves are normal now.
  Status WatchSources(const Weights& weights);

  const LocalModel& model_;
  Session& session_;
  std::span<const Delivery> deliveries_;  // these two are valid during Guard
  std::span<SegmentMix> mixes_;
  std::vector<uint8_t> non_finite_;  // by segment
  OwnRound newest_;
  OwnRound previous_;
  JumpGuard jump_guard_;
  // By segment: the distance at which this replica took the peer's values after its own jump, or 0.
  std::vector<double> jump_distances_;
  uint64_t jump_round_ = 0;  // the round to which jump_distances_ belongs
  // What the current round has shown.
  JumpGuard::Finding finding_ = JumpGuard::Finding::kCalm;
  Anomaly anomaly_ = Anomaly::kNone;
  // In a consensus, by segment: how far the last training has moved the weights. Empty: unknown.
  std::optional<std::vector<double>> training_moves_;
  bool has_jumped_ = false;
};

}  // namespace weightmesh::client
