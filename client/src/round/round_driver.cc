// The trainer's side of a sync *round*, in which replicas average their weights with a few peers.
//
// 1. Publish writes a snapshot of the weights into a free *slot* of the memory shared with the
//    daemon.
// 2. The daemon *pulls* each *segment* (slice) of the model from some peer, into the *inbox*.
// 3. Mix asks the daemon to *collect* the round, which ends the pulls. It then verifies the
//    segments, *mixes* (averages) them into the weights, and reports each outcome.
//
// The two sides talk through the *control page* in that memory, and *ring* an eventfd to wake each
// other. A slot's state word says who owns it (proto/control_page.h).
//
// During an *agreement* (the exact average of weightmesh_consensus), rounds run without training,
// and the trainer *meets* the daemon before each to learn how things stand. The daemons then
// arrange the rounds as a *tree*. If snapshots are quantized or partial, the rounds are only a
// *barrier*. The Engine decides what a snapshot holds, and how it is mixed.
//
// Publish and Mix alternate. An agreement is Meet, then Agree, Publish, Mix and Meet for each
// round, and EndAgreement. State:
// - `pending_` is the round between Publish and Mix. Its number is 0 if there is none.
// - `deliveries_` and `mixes_` have the data and the outcome of each pull, at
//   [peer · segments + segment].
// - `agreement_` exists during an agreement, and `tree_` has the daemon's orders for a tree round.
// - `guard_` keeps NaN and sudden jumps from spreading, if `guards_` is true. `anomaly_` is its
//   finding.
// - `was_outdated_` says that the daemon finds these weights far behind the others'.
// - `salt_` enters all checksums, so that only replicas with the same value can mix.
#include "client/src/round/round_driver.h"

#include <bit>
#include <cassert>
#include <cmath>
#include <utility>

