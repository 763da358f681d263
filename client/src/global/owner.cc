// The owner's side of a global model's exchange (owner.h): it collects the replicas' updates of a
// segment, prepares the outer step when enough have arrived, and sends that step to everyone. A
// site's delegate does the same for its site, but sends the mean to the owner.
#include "client/src/global/owner.h"

#include <utility>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The longest pause, in seconds, before a delegate resends its sum. The pause grows so that the
// repetitions do not fill a slow uplink, and is limited because the whole site waits meanwhile.
constexpr double kSumPauseMax = 30;
// A peer with this many steps of one segment still queued cannot keep up. More would only take
// memory and delay it further, so it is left to ask for a copy.
constexpr uint32_t kUnsentStepsMax = 3;

// Whether the delegate has dropped that replica's update from its sum.
bool IsDroppedIn(const UpdateMessage& update, PeerId id) {
  const auto found = std::ranges::find(update.senders, static_cast<uint32_t>(id));
  return found != update.senders.end() && update.tags[found - update.senders.begin()].count == 0;
}

}  // namespace

// The replicas whose training is in the update.
std::vector<PeerId> Owner::SendersOf(const Peer& from, const UpdateMessage& update) const {
  if (!update.is_sum()) return {from.member.id};
  std::vector<PeerId> senders;
  for (const auto& [id, peer] : context_.membership.peers()) {
    if (peer.member.site == from.member.site &&
        std::ranges::count(update.senders, static_cast<uint32_t>(id)) > 0)
      senders.push_back(id);
  }
  return senders;
}

// Whether an update must be dropped. Training that began very many steps ago no longer lowers the
// loss, even if only its replica has such data. The few steps before a pause are harmless, though.
// A merge is valid only on the branch that it was computed for, or it might add a branch to itself.
bool Owner::IsTooStale(const UpdateMessage& update) const {
  const GlobalModel& model = context_.model;
  if (update.is_merge) return !model.StepsSince(update.segment, update.version.id).has_value();
  return model.IsLongPast(update.segment, update.began_at) && !update.sets_weights &&
         update.local_steps / update.tags.size() > context_.IdleStepsMax();
}

bool Owner::Hold(PeerId from, const UpdateMessage& update) {
  if (context_.membership.Find(from) == nullptr) return false;
  if (!update.is_sum()) context_.membership.Find(from)->sender = update.tags.front().sender;
  std::vector<PeerId> senders = SendersOf(*context_.membership.Find(from), update);
  for (const PeerId id : senders) {
    Peer& peer = *context_.membership.Find(id);
    peer.step = IsTooStale(update) || IsDroppedIn(update, id)
                    ? 0
                    : update.run_step + 2 * update.local_steps / update.tags.size();
    peer.is_absent = false;
  }
  if (update.IsSettledBy(context_.model.RecordOf(update.segment))) return false;
  Exchange& exchange = ExchangeOf(update.segment);
  exchange.pending.Add(from, {update, std::move(senders), context_.now});
  if (update.version.id == context_.model.VersionOf(update.segment).id &&
      !context_.membership.Find(from)->is_slow)
    exchange.follows[from] = epoch_;
  waiting_.insert(update.segment);
  candidates_.insert(update.segment);
  return true;
}

bool Owner::Holds(uint32_t segment, const UpdateId& id) const {
  const auto found = exchanges_.find(segment);
  return found != exchanges_.end() && found->second.pending.Has(id);
}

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

// A new owner waits for one latency, because the previous owner's last step may still be on its
// way. A second step from the same version would fork the segment, and the replicas would need
// copies.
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

void Owner::Forget(PeerId peer) {
  stopped_in_.erase(peer);
  for (auto& [segment, exchange] : exchanges_) {
    exchange.pending.Forget(peer);
    exchange.follows.erase(peer);
  }
}

void Owner::Served(PeerId peer, uint32_t segment) {
  if (context_.membership.Gathers(segment)) ExchangeOf(segment).follows[peer] = epoch_;
}

