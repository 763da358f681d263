// Collects the replicas' updates of the segments that this replica owns, and has them reduced when
// enough have arrived.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// One cycle of a segment, an *exchange*, has these stages:
// 1. AddUpdate keeps each update that arrives, and makes the segment a candidate for stage 2.
// 2. BeginReduction checks whether enough updates are there, and packs them for another thread.
// 3. FinishReduction takes the result back, and SendStep broadcasts it. The updates that the step
//    has included or dropped are then *settled*.
//
// Machines behind one slow uplink form a *site*. For each segment, one replica there is the
// *delegate*. It runs the same stages for its site alone, and sends the mean to the owner as one
// *sum*. A replica *gathers* a segment if it is its owner or a delegate. The updates of a
// *consensus*, an exact average that the script asks for, are reduced apart from those of training.
// Their field `consensus` identifies it, and is 0 in training.
//
// A segment's *record* holds its version, and lists the settled updates by their *tags* (sender and
// sequence number). A step applies only on top of the one before, so it goes only to *subscribers*,
// the peers that have been sent all earlier steps.
//
// `exchanges_` has, by segment, the `pending` updates, the outer optimizer's `state`, the
// subscribers, and a delegate's unsettled `sums`. `waiting_` lists the segments that Tick must look
// at, and `candidates_` those for which BeginReduction is worth trying.
#include "client/src/sync/global/exchange/owner.h"

#include <utility>

#include "client/src/sync/global/exchange/reduction_inputs.h"
#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The longest pause, in seconds, before a delegate resends its sum. The pause grows so that the
// repetitions do not fill a slow uplink, and is limited because the whole site waits meanwhile.
constexpr double kSumPauseMax = 30;

}  // namespace

// The replicas whose training is in the update.
std::vector<PeerId> Owner::SendersOf(const Peer& from, const UpdateMessage& update) const {
  // A sum names its senders by the low 32 bits of their ids. They are all in the delegate's site.
  if (!update.is_sum()) return {from.member.id};
  std::vector<PeerId> senders;
  for (const auto& [id, peer] : context_.membership.peers()) {
    if (peer.member.site == from.member.site &&
        std::ranges::contains(update.senders, static_cast<uint32_t>(id)))
      senders.push_back(id);
  }
  return senders;
}

// Keeps an update or a sum for the segment's next exchange. Returns false if it is already settled,
// or comes from an unknown peer.
bool Owner::AddUpdate(PeerId from, const UpdateMessage& update) {
  Peer* const source = context_.membership.Find(from);
  if (source == nullptr) return false;
  // Tags name a sender by a random id, and not by its PeerId. `broadcaster_` needs that id to
  // recognize this peer's updates in a step.
  if (!update.is_sum()) source->sender = update.tags.front().sender;
  std::vector<PeerId> senders = SendersOf(*source, update);
  for (const PeerId id : senders) {
    Peer& peer = *context_.membership.Find(id);
    // `peer.step` is the training step by which the peer's next update is due. Until shortly after
    // it, the peer counts in the divisor of every mean. With 0 it no longer does.
    const bool is_dropped = WillBeDropped(context_, update, id);
    const uint64_t two_sync_intervals = 2 * update.local_steps / update.tags.size();
    peer.step = is_dropped ? 0 : update.run_step + two_sync_intervals;
    // A peer that had missed an exchange is awaited again.
    peer.is_absent = false;
    if (update.samples > 0) peer.samples = update.samples;
  }
  if (update.IsSettledBy(context_.model.RecordOf(update.segment))) return false;
  Exchange& exchange = ExchangeOf(update.segment);
  exchange.pending.Add(from,
                       {.update = update, .senders = std::move(senders), .since = context_.now});
  // A sender with the current version has missed no step. On a slow link it must ask for them.
  const bool is_current = update.version.id == context_.model.VersionOf(update.segment).id;
  if (is_current && !source->is_slow) broadcaster_.Subscribe(from, &exchange.subscribers);
  waiting_.insert(update.segment);
  candidates_.insert(update.segment);
  return true;
}

