// FragmentEngine: the trainer's side of a run that syncs one fragment of the model per round. It
// tracks the fragment in flight, chooses each tensor's outer step, and keeps NaN and implausible
// jumps from being published. A Streamer does the arithmetic. It also serves the wires mod4 and
// mod8 without fragments, because those need the outer buffer, too.
//
// Background: with `fragments`, the model is split into equal parts, and each sync *round* carries
// one of them while the training continues, as in streaming DiLoCo. A replica *publishes* its
// fragment in shared memory, the daemon fetches the peers' copies, and an *outer step* then moves
// the weights to their average and, by momentum, a little beyond.
//
// The *outer buffer* is the outer optimizer's only state, one value per weight. It trails the
// replicas' average, and the gap between the two acts as momentum. It also serves as the fallback
// if the weights become unusable.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "client/src/model/flat_weights.h"
#include "client/src/sync/engine.h"
#include "client/src/sync/outer/outer_rule.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

class FragmentEngine final : public Engine {
 public:
  // `flat` must outlive this.
  FragmentEngine(const AttachPlan& plan, const ArenaLayout& arena, const FlatWeights* flat);

  Status Prepare(Processor* processor) override {
    return processor->MakeStreamer(&model_, &streamer_);
  }
  // The outer buffer is lent as room for a whole model. TakeStaged or Reset makes it valid again.
  std::span<float> stage() override { return {streamer_->outer_buffer(), flat_->size()}; }
  Status TakeStaged(const Weights& weights) override;
  Status Start(const Weights& weights, const PlaceInRun&) override { return Reset(weights); }
  Status FetchModel(const JoinAttempt& attempt) override;
  Status TakeModel(const Weights& weights, std::span<const Delivery>) override {
    return TakeStaged(weights);
  }
  Status Set(const weightmesh_streaming& settings) override;
  Status Publish(const SealKey& key, std::optional<uint64_t> step, const Weights& weights,
                 std::byte* slot, Anomaly* anomaly) override;
  uint64_t peers_max() const override { return peers_max_; }
  Status Mix(const ArrivedRound& round, const Weights& weights, weightmesh_round* result) override;
  void ShowTurn(const Weights& weights, SameDataWatch* watch) const override;
  Status Average(const Weights& weights, const Barrier& barrier, Anomaly* anomaly) override;
  Status EndAverage(const Weights& weights) override {
    return has_fragments_ ? Status{} : Reset(weights);
  }
  Status Reset(const Weights& weights) override;

 private:
  // What the earlier rounds of one fragment have shown.
  struct History {
    JumpGuard guard;                 // knows how far the fragment usually moves
    uint64_t step = 0;               // the step of its last publish
    uint64_t stride = 0;             // the steps between its last two publishes
    std::vector<StreamPart> parts;   // the parts of tensors that it consists of
    size_t first_part = 0;           // the index of the first of them in rule_
    std::vector<float> after_round;  // samples of the weights as its last round has left them
  };

  Status Apply(const ArrivedRound& round, const Weights& weights, ReachCount* reach);
  void Shift(uint64_t first, std::span<const float> before, std::span<const float> after);
  // Renews History::after_round of all fragments. Call it when the weights equal the outer buffer.
  void SampleOuterBuffer();
  void SampleOuterBuffer(const History& history, std::vector<float>* samples) const;
  // Finds out whether the fragment's change is mostly due to pruning or clamping. No bad batch does
  // that, so such a change is let through, however large it is.
  Status DetectClipping(uint32_t fragment, const Weights& weights, bool* is_clipped);
  // Samples the weights of the fragment that was published last.
  Status Sample(const Weights& weights, const History& history, std::vector<float>* samples);
  // Sets outer_steps_ for the tensors of that fragment.
  void ChooseSteps(const History& history, bool has_outer_step, const Weights& weights);

  const FlatWeights* const flat_;
  const uint32_t peers_;
  const bool has_fragments_;  // otherwise the model is one fragment, without an outer step
  FragmentedModel model_;
  std::unique_ptr<Streamer> streamer_;
  OuterOptions outer_options_;
  OuterRule rule_;
  uint64_t peers_max_ = 0;
  std::vector<History> histories_;
  std::optional<uint32_t> in_flight_;  // the fragment that is published, but not applied yet
  // These describe that fragment.
  Move move_;                           // how far it was from the outer buffer
  std::vector<float> at_publish_;       // samples of its weights at the publish
  std::vector<float> at_round_end_;     // and at the end of the round
  std::vector<OuterStep> outer_steps_;  // by tensor
  // For ShowTurn: the fragment of the round that has ended last, and samples of it.
  const History* ended_ = nullptr;
  std::vector<float> before_training_;  // its weights before the local steps
  std::vector<float> outer_before_;     // its outer buffer before the outer step
  std::vector<float> outer_after_;      // and after it
};

}  // namespace weightmesh::client
