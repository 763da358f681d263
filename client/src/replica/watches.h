// Watches: runs the checks that warn a user about a run's health, such as NaN, jumps, identical
// batches and weights that fail to arrive. It runs on the trainer's thread.
//
// In a sync *round*, a replica *publishes* its weights, and then *mixes* (averages) the peers' into
// its own. The library calls this class around both, and the After methods set `result->warning`. A
// call can return only one warning, so further ones are queued.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "client/src/guards/same_data_watch.h"
#include "client/src/replica/rounding_watch.h"
#include "client/src/replica/turn_sampler.h"
#include "client/src/round/round_driver.h"
#include "proto/shortfall.h"

namespace weightmesh::client {

class Watches {
 public:
  // Both must outlive this. REQUIRES: the model is prepared.
  Watches(const LocalModel* model, Session* session);

  // Call it when something other than training has changed the weights.
  void Reset(const Weights& weights);
  void BeforePublish(const Weights& weights);
  void BeforeMix(const Weights& weights);
  // Call these three only after a success.
  void AfterPublish(const Weights& weights, const RoundDriver& rounds, weightmesh_round* result);
  void AfterStep(StepFindings found, weightmesh_round* result);
  void AfterMix(const Weights& weights, const RoundDriver& rounds, weightmesh_round* result);
  // Keeps a warning, unless it is empty, for the next round that has none of its own.
  void WarnLater(std::string warning);

 private:
  void Warn(std::string warning, weightmesh_round* result);
  // Each of these returns a warning, or "" unless its cause is new. A *shortfall* is that little
  // arrives from the peers, an *anomaly* is NaN or a jump, and a *waiter* is a replica that waits
  // for this one in an exact average.
  std::string NewShortfall();
  std::string NewAnomaly(Anomaly anomaly);
  std::string NewWaiter();
  // The formats mod4 and mod8 cannot decode weights that are too far from this replica's (*out of
  // reach*). This warns if most are.
  void WatchReach(double out_of_reach);
  // Feeds the detector of identical batches.
  void WatchData(const Weights& weights, const weightmesh_round& round, Anomaly anomaly);
  bool samples_turns() const { return turn_sampler_.has_value() && same_data_watch_.is_watching(); }

  const LocalModel& model_;
  const AttachPlan& plan_ = model_.plan;
  Session& session_;
  SameDataWatch same_data_watch_;
  std::optional<RoundingWatch> rounding_watch_;  // only if weights are sent as int8
  std::optional<TurnSampler> turn_sampler_;      // only if each round carries the whole model
  uint64_t rounds_mixed_ = 0;
  double out_of_reach_sum_ = 0;  // the sum of that share over the last rounds_summed_ rounds
  uint32_t rounds_summed_ = 0;
  bool has_warned_of_reach_ = false;
  ShortfallCause last_shortfall_ = ShortfallCause::kNone;
  Anomaly last_anomaly_ = Anomaly::kNone;
  Clock::time_point anomaly_seen_at_;
  PackedName last_waiter_ = {};
  std::string warning_;  // keeps the text of the last result alive
  std::vector<std::string> queued_;
};

}  // namespace weightmesh::client