void Owner::StopServing(PeerId peer) {
  stopped_in_[peer] = epoch_++;
  const uint32_t sender = context_.membership.Find(peer)->sender;
  // A withdrawn message that the replica waits for becomes a notice, so that it asks at once.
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

void Owner::Tick() {
  for (const uint32_t segment : round_robin_.Next(waiting_)) {
    Exchange& exchange = ExchangeOf(segment);
    if (!exchange.pending.empty()) candidates_.insert(segment);
    for (auto& [is_for_consensus, sum] : exchange.sums) {
      const PeerId owner = context_.membership.owners()[segment];
      if (context_.now >= sum.repeat_at && context_.outbox.Unsent(owner, segment) == 0)
        SendSum(&sum);
    }
  }
}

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

// The updates to reduce now. Those of a consensus go first. A delegate sends no new sum of training
// while its last one is unsettled.
PendingUpdates::Choice Owner::Choose(uint32_t segment) {
  Exchange& exchange = ExchangeOf(segment);
  std::optional<uint64_t> site;
  if (!context_.membership.Owns(segment)) site = context_.membership.own()->member.site;
  PendingUpdates::Choice chosen = exchange.pending.ChooseConsensus(site);
  const auto sent = exchange.sums.find(true);
  const auto is_new = [&](const PendingUpdates::Held* held) {
    return sent == exchange.sums.end() ||
           !ContainsUpdate(sent->second.message.tags, held->update.tags.front());
  };
  if (std::ranges::any_of(chosen, is_new)) return chosen;
  return exchange.sums.contains(false) ? PendingUpdates::Choice()
                                       : exchange.pending.ChooseTraining(site);
}

UpdateMessage Owner::ResultOf(uint32_t segment, const PendingUpdates::Choice& chosen) const {
  const bool is_step = context_.membership.Owns(segment);
  UpdateMessage result = {.segment = segment, .version = context_.model.VersionOf(segment)};
  for (const PendingUpdates::Held* held : chosen) {
    const UpdateMessage& update = held->update;
    result.run_step = std::max(result.run_step, update.run_step);
    result.local_steps += update.local_steps;
    result.consensus = update.consensus;
    if (is_step) continue;
    result.sets_weights |= update.sets_weights;
    result.is_merge |= update.is_merge;
    result.consensus_members = update.consensus_members;
    result.began_at = result.version.training;
    result.senders.push_back(static_cast<uint32_t>(held->senders.front()));
  }
  if (is_step && result.consensus == 0)
    result.run_step = std::max(result.run_step, result.version.step + 1);
  return result;
}

std::optional<Reduction> Owner::Close(uint32_t segment) {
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
    if (IsTooStale(update)) update.weight = 0;
    if (!update.is_training() && reduction.last_steps.empty())
      reduction.last_steps = model.StepsOf(segment);
    for (const PeerId id : held->senders) {
      if (update.weight != 0 && !IsDroppedIn(update, id)) senders.insert(id);
    }
  }
  // The divisor of the mean: the contributors, and all others whose update can still be expected.
  reduction.replicas = std::ranges::count_if(context_.membership.peers(), [&](const auto& each) {
    const Peer& peer = each.second;
    return senders.contains(each.first) ||
           (peer.trains() && peer.step + context_.IdleStepsMax() >= reduction.result.run_step);
  });
  reduction.momentum_steps = context_.trainer.momentum_steps;
  reduction.given = context_.trainer.given;
  reduction.global.assign(model.ValuesOf(segment).begin(), model.ValuesOf(segment).end());
  const Record& record = model.RecordOf(segment);
  reduction.pieces = record.pieces;
  for (Record::Piece& piece : reduction.pieces) {
    if (context_.trainer.is_from_scratch) piece.peak = 1;
    if (model.regime() != Regime::kAdaptive) piece.peak = PeakOf(model.regime());
  }
  // If another owner has reset the weights meanwhile, the momentum kept here is stale.
  if (exchange.reset_at == record.LastReset()) reduction.state = std::move(exchange.state);
  exchange.state = {};
  exchange.is_reducing = true;
  return reduction;
}

bool Owner::Finish(Reduction* reduction) {
  const UpdateMessage& result = reduction->result;
  const uint32_t segment = result.segment;
  Exchange& exchange = ExchangeOf(segment);
  WEIGHTMESH_INVARIANT(exchange.is_reducing);
  exchange.is_reducing = false;
  candidates_.insert(segment);
  const bool has_role =
      context_.membership.Gathers(segment) && context_.membership.Owns(segment) != result.is_sum();
  if (!has_role || result.version != context_.model.VersionOf(segment)) return false;
  // The sum of a consensus may be replaced by a larger one. Its quantization error is then never
  // applied, so it must not be fed back.
  if (!result.is_sum() || result.consensus == 0) exchange.state = std::move(reduction->state);
  exchange.reset_at = context_.model.RecordOf(segment).LastReset();
  if (result.is_sum()) SendSum(&(exchange.sums[result.consensus != 0] = {result}));
  return !result.is_sum();
}

// A peer whose link cannot carry all steps gets only the new version's number, and asks when it
// can.
void Owner::SendStep(const StepMessage& step) {
  Membership& membership = context_.membership;
  if (!membership.Gathers(step.segment)) return;
  Exchange& exchange = ExchangeOf(step.segment);
  if (membership.Owns(step.segment))
    exchange.reset_at = context_.model.RecordOf(step.segment).LastReset();
  for (const PeerId id : membership.Others()) {
    const Peer& peer = *membership.Find(id);
    const bool has_sent = exchange.pending.HasFrom(id);
    if (!has_sent && membership.SourceOf(peer, step.segment) != membership.self()) continue;
    const bool keeps_up =
        peer.member.is_joining == 0 && !peer.is_silent && !membership.IsLeftOut(peer);
    uint64_t& epoch =
        exchange.follows.try_emplace(id, keeps_up ? exchange.began_in : 0).first->second;
    const bool follows = epoch > stopped_in_[id];
    if (follows && context_.outbox.Unsent(id, step.segment) < kUnsentStepsMax) {
      context_.outbox.Post(id, step);
      continue;
    }
    if (follows && membership.IsLeftOut(peer)) StopServing(id);
    epoch = 0;
    if ((follows && !peer.is_slow) || has_sent) {
      context_.outbox.Post(id, VersionMessage{.segment = step.segment,
                                              .version = context_.model.VersionOf(step.segment)});
    }
  }
}

}  // namespace weightmesh::client::global
