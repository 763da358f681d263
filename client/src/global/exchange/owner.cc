// The work of a segment's owner: it collects the replicas' updates, prepares the outer step when
// enough have arrived, and sends that step to everyone.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// One cycle of a segment, an *exchange*, has these stages:
// 1. AddUpdate keeps each update that arrives. The segment then is a *candidate* for stage 2.
// 2. BeginReduction checks whether enough updates are there, and packs them into a Reduction.
// 3. Another thread computes the outer step from that Reduction.
// 4. FinishReduction takes the result back, and SendStep broadcasts it.
//
// Machines behind one slow uplink form a *site*. For each segment, one replica there is the
// *delegate*. It runs the same stages for its site alone, and sends the mean to the owner as one
// *sum*. A replica *gathers* a segment if it is its owner or a delegate.
//
// Terms:
// - An update is *settled* once an outer step has included or dropped it. The segment's *record*
//   lists those by their *tags*, which are a sender and a sequence number.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce. A message's
//   field `consensus` holds its id, and is 0 in ordinary training.
// - A peer *follows* a segment while it has been sent every outer step, and only then gets the next
//   one. Unsubscribe ends that for all segments at once, by advancing a counter, the *epoch*.
// - A peer is *silent* if it has not replied in time, and *left out* if its link is much slower
//   than most.
//
// State: `exchanges_` has an Exchange for each segment, with these fields:
// - `pending`: the updates that wait. It also decides when enough have arrived.
// - `state`: the outer optimizer's momentum. `reset_at` is the last rollback that it has seen.
// - `sums`: a delegate's unsettled sums, at most one of training and one of a consensus.
// - `follows`: by peer, the epoch since which it has got every step, or 0. `began_in` is the epoch
//   in which this replica took its role.
// - `is_reducing` is true from BeginReduction to FinishReduction. No step is made before the time
// `opens_at`. `candidates_` lists the segments for which BeginReduction is worth trying, and
// `waiting_` those with updates or sums, which Tick revisits. `stopped_in_` has the epoch of each
// peer's last Unsubscribe.
#include "client/src/global/exchange/owner.h"

#include <utility>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The longest pause, in seconds, before a delegate resends its sum. The pause grows so that the
// repetitions do not fill a slow uplink, and is limited because the whole site waits meanwhile.
constexpr double kSumPauseMax = 30;
// A peer with this many steps of one segment still queued cannot keep up. More would only take
// memory and delay it further, so it is left to ask for a copy of the whole segment.
constexpr uint32_t kUnsentStepsMax = 3;

// Whether the delegate has dropped that replica's update from its sum, which it marks by a count of
// 0 in the update's tag.
bool IsDroppedIn(const UpdateMessage& update, PeerId id) {
  const auto found = std::ranges::find(update.senders, static_cast<uint32_t>(id));
  return found != update.senders.end() && update.tags[found - update.senders.begin()].count == 0;
}

}  // namespace

// The replicas whose training is in the update.
std::vector<PeerId> Owner::SendersOf(const Peer& from, const UpdateMessage& update) const {
  // A sum names its senders by the low 32 bits of their ids. They are all in the delegate's site.
  if (!update.is_sum()) return {from.member.id};
  std::vector<PeerId> senders;
  for (const auto& [id, peer] : context_.membership.peers()) {
    if (peer.member.site == from.member.site &&
        std::ranges::count(update.senders, static_cast<uint32_t>(id)) > 0)
      senders.push_back(id);
  }
  return senders;
}

// Whether an update must be dropped:
// - Training that began very many outer steps ago no longer lowers the loss. The few optimizer
//   steps before a pause are harmless, though, and loaded weights never become stale.
// - A merge is valid only on the branch that it was computed for. On another one it might add a
//   branch to itself.
bool Owner::IsTooStale(const UpdateMessage& update) const {
  const GlobalModel& model = context_.model;
  if (update.is_merge) return !model.StepsSince(update.segment, update.version.id).has_value();
  const bool began_long_ago = model.IsLongPast(update.segment, update.began_at);
  if (!began_long_ago || update.sets_weights) return false;
  const uint64_t steps_per_replica = update.local_steps / update.tags.size();
  // IdleStepsMax is about four sync intervals. After that many steps without an update, a replica
  // no longer counts as training.
  return steps_per_replica > context_.IdleStepsMax();
}