// Whether that update is waiting here, so that its sender need not repeat it.
bool Owner::HasUpdate(uint32_t segment, const UpdateId& id) const {
  const auto found = exchanges_.find(segment);
  return found != exchanges_.end() && found->second.pending.Has(id);
}

// Drops the updates and sums that the segment's new version has settled.
void Owner::OnVersionChanged(uint32_t segment) {
  const auto found = exchanges_.find(segment);
  if (found == exchanges_.end()) return;
  Exchange& exchange = found->second;
  exchange.pending.Prune();
  const Record& record = context_.model.RecordOf(segment);
  std::erase_if(exchange.sums,
                [&](const auto& each) { return each.second.message.IsSettledBy(record); });
  if (!exchange.pending.empty()) candidates_.insert(segment);
  if (exchange.pending.empty() && exchange.sums.empty()) waiting_.erase(segment);
}

// The segment has another owner or delegate, so its state here starts afresh. A new owner waits for
// one latency, because the previous owner's last step may still be on its way. A second step from
// the same version would fork the segment, and the replicas would need copies.
void Owner::Reassigned(uint32_t segment, PeerId before) {
  if (!context_.membership.Gathers(segment) && !exchanges_.contains(segment)) return;
  Exchange& exchange = ExchangeOf(segment);
  exchange.state = {};
  exchange.sums.clear();
  exchange.subscribers = broadcaster_.NewSubscribers();
  const bool is_previous_owner_present = context_.membership.Find(before) != nullptr;
  if (context_.membership.Owns(segment) && is_previous_owner_present)
    exchange.first_step_at = context_.now + context_.latency;
  if (!exchange.pending.empty()) candidates_.insert(segment);
}

// Drops all state of a peer that has left.
void Owner::Forget(PeerId peer) {
  broadcaster_.Forget(peer);
  for (auto& [segment, exchange] : exchanges_) {
    exchange.pending.Forget(peer);
    exchange.subscribers.since_epoch.erase(peer);
  }
}

// The peer has been sent all steps that it had missed, so it gets the future ones, too.
void Owner::Subscribe(PeerId peer, uint32_t segment) {
  if (context_.membership.Gathers(segment))
    broadcaster_.Subscribe(peer, &ExchangeOf(segment).subscribers);
}

// Has waiting segments checked again, since their deadlines may have passed. It also resends each
// sum that is overdue, unless the previous transmission is still queued.
void Owner::Tick() {
  for (const uint32_t segment : round_robin_.Next(waiting_)) {
    Exchange& exchange = ExchangeOf(segment);
    if (!exchange.pending.empty()) candidates_.insert(segment);
    for (auto& [kind, sum] : exchange.sums) {
      const PeerId owner = context_.membership.owners()[segment];
      if (context_.now >= sum.repeat_at && context_.outbox.Unsent(owner, segment) == 0)
        SendSum(&sum);
    }
  }
}

// Sends a delegate's sum to the owner, and schedules a repetition in case it is lost.
void Owner::SendSum(Sum* sum) {
  const uint32_t segment = sum->message.segment;
  waiting_.insert(segment);
  sum->pause = std::max(std::min(1.5 * sum->pause, kSumPauseMax), context_.ReplyTimeout());
  sum->repeat_at = context_.now + sum->pause;
  // A *merge* holds the training of one side of a network partition. It is valid only for the
  // version that it was computed from, so it keeps that one.
  if (!sum->message.is_merge) sum->message.version = context_.model.VersionOf(segment);
  context_.outbox.Post(context_.membership.owners()[segment], sum->message);
}

std::optional<uint32_t> Owner::TakeCandidate() {
  if (candidates_.empty()) return std::nullopt;
  return candidates_.extract(candidates_.begin()).value();
}

