// Implements StepTrainer (step_trainer.h), a simulated trainer for runs that count steps. Each call
// of Poll advances its state machine, which attaches or joins, exchanges rounds, and trains on
// alone if the daemon is lost.
//
// In a gossip *round*, each replica publishes its weights, pulls its peers' weights and averages
// (*mixes*) them. The model is two numbers, each in its own *segment*. The *arena* is the memory
// that a trainer shares with its daemon. It has *slots* for published weights, an inbox for pulled
// ones, and a control page. `keeper_` is the library's record of the weights' version.
#include "tests/sim/trainers/step_trainer.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "daemon/core/base/hash.h"

namespace weightmesh::sim {
namespace {

using control_page::SlotState;
using control_page::SlotWord;

constexpr absl::Duration kRejoinPause = absl::Seconds(1);
constexpr absl::Duration kJoinRetry = absl::Milliseconds(200);

// Returns a segment whose two blocks hold `value`, with the checksums (seals) that readers verify.
SimSegment Sealed(ReplicaId replica, Round round, uint32_t segment, double value) {
  return {SimBlock{value, false, SimBlock::SealOf(replica, round, segment, 0, value, false)},
          SimBlock{value, false, SimBlock::SealOf(replica, round, segment, 1, value, false)}};
}

}  // namespace

StepTrainer::StepTrainer(SimNode* node, std::string name, FoundingRecord founding, StepModel model,
                         absl::Duration step_time, std::string run_id)
    : node_(node),
      run_id_(std::move(run_id)),
      name_(std::move(name)),
      founding_(std::move(founding)),
      step_time_(step_time),
      model_(model) {}

void StepTrainer::Poll(absl::Duration now) {
  now_ = now;
  if (now < paused_until_) return;
  switch (phase_) {
    case Phase::kOutside:
      if (has_entered_ && now >= step_ends_at_) TakeStep();
      if (now >= enters_at_ && node_->process().is_up()) Enter();
      return;
    case Phase::kCopying:
      return Copy();
    case Phase::kCatchingUp:
      return CatchUp();
    case Phase::kAwaitingRound:
      return AwaitFirstRound();
    case Phase::kComputing:
      if (now < step_ends_at_) return;
      TakeStep();
      return Publish();
    case Phase::kAwaitingSlot:
      return Publish();
    case Phase::kCollecting:
      return Mix();
    case Phase::kAttaching:
    case Phase::kDead:
      return;
  }
}

void StepTrainer::Kill() {
  if (phase_ != Phase::kOutside && phase_ != Phase::kDead) PostToDaemon(TrainerGone{attach_});
  phase_ = Phase::kDead;
}

// Asks the daemon to admit this trainer: as a founder of the run, or as a joiner if it came too
// late or has been in the run before.
void StepTrainer::Enter() {
  attach::AttachRequest returning;
  keeper_.DescribeReturn(&returning);
  AttachRequested request;
  request.attach = attach_ = node_->OpenAttach(this);
  request.run_id = run_id_;
  request.replica_name = name_;
  request.founding = founding_;
  request.segment_bytes.assign(founding_.segments, sizeof(double));
  request.start_timeout = absl::Minutes(10);
  if (has_entered_) joins_ = true;
  request.joins = joins_;
  request.step = model_.step;
  request.outside_steps = has_entered_ ? 0 : model_.outside_steps;
  request.lineage = has_entered_ ? returning.lineage : 0;
  request.shared_step = returning.shared_step;
  if (!joins_) {
    const uint64_t hash = Hash64({std::bit_cast<uint64_t>(model_.origin), model_.step});
    request.weights_tag = hash % Value(kRoundMax) + 1;
    request.copy_segment_bytes = request.segment_bytes;
  }
  phase_ = Phase::kAttaching;
  PostToDaemon(std::move(request));
}

void StepTrainer::Detach(absl::Duration pause) {
  if (phase_ == Phase::kDead) return;
  phase_ = Phase::kOutside;
  arena_ = nullptr;
  enters_at_ = now_ + pause;
  step_ends_at_ = now_ + step_time_;
}

absl::Duration StepTrainer::OnAdmitted(std::shared_ptr<SimArena> arena) {
  arena_ = std::move(arena);
  return absl::ZeroDuration();
}

void StepTrainer::OnStarted() {
  if (phase_ != Phase::kAttaching) return;
  phase_ = joins_ ? Phase::kCatchingUp : Phase::kCopying;
  round_ = kNoRound;
  copy_task_ = 0;
  taken_.assign(founding_.segments, std::nullopt);
}

void StepTrainer::OnRefused(attach::ReplyCode code, const std::string& /*message*/) {
  joins_ = code == attach::ReplyCode::kTooLate;
  Detach(has_entered_ ? kRejoinPause : kJoinRetry);
}

void StepTrainer::OnDaemonGone() { Detach(kRejoinPause); }

void StepTrainer::OnCutOff() { Detach(absl::ZeroDuration()); }

// At a run's start, the daemons give all founders the same weights. This does the daemon's newest
// task for that: offer the own weights, take the chosen ones, or begin to train.
void StepTrainer::Copy() {
  const uint64_t word = arena_->page.copy_task;
  if (std::exchange(copy_task_, word) == word) return;
  const Round tag{arena_->page.copy_tag};
  std::vector<SimArena::InboxBuffer>& copy = arena_->first_copy;
  const control_page::CopyTask task = control_page::CopyTaskOf(word);
  if (task == control_page::CopyTask::kEnd) {
    model_.step = arena_->page.heard.step;
    has_entered_ = true;
    return BeginTraining();
  }
  if (task == control_page::CopyTask::kTake) {
    model_.origin = copy[0].blocks[0].value;
    model_.training = copy[1].blocks[0].value;
  } else {
    for (uint32_t k = 0; k < copy.size(); ++k) copy[k].blocks = Sealed({}, tag, k, Weights()[k]);
  }
  node_->process().PostToSelf(absl::ZeroDuration(), [node = node_, attach = attach_] {
    const std::vector<MixedSegmentResult> results(2, {Outcome::kArrived});
    node->Step(CopyTaskDone{attach, results});
  });
}

// Asks the daemon to pull the peers' weights of `round`.
void StepTrainer::Collect(Round round) {
  round_ = round;
  waits_until_ = now_ + arena_->collect_wait;
  PostToDaemon(CollectRequested{attach_, round});
}

std::vector<std::optional<double>> StepTrainer::TakeDelivered() {
  std::vector<std::optional<double>> values(founding_.segments);
  if (arena_->collected_round != round_) return values;
  std::vector<MixedSegmentResult> results(values.size());
  for (uint32_t k = 0; k < values.size(); ++k) {
    const FrozenSegment& frozen = arena_->collected[k];
    if (!frozen.delivered) continue;
    values[k] = arena_->inbox[k][frozen.buffer].blocks[0].value;
    results[k].outcome = Outcome::kArrived;
  }
  node_->process().PostToSelf(absl::ZeroDuration(),
                              [node = node_, attach = attach_, round = round_, results] {
                                node->Step(Mixed{attach, round, results});
                              });
  return values;
}

// A joiner pulls round after round until it has every segment, unless it may keep its own weights.
void StepTrainer::CatchUp() {
  if (round_ != kNoRound) {
    if (arena_->collected_round != round_ && now_ < waits_until_) return;
    const std::vector<std::optional<double>> values = TakeDelivered();
    for (size_t k = 0; k < values.size(); ++k)
      taken_[k] = taken_[k].has_value() ? taken_[k] : values[k];
  }
  const bool lacks_some = std::find(taken_.begin(), taken_.end(), std::nullopt) != taken_.end();
  if (lacks_some && !arena_->page.keeps_weights) {
    return Collect(std::max(arena_->next_round, Next(round_)));
  }
  PostToDaemon(CaughtUp{attach_});
  waits_until_ = now_ + 2 * arena_->collect_wait;
  phase_ = Phase::kAwaitingRound;
}

// Adopts the pulled weights once the run reaches the joiner's first round.
void StepTrainer::AwaitFirstRound() {
  const UpdatePage& page = arena_->page;
  const bool is_time = page.heard.round + 1 >= Value(page.active_from) || now_ >= waits_until_;
  if (page.active_from == kNoRound || !(is_time || page.keeps_weights)) return;
  if (!page.keeps_weights) {
    model_ = {.step = page.heard.step,
              .origin = taken_[0].value_or(0),
              .training = taken_[1].value_or(0)};
    keeper_.Take(page.heard);
  }
  round_ = Round{Value(page.active_from) - 1};
  has_entered_ = true;
  BeginTraining();
}

void StepTrainer::BeginTraining() {
  phase_ = Phase::kComputing;
  if (joins_) Publish();
}

void StepTrainer::TakeStep() {
  ++model_.step;
  ++model_.training;
  step_ends_at_ = now_ + step_time_;
}

// Writes the weights into the oldest free slot, and starts the round. If no slot becomes free in
// time, the round is skipped.
void StepTrainer::Publish() {
  const Round round = std::max(arena_->next_round, Next(round_));
  uint64_t* oldest = nullptr;
  for (uint64_t& word : arena_->words) {
    const bool is_free = control_page::SlotWordState(word) == SlotState::kReadable;
    if (is_free && (oldest == nullptr || word < *oldest)) oldest = &word;
  }
  if (oldest == nullptr) {
    if (std::exchange(phase_, Phase::kAwaitingSlot) != Phase::kAwaitingSlot) {
      waits_until_ = now_ + arena_->publish_wait;
    }
    if (now_ < waits_until_) return;
    phase_ = Phase::kComputing;
    round_ = round;
    return PostToDaemon(PublishSkipped{attach_, round});
  }
  const auto slot = static_cast<uint32_t>(oldest - arena_->words.data());
  for (uint32_t k = 0; k < founding_.segments; ++k) {
    arena_->snapshots[slot][k] = Sealed(arena_->replica, round, k, Weights()[k]);
  }
  *oldest = SlotWord(Value(round), SlotState::kHeld);
  PostToDaemon(Published{.attach = attach_,
                         .round = round,
                         .slot = SlotId{slot},
                         .record = {.step = model_.step, .marks = keeper_.own().marks},
                         .is_withheld = false,
                         .peers_max = 0,
                         .stop = keeper_.stop()});
  Collect(round);
  phase_ = Phase::kCollecting;
}

// Ends the round by averaging with the segments that have arrived.
void StepTrainer::Mix() {
  if (arena_->collected_round != round_ && now_ < waits_until_) return;
  const std::vector<std::optional<double>> values = TakeDelivered();
  model_.origin = (model_.origin + values[0].value_or(model_.origin)) / 2;
  model_.training = (model_.training + values[1].value_or(model_.training)) / 2;
  if (values[0].has_value() || values[1].has_value()) {
    keeper_.Mixed(arena_->page.heard, model_.step);
    shared_step_ = model_.step;
    shared_at_ = now_;
  }
  step_ends_at_ = now_ + step_time_;
  phase_ = Phase::kComputing;
}

}  // namespace weightmesh::sim
