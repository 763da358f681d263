// FragmentStream: the trainer's side of a run that syncs one fragment of the model per round, as in
// streaming DiLoCo. It tracks the fragment in flight, applies the outer step when its round ends,
// and keeps NaN and jumps from being published. It runs on the trainer's thread, and survives a
// reconnection to the daemon.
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
#include "client/src/weights/outer_rule.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

class FragmentStream {
 public:
  // `flat` must outlive this.
  FragmentStream(const AttachPlan& plan, const ArenaLayout& arena, const FlatWeights* flat);

  // Call it once, before all others. `processor` must outlive this.
  Status Prepare(Processor* processor) { return processor->MakeStreamer(&model_, &streamer_); }

  // INVALID names a value that is out of range.
  Status Set(const weightmesh_streaming& settings);
  uint64_t peers_max() const { return peers_max_; }

  // The weights have changed, and not by training. The round in flight will leave them alone.
  Status Reset(const Weights& weights);
  // A consensus has changed the weights from `first` on. The outer buffer moves as far, which keeps
  // the momentum.
  void Shift(uint64_t first, std::span<const float> before, std::span<const float> after);
  // The round in flight will leave the weights and the outer buffer alone.
  void DropRound() { in_flight_.reset(); }
  // Room for the whole model. TakeStaged makes it the weights; Reset gives it up.
  std::span<float> stage() { return {streamer_->outer_buffer(), flat_->size()}; }
  Status TakeStaged(const Weights& weights);

  // Publishes the fragment of key.round. If it is not finite or has jumped, all weights go back to
  // the outer buffer first, and `*anomaly` says why. `step`: of the trainer, or the round; none in
  // a barrier.
  Status Publish(const SealKey& key, std::optional<uint64_t> step, const Weights& weights,
                 std::byte* slot, Anomaly* anomaly);
  // Ends that round, as Streamer::Apply. `has_outer_step` is false if nothing has arrived, and in a
  // consensus.
  Status Apply(std::span<const Delivery> deliveries, float alpha, bool has_outer_step,
               const Weights& weights, std::span<SegmentMix> results, ReachCount* reach);
  // Shows the round that Apply has just ended.
  void ShowTurn(const Weights& weights, SameDataWatch* watch) const;
  // As OuterRule::TakeWarning.
  const char* TakeWarning() { return rule_.TakeWarning(); }

 private:
  // What the earlier turns of one fragment have shown.
  struct History {
    JumpGuard guard;
    uint64_t step = 0;    // of the last publish
    uint64_t stride = 0;  // from the one before
    std::vector<StreamPart> parts;
    size_t first_part = 0;    // its number in rule_
    std::vector<float> left;  // the samples after the last round
  };

  // Call it when the weights equal the outer buffer.
  void SampleOuterBuffer();
  void SampleOuterBuffer(const History& history, std::vector<float>* samples) const;
  // Whether the move of the fragment that was just published is mostly pruning or clamping. No bad
  // batch does that.
  Status FindCut(uint32_t fragment, const Weights& weights, bool* is_cut);
  // Of the fragment that was published last.
  Status Sample(const Weights& weights, const History& history, std::vector<float>* samples);
  // Sets steps_ for the tensors of that fragment.
  void ChooseSteps(const History& history, bool has_outer_step, const Weights& weights);

  const FlatWeights* const flat_;
  const uint32_t peers_;
  FragmentedModel model_;
  std::unique_ptr<Streamer> streamer_;
  OuterOptions terms_;
  OuterRule rule_;
  uint64_t peers_max_ = 0;
  std::vector<History> histories_;
  std::optional<uint32_t> in_flight_;
  // Of the fragment in flight.
  Move move_;
  std::vector<float> published_;  // samples
  std::vector<float> now_;
  std::vector<OuterStep> steps_;  // by tensor
  // Of the round that has ended last: its fragment, and samples from before it.
  const History* ended_ = nullptr;
  std::vector<float> left_before_;
  std::vector<float> outer_before_;
  std::vector<float> outer_after_;  // and from after it
};

}  // namespace weightmesh::client
