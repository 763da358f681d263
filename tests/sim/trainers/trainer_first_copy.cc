// The part of the simulated trainer that takes part in equalizing the initial weights at a run's
// start. It offers or takes the weights as its daemon asks, like client/src/entry/first_copy.cc.
//
// The daemons compare a hash (*tag*) of each replica's weights, and choose one set. They then give
// their trainers tasks through the control page in shared memory. The model has one number per
// *segment*, stored as two blocks with a checksum (*seal*) each.
#include <bit>
#include <utility>

#include "tests/sim/trainers/trainer.h"

namespace weightmesh::sim {

// The tag takes the place of the round in each seal, so it lies between 1 and kRoundMax.
uint64_t SimTrainer::WeightsTag() const {
  uint64_t hash = 0;
  for (double weight : weights_) hash = Hash64({hash, std::bit_cast<uint64_t>(weight)});
  return hash % Value(kRoundMax) + 1;
}

// Does the daemon's newest task, if there is a new one, and reports the result.
void SimTrainer::DoCopyTask() {
  const uint64_t word = arena_->page.copy_task;
  if (state_ != TrainerState::kCopying || std::exchange(copy_task_, word) == word) return;
  const Round tag{arena_->page.copy_tag};
  std::vector<MixedSegmentResult> results(weights_.size());
  switch (control_page::CopyTaskOf(word)) {
    case control_page::CopyTask::kOffer:
      if (Value(tag) != WeightsTag()) world_->ledger.Violate("a trainer offers other weights");
      for (uint32_t segment = 0; segment < weights_.size(); ++segment) {
        const double value = weights_[segment];
        for (uint32_t block = 0; block < 2; ++block) {
          arena_->first_copy[segment].blocks[block] = {
              value, false, SimBlock::SealOf({}, tag, segment, block, value, false)};
        }
      }
      break;
    case control_page::CopyTask::kTake:
      results = TakeFirstWeights(tag);
      break;
    default:
      state_ = TrainerState::kTraining;
      return Compute();
  }
  node_->process().PostToSelf(world_->options.doorbell,
                              [node = node_, attach = attach_, results = std::move(results)] {
                                node->Step(CopyTaskDone{attach, results});
                              });
}

// Verifies the received segments, and adopts them only if all are intact.
std::vector<MixedSegmentResult> SimTrainer::TakeFirstWeights(Round tag) {
  std::vector<MixedSegmentResult> results;
  std::vector<double> good;
  for (uint32_t segment = 0; segment < weights_.size(); ++segment) {
    const SimSegment& blocks = arena_->first_copy[segment].blocks;
    const bool is_good = blocks[0].IsOf({}, tag, segment, 0) && blocks[1].IsOf({}, tag, segment, 1);
    results.push_back({is_good ? Outcome::kArrived : Outcome::kCorrupt});
    if (is_good) good.push_back(blocks[0].value);
  }
  if (good.size() == weights_.size()) {
    weights_ = good;
    // unmixed_ is the initial weights plus all own updates, so it starts again from these.
    unmixed_.assign(good.begin(), good.end());
  }
  return results;
}

}  // namespace weightmesh::sim
