// Publish, collect and mix, as in client/src/round/round_driver.cc.
#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <utility>

#include "tests/sim/trainers/trainer.h"

namespace weightmesh::sim {

using control_page::SlotState;
using control_page::SlotWord;
using control_page::SlotWordRound;
using control_page::SlotWordState;

void SimTrainer::Compute() {
  const SimOptions& options = world_->options;
  const double slowness = index_ < options.slowness.size() ? options.slowness[index_] : 1;
  absl::Duration time =
      options.step * (slowness * (1 + options.step_jitter * (2 * rng_.Unit() - 1)));
  if (options.stall_chance > 0 && rng_.Unit() < options.stall_chance) {
    time += options.stall_max * rng_.Unit();
  }
  process_.PostToSelf(time, [this] { Exchange(); });
}

// Adds in double, or with SimOptions::single in fp32.
double SimTrainer::Add(double weight, double change) const {
  if (!world_->options.single) return weight + change;
  return static_cast<float>(weight) + static_cast<float>(change);
}

void SimTrainer::Update() {
  const SimOptions& options = world_->options;
  if (index_ < options.poisoned_from.size() && steps_ >= options.poisoned_from[index_]) {
    for (size_t k = 0; k < weights_.size(); ++k) weights_[k] = k % 2 == 0 ? NAN : INFINITY;
  }
  if (std::exchange(scatters_, false)) {
    weights_ = initial_weights_;
    unmixed_.assign(weights_.begin(), weights_.end());
  }
  if (options.noise == 0) return;
  for (size_t k = 0; k < weights_.size(); ++k) {
    const double change = Add(0, options.noise * (2 * rng_.Unit() - 1));
    weights_[k] = Add(weights_[k], change);
    unmixed_[k] += change;
  }
}

void SimTrainer::Exchange() {
  exchange_begun_ = world_->queue.now();
  Update();
  // Lockstep: publish, collect, mix. Other modes: collect and mix the last round, then publish.
  IsLockstep() || !pending_.published ? Publish() : Collect();
}

void SimTrainer::Publish() {
  const bool agrees =
      agreement_.has_value() && (meetings_ > 0 || agreement_->first_round != kNoRound);
  pending_ = Pending{std::max(arena_->next_round, Next(newest_round_)), 0, false, agrees};
  if (arena_->leaves_at != kNoRound && pending_.round >= arena_->leaves_at) return LeaveRun();
  if (TryTakeSlot()) return WriteSnapshot();
  Await(Wait::kSlot, arena_->publish_wait, arena_->publish_wait, &SimTrainer::Skip);
}

// Takes the oldest readable slot. No mix is pending here, so no mix needs the slot for its own
// term.
bool SimTrainer::TryTakeSlot() {
  uint64_t oldest = std::numeric_limits<uint64_t>::max();
  for (uint32_t slot = 0; slot < arena_->words.size(); ++slot) {
    const uint64_t word = arena_->words[slot];
    if (SlotWordState(word) != SlotState::kReadable || word >= oldest) continue;
    oldest = word;
    pending_.slot = slot;
  }
  if (oldest == std::numeric_limits<uint64_t>::max()) return false;
  arena_->words[pending_.slot] = SlotWord(Value(pending_.round), SlotState::kWriting);
  auto& snapshot = arena_->snapshots[pending_.slot];
  std::fill(snapshot.begin(), snapshot.end(), SimSegment{});
  for (Observer* observer : world_->observers) {
    observer->OnSlotTaken(world_->queue.now(), node_->index(), attach_, SlotId{pending_.slot});
  }
  return true;
}

void SimTrainer::WriteSnapshot() {
  process_.PostToSelf(world_->options.publish_time, [this] {
    for (uint32_t segment = 0; segment < weights_.size(); ++segment) {
      const double value = weights_[segment];
      const bool non_finite = !std::isfinite(value);
      for (uint32_t block = 0; block < 2; ++block) {
        arena_->snapshots[pending_.slot][segment][block] = {
            value, non_finite,
            SimBlock::SealOf(replica(), pending_.round, segment, block, value, non_finite)};
      }
    }
    world_->ledger.Published(world_->queue.now(), replica(), pending_.round, weights_);
    arena_->words[pending_.slot] =
        SlotWord(Value(pending_.round), IsLockstep() ? SlotState::kHeld : SlotState::kReadable);
    pending_.published = true;
    pending_.in_tree = pending_.agrees && arena_->page.all_have_met;
    newest_round_ = pending_.round;
    if (pending_.agrees) {
      const bool first = agreement_->first_round == kNoRound;
      if (first) agreement_->first_round = pending_.round;
      const bool gives_up = world_->queue.now() >= agreement_->deadline;
      Ring(AgreementWanted{attach_, pending_.round, gives_up ? INFINITY : agreement_->epsilon,
                           first});
    }
    Ring(Published{attach_, pending_.round, SlotId{pending_.slot}, {.marks = {mark_}}});
    AfterPublish();
  });
}

void SimTrainer::Skip() {
  ++skipped_;
  newest_round_ = pending_.round;
  Ring(PublishSkipped{attach_, pending_.round});
  pending_ = Pending{};
  AfterPublish();
}

void SimTrainer::AfterPublish() { Waits() && pending_.published ? Collect() : NextStep(); }

void SimTrainer::Collect() {
  const bool may_defer = world_->options.lets_pulls_run && !agreement_.has_value();
  Ring(CollectRequested{attach_, pending_.round, may_defer});
  // In the other modes it is overlap_grace, which is at most a tenth of the deadline.
  const absl::Duration promise = options_.founding.config.round_deadline / (Waits() ? 1 : 10);
  Await(Wait::kCollected, arena_->collect_wait, promise, &SimTrainer::GiveUpCollect);
}

void SimTrainer::GiveUpCollect() {
  ++abandoned_;
  AfterMix();
}

// As client/src/round_tree.cc.
bool SimTrainer::PullsCorruptAgain() {
  repeats_left_ = arena_->tree.repeats_left;
  if (repeats_left_ == 0 || !world_->options.verify) return false;
  std::vector<MixedSegmentResult> results(arena_->collected.size());
  bool any_is_corrupt = false;
  for (uint32_t segment = 0; segment < weights_.size(); ++segment) {
    const FrozenSegment& frozen = arena_->collected[segment];
    for (uint32_t block = 0; frozen.delivered && block < 2; ++block) {
      const SimBlock& landed = arena_->inbox[segment][frozen.buffer].blocks[block];
      if (landed.IsOf(frozen.source, frozen.source_round, segment, block)) continue;
      results[segment].outcome = Outcome::kCorrupt;
      any_is_corrupt = true;
    }
  }
  if (!any_is_corrupt) return false;
  node_->process().PostToSelf(
      world_->options.doorbell,
      [node = node_, attach = attach_, round = pending_.round, results = std::move(results)] {
        node->Step(PullAgainRequested{attach, round, results});
      });
  Await(Wait::kPulledAgain, arena_->collect_wait, options_.founding.config.round_deadline,
        &SimTrainer::GiveUpCollect);
  return true;
}

// Reads the inbox at the beginning and at the end, because nothing may land there meanwhile.
void SimTrainer::Mix() {
  if (PullsCorruptAgain()) return;
  heard_mark_ = arena_->page.heard.marks[0];
  std::vector<SimArena::InboxBuffer> seen(arena_->collected.size());
  for (uint32_t pull = 0; pull < seen.size(); ++pull) {
    const FrozenSegment& frozen = arena_->collected[pull];
    if (frozen.delivered) seen[pull] = arena_->inbox[pull % weights_.size()][frozen.buffer];
  }
  process_.PostToSelf(world_->options.mix_time,
                      [this, seen = std::move(seen)] { FinishMix(seen); });
}

void SimTrainer::FinishMix(const std::vector<SimArena::InboxBuffer>& seen) {
  std::vector<MixedSegmentResult> results(seen.size());
  std::vector<MixedRow> rows(seen.size());
  for (uint32_t pull = 0; pull < seen.size(); ++pull) {
    rows[pull] = MixRow(pull, seen[pull], &results[pull]);
    // A replica without others has no pulls.
    if (rows[pull].outcome != Outcome::kNone) ++outcomes_[static_cast<size_t>(rows[pull].outcome)];
  }
  world_->ledger.Mixed(index_, pending_.round, rows, weights_, unmixed_);
  node_->process().PostToSelf(
      world_->options.doorbell,
      [node = node_, attach = attach_, round = pending_.round, results = std::move(results)] {
        node->Step(Mixed{attach, round, results});
      });
  AfterMix();
}

// Verifies and mixes as client/src/weights/segment_passes.cc does. Then checks the result with the
// ledger.
MixedRow SimTrainer::MixRow(uint32_t pull, const SimArena::InboxBuffer& seen,
                            MixedSegmentResult* result) {
  const uint32_t segment = pull % world_->options.segments;
  const FrozenSegment& frozen = arena_->collected[pull];
  MixedRow row;
  row.outcome = frozen.outcome;
  if (!frozen.delivered) return row;
  const auto violate = [&](const char* what) {
    world_->ledger.Violate(
        absl::StrCat("trainer ", index_, " mixes ", what, " in round ", Value(pending_.round)));
  };
  const SimArena::InboxBuffer& inbox = arena_->inbox[segment][frozen.buffer];
  if (!(inbox == seen)) violate("an inbox that changes meanwhile");
  const RunConfig& config = options_.founding.config;
  if (frozen.source_round < OldestRound(config, pending_.round) ||
      (config.mode != Mode::kAsync && !pending_.in_tree && frozen.source_round != pending_.round) ||
      (pending_.in_tree && frozen.source_round < pending_.round)) {
    violate("another round");
  }
  row.staleness =
      Value(pending_.round) - std::min(Value(pending_.round), Value(frozen.source_round));
  const bool own_term = SlotWordRound(arena_->words[pending_.slot]) == Value(pending_.round);
  if (!own_term) violate("without an own term");
  bool sound = own_term;
  for (uint32_t block = 0; block < inbox.blocks.size(); ++block) {
    sound &= inbox.blocks[block].IsOf(frozen.source, frozen.source_round, segment, block);
  }
  if (!sound && world_->options.verify) {
    if (!inbox.damaged) violate("what nobody sent");
    row.outcome = result->outcome = Outcome::kCorrupt;
    return row;
  }
  if (inbox.damaged) violate("a damaged segment");
  const double value = inbox.blocks[0].value;
  if (!world_->ledger.IsTrue(frozen.source, frozen.source_round, segment, value)) {
    violate("what its source never published");
  }
  if (inbox.blocks[0].non_finite) {
    row.outcome = result->outcome = Outcome::kRefused;
    return row;
  }
  const double own = arena_->snapshots[pending_.slot][segment][0].value;
  const double difference = Add(value, -own);
  weights_[segment] =
      arena_->tree.copies ? value : Add(weights_[segment], arena_->alpha * difference);
  row.outcome = result->outcome = Outcome::kArrived;
  result->difference_squared = difference * difference;
  row.source = world_->TrainerOf(frozen.source);
  return row;
}

void SimTrainer::AfterMix() {
  const bool waited = Waits();
  if (pending_.agrees) ++agreement_->rounds;
  pending_ = Pending{};
  if (waited) return NextStep();
  agreement_.has_value() ? Meet() : Publish();
}

void SimTrainer::Agree(double epsilon, absl::Duration timeout) {
  agreement_ = Agreement{epsilon, world_->queue.now() + timeout};
}

void SimTrainer::Meet() {
  if (pending_.published) return Collect();
  ++meetings_;
  const ConsensusWay way =
      index_ < world_->options.gossiping_trainers ? ConsensusWay::kGossip : world_->options.way;
  uint64_t digest = 0;
  for (size_t k = 0; arena_->tree.wants_digest && k < weights_.size(); ++k) {
    digest = Hash64({digest, std::bit_cast<uint64_t>(weights_[k])});
  }
  Ring(MeetingRequested{attach_, agreement_->first_round == kNoRound, way, digest});
  const absl::Duration limit = std::max(agreement_->deadline - world_->queue.now(),
                                        2 * options_.founding.config.round_deadline);
  Await(Wait::kMeeting, limit, limit, &SimTrainer::GoOnAgreeing);
}

void SimTrainer::GoOnAgreeing() {
  const Round end = arena_->agreed_at;
  const bool begun = agreement_->first_round != kNoRound;
  if (begun && end >= agreement_->first_round && newest_round_ >= end) {
    agreement_->agreed = world_->queue.now() < agreement_->deadline &&
                         arena_->agreed_distance <= agreement_->epsilon;
    return LeaveRun();
  }
  exchange_begun_ = world_->queue.now();
  Publish();
}

void SimTrainer::NextStep() {
  longest_exchange_ = std::max(longest_exchange_, world_->queue.now() - exchange_begun_);
  ++steps_;
  if (steps_ == world_->options.agree_after) Agree(world_->options.epsilon, absl::Minutes(2));
  if (agreement_.has_value()) return Meet();
  if (steps_ < rounds_) return Compute();
  LeaveRun();
}

}  // namespace weightmesh::sim
