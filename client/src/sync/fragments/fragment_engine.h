// FragmentStream: the trainer's side of a run that syncs one fragment of the model per round. It
// tracks the fragment in flight, chooses each tensor's outer step, and keeps NaN and implausible
// jumps from being published. A Streamer does the arithmetic. It runs on the trainer's thread, and
// survives a reconnection to the daemon.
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

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/guards/jump_guard.h"
#include "client/src/guards/same_data_watch.h"
#include "client/src/model/attach_plan.h"
#include "client/src/model/flat_weights.h"
#include "client/src/sync/outer/outer_rule.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

class FragmentStream {
 public:
  // `flat` must outlive this.
  FragmentStream(const AttachPlan& plan, const ArenaLayout& arena, const FlatWeights* flat);

  // Call it once, before all others. `processor` must outlive this.
  Status Prepare(Processor* processor) { return processor->MakeStreamer(&model_, &streamer_); }

  // Takes the outer optimizer's settings for the next rounds. INVALID names a value that is out of
  // range.
  Status Set(const weightmesh_streaming& settings);
  // From how many peers the next rounds should fetch; 0: as many as the options allow.
  uint64_t peers_max() const { return peers_max_; }

  // Call it when something other than training has changed the weights. The outer buffer becomes
  // the weights, and the round in flight will leave them alone.
  Status Reset(const Weights& weights);
  // An exact average of all replicas has changed the weights from index `first` on. This moves the
  // outer buffer by as much, which keeps the momentum.
  void Shift(uint64_t first, std::span<const float> before, std::span<const float> after);
  // The round in flight will leave the weights and the outer buffer alone.
  void DropRound() { in_flight_.reset(); }
  // Lends the outer buffer as room for a whole model, as for a joiner's first copy. TakeStaged then
  // makes that the weights, or Reset discards it.
  std::span<float> stage() { return {streamer_->outer_buffer(), flat_->size()}; }
  Status TakeStaged(const Weights& weights);

  // Writes the fragment of the round key.round into `slot`. If it is not finite or has jumped, all
  // weights first go back to the outer buffer, and `*anomaly` says why. `step` is the trainer's
  // step, or else the round's number. It is empty for a round without training before it.
  Status Publish(const SealKey& key, std::optional<uint64_t> step, const Weights& weights,
                 std::byte* slot, Anomaly* anomaly);
  // Ends that round: averages the peers' `deliveries` into the weights, and takes the outer step
  // (see Streamer::Apply). `has_outer_step` is false if nothing has arrived, and during an exact
  // average.
  Status Apply(std::span<const Delivery> deliveries, float alpha, bool has_outer_step,
               const Weights& weights, std::span<SegmentMix> results, ReachCount* reach);
  // Passes samples of the round that has just ended to the detector of identical batches.
  void ShowTurn(const Weights& weights, SameDataWatch* watch) const;
  // Returns a warning about the outer step for the user, or null. It is valid until the next call.
  const char* TakeWarning() { return rule_.TakeWarning(); }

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
