// Implements StreamingTrainer (streaming_trainer.h), a simulated trainer that keeps one fragment of
// the model in flight while it computes. It gives its daemon the commands of weightmesh_step, but
// applies no outer step.
//
// Poll repeats a cycle: publish a fragment, compute for one stride, collect the peers' copies of
// that fragment, and average (*mix*). Each *segment* of a fragment is modelled by one number. The
// *arena* is the memory that a trainer shares with its daemon.
#include "tests/sim/trainers/streaming_trainer.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <utility>

namespace weightmesh::sim {

StreamingTrainer::StreamingTrainer(SimNode* node, AttachRequested request, double value,
                                   absl::Duration stride)
    : node_(node),
      request_(std::move(request)),
      stride_(stride),
      weights_(size_t{request_.founding.config.cycle_rounds()} * request_.founding.segments,
               value) {
  request_.attach = node_->OpenAttach(this);
  PostToDaemon(request_);
}

absl::Duration StreamingTrainer::OnAdmitted(std::shared_ptr<SimArena> arena) {
  arena_ = std::move(arena);
  return absl::ZeroDuration();
}

void StreamingTrainer::OnRefused(attach::ReplyCode /*code*/, const std::string& message) {
  ADD_FAILURE() << message;
}

void StreamingTrainer::Poll(absl::Duration now) {
  if (!has_started_ || was_cut_off_ || request_.joins || now < computes_until_) return;
  if (is_in_flight_) {
    if (!std::exchange(is_collecting_, true))
      PostToDaemon(CollectRequested{request_.attach, round_});
    if (arena_->collected_round != round_) return;
    Mix();
  }
  Publish();
  if (is_in_flight_) computes_until_ = now + stride_;
}

// The weight of `segment` in the fragment that the current round syncs.
double& StreamingTrainer::Weight(uint32_t segment) {
  const uint64_t fragment = Value(round_) % request_.founding.config.cycle_rounds();
  return weights_[fragment * request_.founding.segments + segment];
}

// Writes the next fragment into the oldest free slot. Without a free slot, the next Poll retries.
void StreamingTrainer::Publish() {
  uint64_t* oldest = nullptr;
  for (uint64_t& word : arena_->words) {
    const bool is_free = control_page::SlotWordState(word) == control_page::SlotState::kReadable;
    if (is_free && (oldest == nullptr || word < *oldest)) oldest = &word;
  }
  if (oldest == nullptr) return;
  round_ = std::max(arena_->next_round, Next(round_));
  slot_ = static_cast<uint32_t>(oldest - arena_->words.data());
  for (uint32_t segment = 0; segment < request_.founding.segments; ++segment) {
    const double value = Weight(segment);
    for (uint32_t block = 0; block < 2; ++block) {
      arena_->snapshots[slot_][segment][block] = {
          value, false, SimBlock::SealOf(replica(), round_, segment, block, value, false)};
    }
  }
  *oldest = control_page::SlotWord(Value(round_), control_page::SlotState::kHeld);
  Published published{request_.attach, round_, SlotId{slot_}};
  published.peers_max = peers_max_;
  PostToDaemon(published);
  is_in_flight_ = true;
}

// Moves each weight towards the peers' values, measured from the value that it had when published.
void StreamingTrainer::Mix() {
  std::vector<MixedSegmentResult> results(arena_->collected.size());
  for (uint32_t row = 0; row < results.size(); ++row) {
    const FrozenSegment& frozen = arena_->collected[row];
    if (!frozen.delivered) continue;
    const uint32_t segment = row % request_.founding.segments;
    const SimBlock& peer = arena_->inbox[segment][frozen.buffer].blocks[0];
    EXPECT_TRUE(peer.IsOf(frozen.source, round_, segment, 0)) << "another fragment has arrived";
    Weight(segment) += arena_->alpha * (peer.value - arena_->snapshots[slot_][segment][0].value);
    results[row].outcome = Outcome::kArrived;
    ++arrived_;
  }
  node_->process().PostToSelf(absl::ZeroDuration(),
                              [node = node_, attach = request_.attach, round = round_, results] {
                                node->Step(Mixed{attach, round, results});
                              });
  is_in_flight_ = is_collecting_ = false;
  ++rounds_;
}

}  // namespace weightmesh::sim