// Keeps an update or a sum for the segment's next exchange. Returns false if it is already settled,
// or comes from an unknown peer.
bool Owner::AddUpdate(PeerId from, const UpdateMessage& update) {
  Peer* const source = context_.membership.Find(from);
  if (source == nullptr) return false;
  // Tags name a sender by a random id. Unsubscribe needs it to recognize this peer's updates.
  if (!update.is_sum()) source->sender = update.tags.front().sender;
  std::vector<PeerId> senders = SendersOf(*source, update);
  for (const PeerId id : senders) {
    Peer& peer = *context_.membership.Find(id);
    // The peer's next update is expected within two of its sync intervals. BeginReduction counts it
    // in the mean until then, unless its updates are being dropped.
    const bool is_dropped = IsTooStale(update) || IsDroppedIn(update, id);
    peer.step = is_dropped ? 0 : update.run_step + 2 * update.local_steps / update.tags.size();
    // A peer that had missed an exchange is awaited again.
    peer.is_absent = false;
  }
  if (update.IsSettledBy(context_.model.RecordOf(update.segment))) return false;
  Exchange& exchange = ExchangeOf(update.segment);
  exchange.pending.Add(from, {update, std::move(senders), context_.now});
  // A sender with the current version has missed no step.
  const bool is_current = update.version.id == context_.model.VersionOf(update.segment).id;
  if (is_current && !source->is_slow) exchange.follows[from] = epoch_;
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
  exchange.follows.clear();
  exchange.began_in = epoch_;
  if (context_.membership.Owns(segment) && context_.membership.Find(before) != nullptr)
    exchange.opens_at = context_.now + context_.latency;
  if (!exchange.pending.empty()) candidates_.insert(segment);
}

// Drops all state of a peer that has left.
void Owner::Forget(PeerId peer) {
  stopped_in_.erase(peer);
  for (auto& [segment, exchange] : exchanges_) {
    exchange.pending.Forget(peer);
    exchange.follows.erase(peer);
  }
}

// The peer has been sent all steps that it had missed, so it follows the segment again.
void Owner::Subscribe(PeerId peer, uint32_t segment) {
  if (context_.membership.Gathers(segment)) ExchangeOf(segment).follows[peer] = epoch_;
}

