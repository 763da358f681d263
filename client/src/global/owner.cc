// The steps of an owner, the sums of a delegate, and who gets them.
#include "client/src/global/owner.h"

#include <utility>

namespace weightmesh::client::global {
namespace {

constexpr double kSumPauseMax = 30;
constexpr uint32_t kUnsentStepsMax = 3;  // of one segment, for one replica

// Whether the delegate has dropped that replica's update from its sum.
bool IsDroppedIn(const Message& update, PeerId id) {
  const auto found = std::ranges::find(update.senders, static_cast<uint32_t>(id));
  return found != update.senders.end() && update.tags[found - update.senders.begin()].count == 0;
}

}  // namespace

std::vector<PeerId> Owner::SendersOf(const Peer& from, const Message& update) const {
  if (!update.is_sum()) return {from.member.id};
  std::vector<PeerId> senders;
  for (const auto& [id, peer] : context_.membership.peers()) {
    if (peer.member.site == from.member.site &&
        std::ranges::count(update.senders, static_cast<uint32_t>(id)) > 0)
      senders.push_back(id);
  }
  return senders;
}

// Training that is so far behind the model does not lower the loss, also if only its replica has
// such data. The few steps before a pause do no harm. On another branch a merge might add that
// branch to itself.
bool Owner::IsTooStale(const Message& update) const {
  const GlobalModel& model = context_.model;
  if (update.Is(Message::kIsMerge))
    return !model.StepsSince(update.segment, update.version.id).has_value();
  return model.IsLongPast(update.segment, update.since) && !update.Is(Message::kIsSet) &&
         update.steps / update.tags.size() > context_.IdleStepsMax();
}

bool Owner::Hold(PeerId from, const Message& update) {
  if (context_.membership.Find(from) == nullptr) return false;
  if (!update.is_sum()) context_.membership.Find(from)->sender = update.tags.front().sender;
  std::vector<PeerId> senders = SendersOf(*context_.membership.Find(from), update);
  for (const PeerId id : senders) {
    Peer& peer = *context_.membership.Find(id);
    peer.step = IsTooStale(update) || IsDroppedIn(update, id)
                    ? 0
                    : update.step + 2 * update.steps / update.tags.size();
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

bool Owner::Holds(const Message& like) const {
  const auto found = exchanges_.find(like.segment);
  return found != exchanges_.end() && found->second.pending.Has(like);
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

// The earlier owner's last step may be on its way. Another one beside it would cost copies.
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
  std::vector<Message> answers;  // in the place of what it awaits, so that it asks at once
  context_.outbox.Withdraw(peer, [&](const Message& message) {
    const bool is_step = message.kind == Message::Kind::kStep;
    if (is_step && std::ranges::count(message.tags, sender, &Tag::sender) > 0)
      answers.push_back({Message::Kind::kVersion, 0, message.segment, After(message)});
    if (message.kind != Message::Kind::kCopy) return is_step;
    answers.push_back(
        {Message::Kind::kVersion, Message::kIsAnswer, message.segment, message.version});
    return true;
  });
  for (Message& answer : answers) context_.outbox.Post(peer, std::move(answer));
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
  if (!sum->message.Is(Message::kIsMerge)) sum->message.version = context_.model.VersionOf(segment);
  context_.outbox.Post(context_.membership.owners()[segment], sum->message);
}

std::optional<uint32_t> Owner::TakeCandidate() {
  if (candidates_.empty()) return std::nullopt;
  return candidates_.extract(candidates_.begin()).value();
}

PendingUpdates::Choice Owner::Choose(uint32_t segment) {
  Exchange& exchange = ExchangeOf(segment);
  std::optional<uint64_t> site;
  if (!context_.membership.Owns(segment)) site = context_.membership.own()->member.site;
  PendingUpdates::Choice chosen = exchange.pending.ChooseConsensus(site);
  const auto sent = exchange.sums.find(true);
  const auto is_new = [&](const PendingUpdates::Held* held) {
    return sent == exchange.sums.end() || !sent->second.message.Has(held->update.tags.front());
  };
  if (std::ranges::any_of(chosen, is_new)) return chosen;
  return exchange.sums.contains(false) ? PendingUpdates::Choice()
                                       : exchange.pending.ChooseTraining(site);
}

Message Owner::ResultOf(uint32_t segment, const PendingUpdates::Choice& chosen) const {
  const bool is_step = context_.membership.Owns(segment);
  Message result = {.kind = is_step ? Message::Kind::kStep : Message::Kind::kUpdate,
                    .segment = segment,
                    .version = context_.model.VersionOf(segment)};
  for (const PendingUpdates::Held* held : chosen) {
    const Message& update = held->update;
    result.step = std::max(result.step, update.step);
    result.steps += update.steps;
    result.consensus = update.consensus;
    if (is_step) continue;
    result.flags |= update.flags;
    result.detail = update.detail;
    result.since = result.version.training;
    result.senders.push_back(static_cast<uint32_t>(held->senders.front()));
  }
  if (is_step && result.consensus == 0)
    result.step = std::max(result.step, result.version.step + 1);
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
  reduction.step = ResultOf(segment, chosen);
  std::set<PeerId> senders;
  for (const PendingUpdates::Held* held : chosen) {
    Message& update = reduction.updates.emplace_back(held->update);
    if (IsTooStale(update)) update.weight = 0;
    if (update.flags != 0 && reduction.last_steps.empty())
      reduction.last_steps = model.StepsOf(segment);
    for (const PeerId id : held->senders) {
      if (update.weight != 0 && !IsDroppedIn(update, id)) senders.insert(id);
    }
  }
  reduction.replicas = std::ranges::count_if(context_.membership.peers(), [&](const auto& each) {
    const Peer& peer = each.second;
    return senders.contains(each.first) ||
           (peer.trains() && peer.step + context_.IdleStepsMax() >= reduction.step.step);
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
  // A reset that another replica has decided makes this one's state stale, too.
  if (exchange.reset_at == record.LastReset()) reduction.state = std::move(exchange.state);
  exchange.state = {};
  exchange.is_reducing = true;
  return reduction;
}

bool Owner::Finish(Reduction* reduction) {
  const Message& result = reduction->step;
  const uint32_t segment = result.segment;
  Exchange& exchange = ExchangeOf(segment);
  exchange.is_reducing = false;
  candidates_.insert(segment);
  const bool has_role =
      context_.membership.Gathers(segment) && context_.membership.Owns(segment) != result.is_sum();
  if (!has_role || result.version != context_.model.VersionOf(segment)) return false;
  // A larger sum may replace that of a consensus, and must not make up for its rounding.
  if (!result.is_sum() || result.consensus == 0) exchange.state = std::move(reduction->state);
  exchange.reset_at = context_.model.RecordOf(segment).LastReset();
  if (result.is_sum()) SendSum(&(exchange.sums[result.consensus != 0] = {result}));
  return !result.is_sum();
}

// A link that cannot carry all steps gets none until its replica asks.
void Owner::SendStep(const Message& step) {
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
      context_.outbox.Post(id, {.kind = Message::Kind::kVersion,
                                .segment = step.segment,
                                .version = context_.model.VersionOf(step.segment)});
    }
  }
}

}  // namespace weightmesh::client::global
