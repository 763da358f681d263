// Watches: runs the checks that warn a user about a run's health, such as NaN, jumps, identical
// batches and weights that fail to arrive. It is called around each publish and mix, and sets
// weightmesh_round.warning. It runs on the trainer's thread.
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

  // The weights have changed, and not by training.
  void Reset(const Weights& weights);
  void BeforePublish(const Weights& weights);
  void BeforeMix(const Weights& weights);
  // After a call that was OK.
  void AfterPublish(const Weights& weights, const RoundDriver& rounds, weightmesh_round* result);
  void AfterGlobalStep(const global::Progress& found, weightmesh_round* result);
  void AfterMix(const Weights& weights, const RoundDriver& rounds, weightmesh_round* result);
  // Keeps a warning, unless it is empty, for the next round that has none of its own.
  void WarnLater(std::string warning);

 private:
  void Warn(std::string warning, weightmesh_round* result);
  // Each returns "" unless its cause is new.
  std::string NewShortfall();
  std::string NewAnomaly(Anomaly anomaly);
  std::string NewWaiter();
  void WatchReach(double out_of_reach);
  void WatchData(const Weights& weights, const weightmesh_round& round, Anomaly anomaly);
  bool samples_turns() const { return turn_sampler_.has_value() && same_data_watch_.is_watching(); }

  const LocalModel& model_;
  const AttachPlan& plan_ = model_.plan;
  Session& session_;
  SameDataWatch same_data_watch_;
  std::optional<RoundingWatch> rounding_watch_;  // in int8
  std::optional<TurnSampler> turn_sampler_;      // without fragments
  uint64_t rounds_mixed_ = 0;
  double out_of_reach_ = 0;  // the sum over the next number of rounds
  uint32_t rounds_of_reach_ = 0;
  bool has_warned_of_reach_ = false;
  ShortfallCause last_shortfall_ = ShortfallCause::kNone;
  Anomaly last_anomaly_ = Anomaly::kNone;
  Clock::time_point anomaly_seen_at_;
  PackedName last_waiter_ = {};
  std::string warning_;  // of the last result
  std::vector<std::string> queued_;
};

}  // namespace weightmesh::client