namespace weightmesh::client {

using control_page::CommandKind;
using control_page::SlotState;
using control_page::SlotWord;
using control_page::SlotWordRound;
using control_page::SlotWordState;

RoundDriver::RoundDriver(LocalModel* model, Session* session)
    : model_(*model),
      session_(*session),
      deliveries_(model->layout.arena.rows()),
      mixes_(deliveries_.size()),
      is_mixed_(model->segments()),
      is_uneven_(model->segments()),
      newest_round_(model->plan.request.start_round) {}

// Claims the slot with the oldest snapshot among those that the daemon is not reading. No round is
// pending, so no later mix needs that snapshot.
bool RoundDriver::TryTakeSlot(uint64_t round, uint32_t* slot) {
  for (;;) {
    // The round is in the high bits of a slot's word, so the lowest word is the oldest.
    uint64_t oldest = ~uint64_t{0};
    for (uint32_t k = 0; k < session_.arena().slots(); ++k) {
      const uint64_t word = session_.page().slot_words[k].load();
      if (SlotWordState(word) == SlotState::kReadable && word < oldest) {
        oldest = word;
        *slot = k;
      }
    }
    if (oldest == ~uint64_t{0}) return false;
    // This fails if the daemon has just leased the slot. Then try the next oldest.
    uint64_t expected = oldest;
    if (session_.page().slot_words[*slot].compare_exchange_strong(
            expected, SlotWord(round, SlotState::kWriting))) {
      return true;
    }
  }
}

// Waits for a free slot, and adds the time to `result`. Returns kRung if it has one, and otherwise
// why the wait has ended.
Wake RoundDriver::TakeSlot(uint64_t round, uint32_t* slot, weightmesh_round* result) {
  if (TryTakeSlot(round, slot)) return Wake::kRung;
  control_page::ControlPage& page = session_.page();
  const Clock::time_point begun = Clock::now();
  const Clock::time_point deadline =
      begun + Microseconds(page.publish_wait_us.load(std::memory_order_acquire));
  // Set slot_wanted first, then look again. Both sides use seq_cst. So if a slot comes free in
  // between, either the trainer finds it here, or the daemon sees slot_wanted and rings.
  page.slot_wanted.store(1);
  Wake wake = Wake::kRung;
  bool taken = TryTakeSlot(round, slot);
  while (!taken && wake == Wake::kRung) {
    wake = session_.link().Wait(deadline);
    if (wake == Wake::kGone) return wake;
    taken = TryTakeSlot(round, slot);
    if (!taken && wake == Wake::kRung && Clock::now() >= deadline) wake = Wake::kTimeout;
  }
  page.slot_wanted.store(0);
  result->wait_seconds += SecondsSince(begun);
  return taken ? Wake::kRung : wake;
}

// Begins the next round. If no slot comes free in time, the round is skipped.
Status RoundDriver::Publish(const Weights& weights, RingDaemon ring, weightmesh_round* result) {
  assert(!HasPendingRound());
  anomaly_ = Anomaly::kNone;
  tree_ = {};
  if (session_.link().IsGone()) return session_.Gone();
  was_outdated_ = session_.page().is_outdated.load(std::memory_order_acquire) != 0;
  OwnRound next;
  next.round =
      std::max(session_.page().next_round.load(std::memory_order_acquire), newest_round_ + 1);
  // A daemon that is shutting down (it *drains*) names the round from which this replica is out.
  const uint64_t leaves_at = session_.page().leaves_at.load(std::memory_order_acquire);
  if (leaves_at != 0 && next.round >= leaves_at) {
    return {WEIGHTMESH_DRAINED,
            "weightmeshd at " + session_.channel().socket_path() +
                " drains or was evicted, and this replica has left the run: it joins again when "
                "that daemon is back, or after `undrain` or `admit`"};
  }
  // The queue of commands is full, so the daemon has stopped reading it. The round is skipped.
  if (!session_.commands().HasRoomForRound()) {
    pending_ = next;
    session_.link().Ring();
    return Alone(
        "weightmeshd at " + session_.channel().socket_path() +
        " has stopped taking commands: nothing was exchanged this round; restart the daemon "
        "if it hangs");
  }
  const Wake wake = TakeSlot(next.round, &next.slot, result);
  if (wake == Wake::kGone) return session_.Gone();
  newest_round_ = next.round;
  pending_ = next;
  if (wake != Wake::kRung) {
    session_.Send(CommandKind::kSkip, next.round);
    return {};
  }

  // Tells the trainer that the weights are about to be read, so that it renews its fp32 copies.
  model_.flat->TouchUnfragmented(/*writes=*/false);
  // The key seeds the snapshot's checksums, so that a peer can tell whose round it has received.
  const SealKey key = {session_.id().high ^ salt_, session_.id().low, next.round, 0};
  std::byte* const slot = session_.arena().Slot(next.slot);
  const uint64_t step = model_.plan.counts_steps() ? model_.steps.own().step : next.round;
  const std::optional<uint64_t> trained_step = is_barrier() ? std::nullopt : std::optional(step);
  const Status status = model_.engine->Publish(key, trained_step, weights, slot, &anomaly_);
  if (!status.ok()) return status;
  if (anomaly_ != Anomaly::kNone) result->healed = 1;
  // A replica whose weights have just jumped lets nobody read them. Otherwise, in lockstep mode,
  // the slot now belongs to the daemon, which keeps it until the peers have read it.
  const bool is_withheld = guard_.withholds() && !agreement_.has_value();
  const bool is_held = model_.plan.request.mode == attach::Mode::kLockstep && !is_withheld;
  // A run *counts steps* if trainers report their step, which then travels with the snapshot.
  if (model_.plan.counts_steps()) {
    session_.step_page().published[next.slot] = model_.steps.own();
    session_.page().stop.store(model_.steps.stop(), std::memory_order_relaxed);
    pending_.step = model_.steps.own().step;
  }
  session_.page().slot_words[next.slot].store(
      SlotWord(next.round, is_held ? SlotState::kHeld : SlotState::kReadable),
      std::memory_order_release);
  if (agreement_.has_value()) {
    const bool first = agreement_->first_round == 0;
    if (first) agreement_->first_round = next.round;
    session_.commands().PostAgree(next.round, agreement_->distance, first);
  }
  session_.commands().PostPublish(next.round, next.slot, is_withheld, model_.engine->peers_max());
  if (ring == RingDaemon::kNow) session_.link().Ring();
  pending_.published = true;
  guard_.Published(pending_);
  newest_published_ = next.round;
  result->published = 1;
  return {};
}

// Marks the following rounds as part of an agreement, which ends within that `distance`.
void RoundDriver::Agree(double distance) {
  if (!agreement_.has_value()) agreement_ = Agreement{};
  agreement_->distance = distance;
}

// Tells the daemon in which way this replica can agree, and waits for its answer. Returns false if
// none has come. `digest` is a hash of the weights, if the daemon has asked for one.
bool RoundDriver::Meet(const std::function<Clock::time_point()>& deadline, uint64_t digest) {
  const control_page::ControlPage& page = session_.page();
  if (!session_.commands().HasRoomForRound()) return true;
  ConsensusWay way = agrees_after_barrier() ? ConsensusWay::kBarrier : ConsensusWay::kTree;
  if (only_receives_) way = ConsensusWay::kReceive;
  // The first meeting carries the step in the place of the digest.
  if (!agreement_.has_value() && model_.plan.counts_steps())
    digest = std::max<uint64_t>(model_.steps.own().step, 1);
  // Only ordinary pairwise rounds can tell whose weights have jumped, and keep them out of the
  // mean.
  if (guard_.has_jumped()) way = ConsensusWay::kGossip;
  session_.page().stop.store(model_.steps.stop(), std::memory_order_relaxed);
  session_.commands().PostMeet(newest_round_ + 1, !agreement_.has_value(),
                               ConsensusRequestWord(way, digest));
  session_.link().Ring();
  ++meetings_;
  const Wake wake = session_.Await(
      [&] { return page.meetings.load(std::memory_order_acquire) >= meetings_; }, deadline);
  if (model_.plan.counts_steps() && agreement_.has_value() && HasAgreed()) {
    model_.steps.Mixed(ReadReceived(session_.step_page()), guard_.newest_step());
  }
  return wake == Wake::kRung;
}

// Whether the agreement's last round, `agreed_at`, is over. That word may still be from the
// previous agreement, and is then before first_round.
bool RoundDriver::HasAgreed() const {
  const uint64_t end = session_.page().agreed_at.load(std::memory_order_acquire);
  return agreement_->first_round != 0 && end >= agreement_->first_round && newest_round_ >= end;
}

// Waits until the daemon has collected the round, or has deferred that because pulls still run.
Wake RoundDriver::AwaitCollected(uint64_t round, weightmesh_round* result) {
  const auto is_answered = [this, round] {
    const control_page::ControlPage& page = session_.page();
    return page.collected_round.load(std::memory_order_acquire) >= round ||
           page.deferrals.load(std::memory_order_acquire) > deferrals_;
  };
  return session_.AwaitAnswer(is_answered, result);
}

// Ends the pending round. There are three outcomes: it is mixed, it stays in flight until a later
// call (only with kLetRun), or the daemon does not answer in time and all segments count as late.
Status RoundDriver::Mix(const Weights& weights, OpenPulls open_pulls, weightmesh_round* result) {
  assert(HasPendingRound());
  anomaly_ = Anomaly::kNone;
  if (model_.plan.counts_steps()) model_.steps.Mixed({}, pending_.step);
  if (session_.link().IsGone()) return session_.Gone();
  if (!pending_.published) {  // a skipped round mixes nothing
    pending_ = {};
    return {};
  }
  const uint64_t round = pending_.round;
  const control_page::ControlPage& page = session_.page();
  // `deferrals` counts the collects that the daemon has put off, so a rise is its answer to this
  // one.
  const bool may_defer = open_pulls == OpenPulls::kLetRun;
  deferrals_ = may_defer ? page.deferrals.load(std::memory_order_acquire) : UINT64_MAX;
  session_.Send(CommandKind::kCollect, round, may_defer ? 1 : 0);
  const bool begins_agreement = is_agreeing() && agreement_->first_round == round;
  // The agreement's rounds will overwrite the snapshots that show whether the last training jumped.
  if (guards_ && model_.engine->snapshots_hold_model() && begins_agreement) {
    if (Status status = guard_.MeasureLastTraining(weights); !status.ok()) return status;
  }
  Wake wake = AwaitCollected(round, result);
  if (agreement_.has_value() && page.collected_round.load(std::memory_order_acquire) == round) {
    if (Status status = PullCorruptAgain(&wake, result); !status.ok()) return status;
  }
  if (wake == Wake::kGone) return session_.Gone();
  if (wake == Wake::kRung && page.collected_round.load(std::memory_order_acquire) < round) {
    result->in_flight = 1;
    return {};
  }
  result->round = round;
  // The table is valid only if collected_round is this round. Otherwise the daemon may still write
  // it.
  if (wake == Wake::kRung &&
      session_.page().collected_round.load(std::memory_order_acquire) == round) {
    model_.flat->TouchUnfragmented(/*writes=*/true);
    std::fill(is_mixed_.begin(), is_mixed_.end(), 0);
    std::fill(is_uneven_.begin(), is_uneven_.end(), 0);
    largest_difference_ = 0;
    if (Status status = MixCollected(weights, result); !status.ok()) return status;
    result->mixed = is_mixed_.data();
    result->mixed_count = is_mixed_.size();
    if (model_.plan.counts_steps()) {
      model_.steps.Mixed(ReadReceived(session_.step_page()), pending_.step);
      // A replica that was far behind is far from its peers, which must not count as the usual
      // distance.
      anomaly_ = guard_.EndRound(was_outdated_ ? 0 : largest_difference_);
      if (anomaly_ != Anomaly::kNone && anomaly_ != Anomaly::kOtherIsFar) result->healed = 1;
    }
    // No ring is needed: the next publish comes soon, and rings.
    session_.commands().Post(CommandKind::kMixed, round, pending_.slot);
  } else {
    // Give the round up. The next publish tells the daemon.
    result->segments = static_cast<uint32_t>(model_.layout.arena.rows());
    result->pulls[WEIGHTMESH_LATE] = result->segments;
  }
  pending_ = {};
  return {};
}

// Reads the daemon's entry for one pull. It sets deliveries_[row] if
// there is data to mix, and otherwise the outcome in mixes_[row].
void RoundDriver::ReadCollected(size_t row) {
  const size_t segment = row % model_.segments();
  const volatile control_page::CollectedSegment& entry = session_.arena().collected()[row];
  const uint32_t delivered = entry.delivered;
  const uint32_t outcome = entry.outcome;
  const uint32_t buffer = entry.buffer;
  deliveries_[row].snapshot = nullptr;
  deliveries_[row].source_site = static_cast<SourceSite>(entry.source_site);
  deliveries_[row].halvings = {entry.halvings.own, entry.halvings.source,
                               entry.halvings.next_reader};
  deliveries_[row].key = {entry.source_high ^ salt_, entry.source_low, entry.source_round, segment};
  SegmentMix& mix = mixes_[row];
  mix = {};
  // The entry then gives the reason. An unknown or contradictory one counts as damage.
  if (delivered == 0) {
    const bool known =
        outcome < kOutcomeCount && outcome != static_cast<uint32_t>(Outcome::kArrived);
    mix.outcome = known ? static_cast<Outcome>(outcome) : Outcome::kCorrupt;
    return;
  }
  // The mix subtracts this replica's own snapshot of the round, so that must still be there.
  const uint64_t own_word =
      session_.page().slot_words[pending_.slot].load(std::memory_order_acquire);
  if (buffer < model_.layout.arena.inbox_buffers() && SlotWordRound(own_word) == pending_.round) {
    deliveries_[row].snapshot = session_.arena().Inbox(buffer);
    return;
  }
  mix.outcome = Outcome::kCorrupt;
  mix.blocks_bad = static_cast<uint32_t>(model_.layout.arena.segments[segment].blocks);
  session_.WriteMixed(row, mix);
}

// The weight of a peer in the mix. A barrier mixes only for the sake of replicas that may still
// train, so the weight is 0 once all have called.
float RoundDriver::Alpha() const {
  const control_page::ControlPage& page = session_.page();
  if (is_barrier() && session_.all_have_met()) return 0;
  // The daemon may prescribe the weight for this round. Otherwise the trainer's option applies.
  const auto told = std::bit_cast<double>(page.alpha_bits.load(std::memory_order_acquire));
  return told > 0 && told <= 1 ? static_cast<float>(told)
                               : static_cast<float>(model_.plan.request.alpha);
}

Status RoundDriver::MixCollected(const Weights& weights, weightmesh_round* result) {
  for (size_t row = 0; row < mixes_.size(); ++row) ReadCollected(row);
  RoundPurpose purpose = is_agreeing() ? RoundPurpose::kAverage : RoundPurpose::kTraining;
  if (is_barrier()) purpose = RoundPurpose::kBarrier;
  const Status status =
      model_.engine->Mix({.purpose = purpose,
                          .deliveries = deliveries_,
                          .mixes = mixes_,
                          .segments = model_.segments(),
                          .own_snapshot = session_.arena().Slot(pending_.slot),
                          .alpha = Alpha(),
                          .guard = [&](size_t peer) { return GuardMix(peer, weights); }},
                         weights, result);
  if (!status.ok()) return status;
  CountMixed(result);
  result->transfer_seconds = 1e-6 * static_cast<double>(session_.page().busy_us.load());
  return {};
}

// Follows the mix of one peer's whole snapshot.
Status RoundDriver::GuardMix(size_t peer, const Weights& weights) {
  const size_t segments = model_.segments();
  const auto deliveries = std::span<const Delivery>(deliveries_).subspan(peer * segments, segments);
  const auto mixes = std::span(mixes_).subspan(peer * segments, segments);
  Status status = guards_ && !was_outdated_ ? guard_.Guard(deliveries, mixes, weights) : Status{};
  std::vector<Delivery> arrived;
  if (is_agreeing()) arrived.assign(deliveries.begin(), deliveries.end());
  // The healer replaces this replica's NaN and infinities with the peer's values.
  if (status.ok() && is_agreeing() && !is_barrier())
    status = agreement_->healer.Heal(model_.processor.get(), arrived, mixes, weights);
  if (!status.ok() || !tree_.copies) return status;
  // On the way down the tree, the segments overwrite the weights. Mixing with the weight 1 would
  // not do, because x + 1·(peer - x) may differ from peer in the last bit.
  for (size_t segment = 0; segment < segments; ++segment) {
    if (mixes[segment].outcome != Outcome::kArrived) arrived[segment].snapshot = nullptr;
  }
  return model_.processor->Replace(arrived, weights);
}

// Reports the outcomes of the pulls to the daemon, and adds them to `result`.
void RoundDriver::CountMixed(weightmesh_round* result) {
  for (size_t row = 0; row < mixes_.size(); ++row) {
    const size_t segment = row % model_.segments();
    SegmentMix& mix = mixes_[row];
    if (deliveries_[row].snapshot != nullptr) {
      if (is_barrier()) mix = {};  // it is enough that the source has answered
      session_.WriteMixed(row, mix);
    }
    // With *halvings*, one of the two replicas is on a slow link, and takes part in only some
    // rounds.
    if (const PullHalvings halvings = deliveries_[row].halvings;
        halvings.own + halvings.source != 0) {
      is_uneven_[segment] = 1;
      result->uneven = is_uneven_.data();
    }
    // kNone: no pull was needed. kRefused: the guard has undone the mix, as the peer has jumped.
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

// The tree needs every segment, so this has damaged ones pulled again. It comes before the mix,
// because that would take the good blocks of a damaged segment, and cannot be repeated.
Status RoundDriver::PullCorruptAgain(Wake* wake, weightmesh_round* result) {
  const control_page::ControlPage& page = session_.page();
  while (*wake == Wake::kRung) {
    const uint64_t word = page.tree_delivery.load(std::memory_order_acquire);
    tree_ = TreeDeliveryOfWord(word);
    if (tree_.repeats_left == 0 || !session_.commands().HasRoomForRound()) break;
    const size_t segments = model_.segments();  // the tree has one peer
    for (size_t segment = 0; segment < segments; ++segment) ReadCollected(segment);
    const Status status = model_.processor->Verify(std::span(deliveries_).first(segments),
                                                   std::span(mixes_).first(segments));
    if (!status.ok()) return status;
    bool any_is_corrupt = false;
    for (size_t segment = 0; segment < segments; ++segment) {
      if (deliveries_[segment].snapshot == nullptr) continue;
      session_.WriteMixed(segment, mixes_[segment]);
      any_is_corrupt |= mixes_[segment].outcome == Outcome::kCorrupt;
    }
    if (!any_is_corrupt) break;
    session_.Send(control_page::CommandKind::kPullAgain, pending_.round);
    *wake = session_.AwaitAnswer(
        [&] { return page.tree_delivery.load(std::memory_order_acquire) != word; }, result);
  }
  return {};
}

}  // namespace weightmesh::client