// Returns the updates to combine now, or none. Those of a consensus go first, unless a sum that
// this delegate has sent already contains them all. A delegate sends no new sum of training while
// its last one is unsettled.
PendingUpdates::Choice Owner::Choose(uint32_t segment) {
  Exchange& exchange = ExchangeOf(segment);
  std::optional<uint64_t> site;  // set for a delegate, which waits only for its own site
  if (!context_.membership.Owns(segment)) site = context_.membership.own()->member.site;
  PendingUpdates::Choice chosen = exchange.pending.ChooseConsensus(site);
  const auto sent = exchange.sums.find(SumKind::kConsensus);
  const auto is_new = [&](const PendingUpdates::Held* held) {
    return sent == exchange.sums.end() ||
           !ContainsUpdate(sent->second.message.tags, held->update.tags.front());
  };
  if (std::ranges::any_of(chosen, is_new)) return chosen;
  return exchange.sums.contains(SumKind::kTraining) ? PendingUpdates::Choice()
                                                    : exchange.pending.ChooseTraining(site);
}

// If the segment's exchange is complete, returns a copy of everything that the outer optimizer
// needs. Another thread can then compute the result without the lock.
std::optional<Reduction> Owner::BeginReduction(uint32_t segment) {
  Exchange& exchange = ExchangeOf(segment);
  if (!context_.membership.Gathers(segment) || exchange.is_reducing ||
      context_.now < exchange.first_step_at)
    return std::nullopt;
  const PendingUpdates::Choice chosen = Choose(segment);
  if (chosen.empty()) return std::nullopt;

  Reduction reduction = PrepareReduction(context_, segment, chosen);
  // The Reduction borrows the outer optimizer's state until FinishReduction. `reset_at` is the last
  // rollback of the weights that this state knows of. If a step of another owner has made a later
  // one, the momentum is stale, and the outer optimizer starts without it.
  if (exchange.reset_at == context_.model.RecordOf(segment).LastReset())
    reduction.state = std::move(exchange.state);
  // After a change of branches, the segment may lack the steps that the state would take back.
  if (exchange.stepped_to != reduction.result.version.id) reduction.state.minority = {};
  exchange.state = {};
  exchange.is_reducing = true;
  return reduction;
}

// Takes back a computed Reduction. Returns true if it is an outer step that the caller must apply.
// A sum is sent to the owner instead. The result is discarded if this replica's role or the
// segment's version has changed during the computation.
bool Owner::FinishReduction(Reduction* reduction) {
  const UpdateMessage& result = reduction->result;
  const uint32_t segment = result.segment;
  Exchange& exchange = ExchangeOf(segment);
  WEIGHTMESH_INVARIANT(exchange.is_reducing);
  exchange.is_reducing = false;
  candidates_.insert(segment);
  const bool gathers = context_.membership.Gathers(segment);
  const bool owns = context_.membership.Owns(segment);
  const bool has_role = gathers && (result.is_sum() ? !owns : owns);  // delegate or owner
  if (!has_role || result.version != context_.model.VersionOf(segment)) return false;
  // Keeps the outer optimizer's momentum, and the quantization error, which it adds to the next
  // result. The exception is the sum of a consensus: a larger sum may replace it, and the error of
  // a sum that was never applied must not be added.
  const bool is_sum_of_consensus = result.is_sum() && result.consensus != 0;
  if (!is_sum_of_consensus) exchange.state = std::move(reduction->state);
  exchange.reset_at = context_.model.RecordOf(segment).LastReset();
  if (!result.is_sum()) {
    exchange.stepped_to = After(reduction->ToStep()).id;
    return true;
  }
  Sum& sum = exchange.sums[result.consensus != 0 ? SumKind::kConsensus : SumKind::kTraining];
  sum = {result};
  SendSum(&sum);
  return false;
}

// Broadcasts an outer step that the model has just got. The owner sends its own step, and a
// delegate forwards the owner's to its site.
void Owner::SendStep(const StepMessage& step) {
  if (!context_.membership.Gathers(step.segment)) return;
  Exchange& exchange = ExchangeOf(step.segment);
  // The momentum already reflects a rollback that this replica's own step has made.
  if (context_.membership.Owns(step.segment))
    exchange.reset_at = context_.model.RecordOf(step.segment).LastReset();
  broadcaster_.Broadcast(step, exchange.pending, &exchange.subscribers);
}

}  // namespace weightmesh::client::global
