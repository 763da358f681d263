// RoundGuard: keeps unusable weights out of a run that counts steps. It looks at the differences
// that the mix has measured anyway, so a healthy round costs nothing. Used by the handle's thread.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "client/src/guards/jump_guard.h"
#include "client/src/round/session.h"

namespace weightmesh::client {

// A snapshot of this replica.
struct OwnRound {
  uint64_t round = 0;  // 0: none
  bool published = false;
  uint32_t slot = 0;
  uint64_t step = 0;
};

class RoundGuard {
 public:
  // All must outlive this. The two vectors are those of the mix that runs.
  RoundGuard(const LocalModel* model, Session* session, const std::vector<Delivery>* deliveries,
             std::vector<SegmentMix>* mixes)
      : model_(*model),
        session_(*session),
        deliveries_(*deliveries),
        mixes_(*mixes),
        non_finite_(mixes->size()) {}

  void Published(const OwnRound& round);
  // After the mix with each peer: takes the peers' values where the own are unusable, and undoes
  // the mix where theirs are.
  Status Guard(const Weights& weights);
  // `largest`: as in JumpGuard::EndRound. Returns what the round has shown.
  Anomaly EndRound(double largest);

  // Call it before the first mix of a consensus.
  Status MeasureLastTraining(const Weights& weights);
  void EndConsensus() {
    training_moves_.reset();
    has_jumped_ = false;
  }
  // Whether the training before this consensus has ended with a jump.
  bool has_jumped() const { return has_jumped_; }
  // Whether nobody may read the next snapshot.
  bool withholds() const { return guard_.is_quarantined(); }
  uint64_t newest_step() const { return newest_.step; }

 private:
  Delivery OwnSnapshot(const OwnRound& round, size_t segment) const;
  // How far the `segments`, or all if null, have moved from the round before to the newest one.
  // `*moves` stays empty if that round is overwritten.
  Status MeasureMoves(const std::vector<Delivery>* segments, const Weights& weights,
                      std::vector<double>* moves);
  // How far the `segments` are from the own snapshot of `round`, with the same condition.
  Status Measure(const std::vector<Delivery>& segments, const OwnRound& round,
                 const Weights& weights, std::vector<double>* differences);
  Status ExplainsDistance(const std::vector<Delivery>& far, double distance, const Weights& weights,
                          bool* explains);
  // Tells the guard how the sources have moved since the last segments were taken from them.
  Status WatchSources(const Weights& weights);

  const LocalModel& model_;
  Session& session_;
  const std::vector<Delivery>& deliveries_;
  std::vector<SegmentMix>& mixes_;
  std::vector<uint8_t> non_finite_;  // by segment
  OwnRound newest_;
  OwnRound previous_;
  JumpGuard guard_;
  // By segment: the difference at which a jump made the replica take it. 0: it was not taken.
  std::vector<double> taken_;
  uint64_t taken_round_ = 0;
  // Of the round that is mixed.
  JumpGuard::Finding finding_ = JumpGuard::Finding::kCalm;
  Anomaly anomaly_ = Anomaly::kNone;
  // In a consensus, by segment: how far the last training has moved the weights. Empty: unknown.
  std::optional<std::vector<double>> training_moves_;
  bool has_jumped_ = false;
};

}  // namespace weightmesh::client