// Stops sending steps to a peer whose link is clogged, and takes back the steps and copies (whole
// segments) that are still queued for it.
void Owner::Unsubscribe(PeerId peer) {
  stopped_in_[peer] = epoch_++;
  const uint32_t sender = context_.membership.Find(peer)->sender;
  // The peer waits for a copy, and for a step with its own update. In place of those it gets a
  // small notice of the new version, so that it asks again without waiting for a timeout.
  std::vector<VersionMessage> notices;
  context_.outbox.Withdraw(peer, [&](const Message& message) {
    if (const auto* step = std::get_if<StepMessage>(&message)) {
      if (std::ranges::count(step->tags, sender, &Tag::sender) > 0)
        notices.push_back({step->segment, After(*step)});
      return true;
    }
    const auto* copy = std::get_if<CopyMessage>(&message);
    if (copy != nullptr)
      notices.push_back({.segment = copy->segment, .version = copy->version(), .is_reply = true});
    return copy != nullptr;
  });
  for (const VersionMessage& notice : notices) context_.outbox.Post(peer, notice);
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

// Builds the header of the owner's step, or of a delegate's sum, from the headers of its updates.
UpdateMessage Owner::ResultOf(uint32_t segment, const PendingUpdates::Choice& chosen) const {
  const bool is_step = context_.membership.Owns(segment);
  UpdateMessage result = {.segment = segment, .version = context_.model.VersionOf(segment)};
  for (const PendingUpdates::Held* held : chosen) {
    const UpdateMessage& update = held->update;
    result.run_step = std::max(result.run_step, update.run_step);
    result.local_steps += update.local_steps;
    result.consensus = update.consensus;
    if (is_step) continue;  // only a sum has the remaining fields
    result.sets_weights |= update.sets_weights;
    result.is_merge |= update.is_merge;
    result.consensus_members = update.consensus_members;
    result.began_at = result.version.training;
    result.senders.push_back(static_cast<uint32_t>(held->senders.front()));
  }
  // Each outer step of training gets a later training step than the one before.
  if (is_step && result.consensus == 0)
    result.run_step = std::max(result.run_step, result.version.step + 1);
  return result;
}

// If the segment's exchange is complete, returns a copy of everything that the outer optimizer
// needs. Another thread can then compute the result without the lock.
std::optional<Reduction> Owner::BeginReduction(uint32_t segment) {
  Exchange& exchange = ExchangeOf(segment);
  GlobalModel& model = context_.model;
  if (!context_.membership.Gathers(segment) || exchange.is_reducing ||
      context_.now < exchange.opens_at)
    return std::nullopt;
  const PendingUpdates::Choice chosen = Choose(segment);
  if (chosen.empty()) return std::nullopt;

  Reduction reduction;
  reduction.segment = &model.layout().segments[segment];
  reduction.result = ResultOf(segment, chosen);
  std::set<PeerId> senders;
  for (const PendingUpdates::Held* held : chosen) {
    UpdateMessage& update = reduction.updates.emplace_back(held->update);
    WEIGHTMESH_INVARIANT(!update.IsSettledBy(model.RecordOf(segment)));
    if (IsTooStale(update)) update.weight = 0;  // the step will drop it
    // If the update is a rollback, the outer optimizer must undo the steps that have overtaken it.
    if (!update.is_training() && reduction.last_steps.empty())
      reduction.last_steps = model.StepsOf(segment);
    for (const PeerId id : held->senders) {
      if (update.weight != 0 && !IsDroppedIn(update, id)) senders.insert(id);
    }
  }
  // The divisor of the mean: the contributors, and all others whose update can still be expected.
  reduction.replicas = std::ranges::count_if(context_.membership.peers(), [&](const auto& each) {
    const auto& [id, peer] = each;
    // AddUpdate sets `peer.step` to the step by which the next update is expected. trains() is
    // false for a peer that joins, is silent, or has run ahead of the others.
    const bool has_sent_lately = peer.step + context_.IdleStepsMax() >= reduction.result.run_step;
    return senders.contains(id) || (peer.trains() && has_sent_lately);
  });
  reduction.momentum_steps = context_.trainer.momentum_steps;
  // The user's own settings of the outer optimizer, if any.
  reduction.fixed_momentum = context_.trainer.fixed_momentum;
  reduction.global.assign(model.ValuesOf(segment).begin(), model.ValuesOf(segment).end());
  const Record& record = model.RecordOf(segment);
  reduction.pieces = record.pieces;
  // The outer optimizer tells pretraining from fine-tuning by how far each tensor has moved (its
  // `peak`). If the run is known to be one or the other, that overrides the measurement.
  for (Record::Piece& piece : reduction.pieces) {
    // A peak of 1 is the largest that can be measured. kAdaptive means that the regime is unknown.
    if (context_.trainer.is_from_scratch) piece.peak = 1;
    if (model.regime() != Regime::kAdaptive) piece.peak = PeakOf(model.regime());
  }
  // If a step of another owner has rolled the weights back meanwhile, the momentum kept here is
  // stale, and the outer optimizer starts without it.
  if (exchange.reset_at == record.LastReset()) reduction.state = std::move(exchange.state);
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
  const bool is_owner = context_.membership.Owns(segment);
  const bool is_delegate = context_.membership.Gathers(segment) && !is_owner;
  const bool has_role =
      result.is_sum() ? is_delegate : is_owner && context_.membership.Gathers(segment);
  if (!has_role || result.version != context_.model.VersionOf(segment)) return false;
  // Keeps the outer optimizer's momentum, and the quantization error, which it adds to the next
  // result. The exception is the sum of a consensus: a larger sum may replace it, and the error of
  // a sum that was never applied must not be added.
  if (!result.is_sum() || result.consensus == 0) exchange.state = std::move(reduction->state);
  exchange.reset_at = context_.model.RecordOf(segment).LastReset();
  if (!result.is_sum()) return true;
  Sum& sum = exchange.sums[result.consensus != 0 ? SumKind::kConsensus : SumKind::kTraining];
  sum = {result};
  SendSum(&sum);
  return false;
}

// Sends an outer step to the peers that get it from this replica, and to those whose update waits
// here. A peer that has missed a step, or whose link cannot carry them all, gets at most a notice
// of the new version. It then asks for what it lacks when it has room.
void Owner::SendStep(const StepMessage& step) {
  Membership& membership = context_.membership;
  if (!membership.Gathers(step.segment)) return;
  Exchange& exchange = ExchangeOf(step.segment);
  if (membership.Owns(step.segment))
    exchange.reset_at = context_.model.RecordOf(step.segment).LastReset();
  for (const PeerId id : membership.Others()) {
    const Peer& peer = *membership.Find(id);
    // SourceOf is the replica from which the peer normally gets steps: its delegate, or the owner.
    const bool has_update_here = exchange.pending.HasFrom(id);
    if (!has_update_here && membership.SourceOf(peer, step.segment) != membership.self()) continue;
    const bool keeps_up =
        peer.member.is_joining == 0 && !peer.is_silent && !membership.IsLeftOut(peer);
    // A peer that keeps up follows the segment from the start, without having asked.
    exchange.follows.try_emplace(id, keeps_up ? exchange.began_in : 0);
    uint64_t& follows_since = exchange.follows[id];
    // The peer follows if no Unsubscribe has come since it began to. An entry of 0 never passes.
    const bool follows = follows_since > stopped_in_[id];
    if (follows && context_.outbox.Unsent(id, step.segment) < kUnsentStepsMax) {
      context_.outbox.Post(id, step);
      continue;
    }
    // The peer misses this step, so it stops following this segment. If it is known for its slow
    // link, it stops following all others, too.
    if (follows && membership.IsLeftOut(peer)) Unsubscribe(id);
    follows_since = 0;
    // A fast peer gets one notice when it stops following. A peer that waits for the outcome of its
    // update always gets one.
    if ((follows && !peer.is_slow) || has_update_here) {
      context_.outbox.Post(id, VersionMessage{.segment = step.segment,
                                              .version = context_.model.VersionOf(step.segment)});
    }
  }
}

}  // namespace weightmesh::client::global
