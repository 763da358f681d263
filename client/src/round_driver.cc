// Publish, collect and mix of RoundDriver.
#include "client/src/round_driver.h"

#include <algorithm>
#include <bit>
#include <cassert>
#include <cmath>
#include <utility>

namespace weightmesh::client {
namespace {

using control_page::CommandKind;
using control_page::SlotState;
using control_page::SlotWord;
using control_page::SlotWordRound;
using control_page::SlotWordState;

double SecondsSince(Clock::time_point begun) {
  return std::chrono::duration<double>(Clock::now() - begun).count();
}

// The page gives wait times in microseconds. The client waits at most a day, whatever the page
// says.
std::chrono::microseconds Microseconds(uint64_t count) {
  constexpr uint64_t kDay = 86'400'000'000;
  return std::chrono::microseconds(std::min(count, kDay));
}

}  // namespace

RoundDriver::RoundDriver(const RoundSettings& settings, const ModelLayout* model,
                         ArenaMapping* arena, DaemonLink* link, Processor* processor)
    : settings_(settings),
      model_(model),
      arena_(arena),
      link_(link),
      processor_(processor),
      steps_(settings.steps),
      stream_(settings.stream),
      commands_(&arena->page()),
      deliveries_(model->arena.segments.size()),
      mixes_(model->arena.segments.size()),
      is_mixed_(model->arena.segments.size()),
      health_(model->arena.segments.size()),
      non_finite_(model->arena.segments.size()),
      newest_round_(settings.start_round) {}

Status RoundDriver::Gone() {
  gone_ = true;
  pending_ = {};
  if (is_cut_off()) {
    return Alone(
        "this replica stood still while the others trained on, or others have come with more "
        "trained weights: it takes their weights over before it takes part again");
  }
  return Alone("weightmeshd at " + link_->channel().socket_path() +
               " is gone: training goes on alone until it is back");
}

// Takes the oldest readable slot. No round is pending, so no later mix needs the slot.
bool RoundDriver::TryTakeSlot(uint64_t round, uint32_t* slot) {
  for (;;) {
    uint64_t oldest = ~uint64_t{0};
    for (uint32_t k = 0; k < arena_->slots(); ++k) {
      const uint64_t word = arena_->page().slot_words[k].load();
      if (SlotWordState(word) == SlotState::kReadable && word < oldest) {
        oldest = word;
        *slot = k;
      }
    }
    if (oldest == ~uint64_t{0}) return false;
    // This fails if the daemon has just leased the slot. Then try the next oldest.
    uint64_t expected = oldest;
    if (arena_->page().slot_words[*slot].compare_exchange_strong(
            expected, SlotWord(round, SlotState::kWriting))) {
      return true;
    }
  }
}

Wake RoundDriver::TakeSlot(uint64_t round, uint32_t* slot, weightmesh_round* result) {
  if (TryTakeSlot(round, slot)) return Wake::kRung;
  control_page::ControlPage& page = arena_->page();
  const Clock::time_point begun = Clock::now();
  const Clock::time_point deadline =
      begun + Microseconds(page.publish_wait_us.load(std::memory_order_acquire));
  // Set slot_wanted first, then look again. Both sides use seq_cst. So if a slot comes free in
  // between, either the trainer finds it here, or the daemon sees slot_wanted and rings.
  page.slot_wanted.store(1);
  Wake wake = Wake::kRung;
  bool taken = TryTakeSlot(round, slot);
  while (!taken && wake == Wake::kRung) {
    wake = link_->Wait(deadline);
    if (wake == Wake::kGone) return wake;
    taken = TryTakeSlot(round, slot);
    if (!taken && wake == Wake::kRung && Clock::now() >= deadline) wake = Wake::kTimeout;
  }
  page.slot_wanted.store(0);
  result->wait_seconds += SecondsSince(begun);
  return taken ? Wake::kRung : wake;
}

Status RoundDriver::Publish(const Weights& weights, RingDaemon ring, weightmesh_round* result) {
  assert(!HasPendingRound());
  ailment_ = Ailment::kNone;
  tree_ = {};
  if (link_->IsGone()) return Gone();
  was_outdated_ = arena_->page().is_outdated.load(std::memory_order_acquire) != 0;
  Pending next;
  next.round =
      std::max(arena_->page().next_round.load(std::memory_order_acquire), newest_round_ + 1);
  const uint64_t leaves_at = arena_->page().leaves_at.load(std::memory_order_acquire);
  if (leaves_at != 0 && next.round >= leaves_at) {
    return {WEIGHTMESH_DRAINED,
            "weightmeshd at " + link_->channel().socket_path() +
                " drains, and this replica has left the run: it joins again when "
                "the daemon is back, or attach it to another one"};
  }
  if (!commands_.HasRoomForRound()) {
    pending_ = next;
    link_->Ring();
    return Alone(
        "weightmeshd at " + link_->channel().socket_path() +
        " has stopped taking commands: nothing was exchanged this round; restart the daemon "
        "if it hangs");
  }
  const Wake wake = TakeSlot(next.round, &next.slot, result);
  if (wake == Wake::kGone) return Gone();
  newest_round_ = next.round;
  pending_ = next;
  if (wake != Wake::kRung) {
    commands_.Post(CommandKind::kSkip, next.round);
    link_->Ring();
    return {};
  }

  settings_.flat->TouchUnfragmented(/*writes=*/false);
  const SealKey key = {settings_.replica.high ^ salt_, settings_.replica.low, next.round, 0};
  std::byte* const slot = arena_->Slot(next.slot);
  const uint64_t step = steps_ != nullptr ? steps_->own().step : next.round;
  Status status = stream_ != nullptr ? stream_->Publish(key, step, weights, slot, &ailment_)
                                     : processor_->Publish(key, weights, slot);
  if (!status.ok()) return status;
  if (ailment_ != Ailment::kNone) result->healed = 1;
  // In lockstep the slot now belongs to the daemon, which keeps it until its sinks have read it.
  const bool is_withheld = guard_.is_sick() && !agreement_.has_value();
  const bool is_held = settings_.mode == attach::Mode::kLockstep && !is_withheld;
  if (steps_ != nullptr) {
    arena_->step_page().published[next.slot] = steps_->own();
    pending_.step = steps_->own().step;
    guard_.BeginRound(pending_.step - std::min(pending_.step, newest_.step));
  }
  arena_->page().slot_words[next.slot].store(
      SlotWord(next.round, is_held ? SlotState::kHeld : SlotState::kReadable),
      std::memory_order_release);
  if (agreement_.has_value()) {
    const bool first = agreement_->first_round == 0;
    if (first) agreement_->first_round = next.round;
    commands_.PostAgree(next.round, agreement_->distance, first);
  }
  commands_.PostPublish(next.round, next.slot, is_withheld,
                        stream_ != nullptr ? stream_->peers_max() : 0);
  if (ring == RingDaemon::kNow) link_->Ring();
  pending_.published = true;
  previous_ = std::exchange(newest_, pending_);
  newest_published_ = next.round;
  result->published = 1;
  return {};
}

void RoundDriver::Agree(double distance) {
  if (!agreement_.has_value()) {
    agreement_ = Agreement{};
    has_healed_ = false;
    mixes_without_help_ = 0;
  }
  agreement_->distance = distance;
}

template <typename IsDone, typename Deadline>
Wake RoundDriver::AwaitDaemon(const IsDone& is_done, const Deadline& deadline) {
  const control_page::ControlPage& page = arena_->page();
  uint64_t pulses = page.pulses.load();
  Clock::time_point prolonged;
  while (!is_done()) {
    const Clock::time_point now = Clock::now();
    const uint64_t before = std::exchange(pulses, page.pulses.load());
    if ((settings_.follows_progress || all_have_met()) && pulses != before) {
      prolonged = std::min(follows_until_, now + Microseconds(page.collect_wait_us.load()));
    }
    const Clock::time_point end = std::max(deadline(), prolonged);
    if (now >= end) return Wake::kTimeout;
    const Wake wake = link_->Wait(end);
    if (wake == Wake::kGone || (wake == Wake::kInterrupted && !is_done())) return wake;
  }
  return Wake::kRung;
}

// Only gossip can tell whose weights have jumped, and keep them out of the mean.
bool RoundDriver::Meet(Clock::time_point deadline, uint64_t digest) {
  const control_page::ControlPage& page = arena_->page();
  if (page.answers_meetings != 1 || !commands_.HasRoomForRound()) return true;
  ConsensusWay way = settings_.agrees_by_roll_call ? ConsensusWay::kRollCall : ConsensusWay::kTree;
  if (only_receives_) way = ConsensusWay::kReceive;
  if (!agreement_.has_value() && steps_ != nullptr)
    digest = std::max<uint64_t>(steps_->own().step, 1);
  if (agreement_.has_value() && agreement_->has_jumped) way = ConsensusWay::kGossip;
  commands_.PostMeet(newest_round_ + 1, !agreement_.has_value(), MeetingWord(way, digest));
  link_->Ring();
  ++meetings_;
  const Wake wake =
      AwaitDaemon([&] { return page.meetings.load(std::memory_order_acquire) >= meetings_; },
                  [deadline] { return deadline; });
  if (steps_ != nullptr && agreement_.has_value() && HasAgreed()) {
    steps_->Mixed(ReadHeard(arena_->step_page()), newest_.step);
  }
  return wake == Wake::kRung;
}

// agreed_at may still be that of the previous agreement, which is before first_round.
bool RoundDriver::HasAgreed() const {
  const uint64_t end = arena_->page().agreed_at.load(std::memory_order_acquire);
  return agreement_->first_round != 0 && end >= agreement_->first_round && newest_round_ >= end;
}

Wake RoundDriver::AwaitAnswer(const std::function<bool()>& is_answered, weightmesh_round* result) {
  const control_page::ControlPage& page = arena_->page();
  const Clock::time_point begun = Clock::now();
  // Read the wait time again each time: the daemon may extend it when it takes the commands.
  const auto deadline = [&] {
    return begun + Microseconds(page.collect_wait_us.load(std::memory_order_acquire));
  };
  const Wake wake = AwaitDaemon(is_answered, deadline);
  result->wait_seconds += SecondsSince(begun);
  return wake;
}

Wake RoundDriver::AwaitCollected(uint64_t round, weightmesh_round* result) {
  const auto is_answered = [this, round] {
    const control_page::ControlPage& page = arena_->page();
    return page.collected_round.load(std::memory_order_acquire) >= round ||
           page.deferrals.load(std::memory_order_acquire) > deferrals_;
  };
  return AwaitAnswer(is_answered, result);
}

Status RoundDriver::Mix(const Weights& weights, OpenPulls open_pulls, weightmesh_round* result) {
  assert(HasPendingRound());
  ailment_ = Ailment::kNone;
  if (steps_ != nullptr) steps_->Mixed({}, pending_.step);
  if (link_->IsGone()) return Gone();
  if (!pending_.published) {  // a skipped round mixes nothing
    pending_ = {};
    return {};
  }
  const uint64_t round = pending_.round;
  const control_page::ControlPage& page = arena_->page();
  const bool may_defer = open_pulls == OpenPulls::kLetRun;
  deferrals_ = may_defer ? page.deferrals.load(std::memory_order_acquire) : UINT64_MAX;
  commands_.Post(CommandKind::kCollect, round, may_defer ? 1 : 0);
  link_->Ring();
  if (Status status = MeasureLastTraining(weights); !status.ok()) return status;
  Wake wake = AwaitCollected(round, result);
  if (agreement_.has_value() && page.collected_round.load(std::memory_order_acquire) == round) {
    if (Status status = PullCorruptAgain(&wake, result); !status.ok()) return status;
  }
  if (wake == Wake::kGone) return Gone();
  if (wake == Wake::kRung && page.collected_round.load(std::memory_order_acquire) < round) {
    result->in_flight = 1;
    return {};
  }
  result->round = round;
  // The table is valid only if collected_round is this round. Otherwise the daemon may still write
  // it.
  if (wake == Wake::kRung &&
      arena_->page().collected_round.load(std::memory_order_acquire) == round) {
    settings_.flat->TouchUnfragmented(/*writes=*/true);
    std::fill(is_mixed_.begin(), is_mixed_.end(), 0);
    finding_ = JumpGuard::Finding::kCalm;
    largest_difference_ = 0;
    Status status = stream_ != nullptr ? MixFragment(weights, result) : Status{};
    for (uint32_t nth = 0; stream_ == nullptr && status.ok() && nth < model_->arena.peers; ++nth) {
      status = MixCollected(nth, weights, result);
    }
    if (!status.ok()) return status;
    result->mixed = is_mixed_.data();
    result->mixed_count = is_mixed_.size();
    if (steps_ != nullptr) EndGuardedRound(result);
    // No ring is needed: the next publish comes soon, and rings.
    commands_.Post(CommandKind::kMixed, round, pending_.slot);
  } else {
    // Give the round up. The next publish tells the daemon.
    result->segments = static_cast<uint32_t>(model_->arena.rows());
    result->pulls[WEIGHTMESH_LATE] = result->segments;
  }
  pending_ = {};
  return {};
}

void RoundDriver::ReadCollected(uint32_t nth, size_t segment) {
  const volatile control_page::CollectedSegment& entry =
      arena_->collected()[nth * mixes_.size() + segment];
  const uint32_t delivered = entry.delivered;
  const uint32_t outcome = entry.outcome;
  const uint32_t buffer = entry.buffer;
  deliveries_[segment].snapshot = nullptr;
  deliveries_[segment].source_site = static_cast<SourceSite>(entry.source_site);
  deliveries_[segment].key = {entry.source_high ^ salt_, entry.source_low, entry.source_round,
                              segment};
  SegmentMix& mix = mixes_[segment];
  mix = {};
  if (delivered == 0) {
    const bool known =
        outcome < kOutcomeCount && outcome != static_cast<uint32_t>(Outcome::kArrived);
    mix.outcome = known ? static_cast<Outcome>(outcome) : Outcome::kCorrupt;
    return;
  }
  // The own term is the snapshot of this round. Without it the segment cannot be mixed.
  const uint64_t own_word =
      arena_->page().slot_words[pending_.slot].load(std::memory_order_acquire);
  if (buffer < model_->arena.inbox_buffers() && SlotWordRound(own_word) == pending_.round) {
    deliveries_[segment].snapshot = arena_->Inbox(buffer);
    return;
  }
  mix.outcome = Outcome::kCorrupt;
  mix.blocks_bad = static_cast<uint32_t>(model_->arena.segments[segment].blocks);
  WriteMixed(nth, segment);
}

void RoundDriver::WriteMixed(uint32_t nth, size_t segment) {
  const SegmentMix& mix = mixes_[segment];
  arena_->mixed()[nth * mixes_.size() + segment] = {static_cast<uint32_t>(mix.outcome),
                                                    mix.blocks_bad, mix.difference_squared};
}

// A roll call mixes only for the sake of replicas that may still train.
float RoundDriver::Alpha() const {
  const control_page::ControlPage& page = arena_->page();
  if (is_roll_call() && all_have_met()) return 0;
  const auto told = std::bit_cast<double>(page.alpha_bits.load(std::memory_order_acquire));
  return told > 0 && told <= 1 ? static_cast<float>(told) : settings_.alpha;
}

Status RoundDriver::MixCollected(uint32_t nth, const Weights& weights, weightmesh_round* result) {
  for (size_t segment = 0; segment < mixes_.size(); ++segment) ReadCollected(nth, segment);
  const bool must_converge = agreement_.has_value() && !is_roll_call();
  // The steps of int8 are so large that the difference of two snapshots stays above a small epsilon
  // for ever. So an agreement mixes from the weights themselves, and ends at one step.
  const bool from_weights = must_converge && model_->wire == WireFormat::kInt8;
  const std::byte* const own_slot = from_weights ? nullptr : arena_->Slot(pending_.slot);
  Status status = processor_->Mix(deliveries_, Alpha(), own_slot, weights, mixes_);
  if (status.ok() && settings_.guards && !was_outdated_) status = Guard(weights);
  if (status.ok() && must_converge) status = Heal(weights);
  if (status.ok() && tree_.copies) status = CopyArrived(weights);
  if (status.ok()) CountMixed(nth, result);
  return status;
}

void RoundDriver::CountMixed(uint32_t nth, weightmesh_round* result) {
  for (size_t segment = 0; segment < mixes_.size(); ++segment) {
    SegmentMix& mix = mixes_[segment];
    if (deliveries_[segment].snapshot != nullptr) {
      if (is_roll_call()) mix = {};  // it is enough that the source has answered
      WriteMixed(nth, segment);
    }
    if (mix.outcome == Outcome::kNone) continue;
    ++result->segments;
    ++result->pulls[static_cast<uint32_t>(mix.outcome)];
    if (mix.outcome == Outcome::kRefused) continue;
    result->difference_squared += mix.difference_squared;
    if (mix.outcome != Outcome::kArrived) continue;
    is_mixed_[segment] = 1;
    if (std::isfinite(mix.difference_squared)) {
      largest_difference_ = std::max(largest_difference_, mix.difference_squared);
    }
  }
}

}  // namespace weightmesh::client
