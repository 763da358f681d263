// Implements Protocol (protocol.h), which keeps the replicas' copies of the global model equal.
//
// This file passes each incoming message to the component that handles it, and runs the timers. It
// also detects peers that no longer reply ("silent"), and whether this replica's own link is too
// slow to own segments. Either finding reassigns the segments' owners.
#include "client/src/global/protocol.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The protocol's clock advances at most this much per call. A longer gap means that this process
// was suspended, and counting it would make every peer look silent. It must exceed a tick.
constexpr double kGapSecondsMax = 0.5;
// The least wait for a reply before a peer counts as silent. With less, a short hiccup would move
// its segments and lose their momentum. With more, a hung owner would stall its segments longer.
constexpr double kSilenceSecondsMin = 5;
// An idle pair exchanges a hello this often, in case a datagram with new flags was lost. Every pair
// does so, and a shorter interval would cost a large run noticeable traffic.
constexpr double kHelloIntervalSeconds = 60;
// A replica becomes slow when more than the first share of its updates is late, and fast again
// below the second. The gap keeps a borderline link from switching back and forth.
constexpr double kSlowLateness = 0.6;
constexpr double kFastLateness = 0.35;
// A replica that lacks the newest version of most segments sends too few updates to measure their
// lateness. It counts as slow after this time, which is long enough to catch up after a pause.
constexpr double kBehindSecondsMax = 60;
// The limit of slow_seconds_, so that a repaired link gets segments again within ten minutes.
constexpr double kSlowSecondsMax = 600;
// How many messages are held back for each pinned segment, which bounds their memory. Further ones
// are dropped, and repaired like lost ones.
constexpr size_t kHeldMessagesMax = 32;

}  // namespace

void Protocol::SetTime(double now) {
  context_.now += std::clamp(now - std::exchange(clock_, now), 0.0, kGapSecondsMax);
  if (context_.now >= ticked_at_ + context_.TimerSlowdown() * kTickSeconds / 2) Tick();
}

void Protocol::Tick() {
  ticked_at_ = context_.now;
  CheckPeers();
  CheckOwnSpeed();
  FollowJoin();
  for (const uint32_t segment : updates_.TakeOverdue()) repair_.Probe(segment);
  owner_.Tick();
  consensus_.Tick();
  repair_.Tick();
  repair_.Advance();
}

// Marks peers as silent whose reply is overdue, and sends hellos to those that are suspected or
// idle.
void Protocol::CheckPeers() {
  const double pause = 1 + context_.OverloadAllowance() / 3;
  bool has_news = false;
  for (auto& [id, peer] : context_.membership.peers()) {
    if (id == context_.membership.self()) continue;
    const double timeout = context_.ReplyTimeout(context_.membership.IsLeftOut(peer));
    if (context_.IsOverdue(peer.requested_at, std::max(timeout, kSilenceSecondsMin)) &&
        !std::exchange(peer.is_silent, true)) {
      has_news = true;
      owner_.StopServing(id);
    }
    const bool is_suspected = context_.now > peer.requested_at + pause;
    if (context_.now < peer.contacted_at + (is_suspected ? pause : kHelloIntervalSeconds) ||
        !context_.outbox.IsEmpty(id))
      continue;
    context_.outbox.Post(id, HelloMessage{.needs_reply = is_suspected});
  }
  if (has_news) Reassign();
}

void Protocol::CheckOwnSpeed() {
  Peer* const own = context_.membership.Find(context_.membership.self());
  if (own == nullptr) return;
  if (own->is_slow || own->member.is_joining != 0 || !repair_.IsBehindInMost())
    kept_up_at_ = context_.now;
  if (context_.now > kept_up_at_ + kBehindSecondsMax) updates_.CountAllAsLate();
  is_late_ = updates_.lateness() > (own->is_slow ? kFastLateness : kSlowLateness) ||
             context_.now < slow_until_;
  if (is_late_ != own->is_slow) SetOwnSpeed(own, is_late_);
}

void Protocol::FollowJoin() {
  join_progress_.Advance();
  ChoosePrecision();
  Peer* const own = context_.membership.Find(context_.membership.self());
  const bool is_quantized = join_progress_.stage() != JoinProgress::Stage::kDone;
  if (own == nullptr || std::exchange(own->is_quantized, is_quantized) == is_quantized) return;
  SendHelloToAll();
  Reassign();
}

// Decides whether quantized copies will do. A brief joiner postpones the exact ones until it has
// entered the run, because it needs its link for the optimizer's state first.
void Protocol::ChoosePrecision() {
  using Precision = Repair::Precision;
  const Peer* const own = context_.membership.own();
  const bool is_brief = join_progress_.stage() == JoinProgress::Stage::kBrief;
  const bool enters = join_progress_.stage() == JoinProgress::Stage::kQuantized ||
                      (is_brief && (own == nullptr || own->member.is_joining != 0));
  const bool is_slow = context_.is_left_out() && context_.membership.owned_parameters() == 0;
  if (consensus_.state() != ConsensusExchange::State::kNone)
    return repair_.SetPrecision(Precision::kExact);
  if (enters || (is_slow && is_late_)) return repair_.SetPrecision(Precision::kQuantized);
  repair_.SetPrecision(is_brief || is_slow ? Precision::kRefining : Precision::kExact);
}

void Protocol::SendHelloToAll() {
  for (const PeerId id : context_.membership.Others()) context_.outbox.Post(id, HelloMessage{});
}

// A replica that is fast again must first have exact and current values, since owners serve them.
void Protocol::SetOwnSpeed(Peer* own, bool is_late) {
  if (!is_late && consensus_.state() != ConsensusExchange::State::kNone)
    return;  // new owners would fail it
  if (!is_late && (!context_.model.quantized().empty() || repair_.IsBehindInAny())) return;
  own->is_slow = is_late;
  if (is_late) {
    slow_until_ = context_.now + (slow_seconds_ = std::min(2 * slow_seconds_, kSlowSecondsMax));
    repair_.WithdrawRequests();
  }
  SendHelloToAll();
  Reassign();
}

void Protocol::SetMembership(std::span<const mail::Member> members) {
  for (const PeerId gone : context_.membership.Set(members, context_.trainer.step)) {
    context_.outbox.Forget(gone);
    owner_.Forget(gone);
    consensus_.Forget(gone);
    std::erase_if(held_messages_, [gone](const auto& held) { return held.first == gone; });
  }
  // A new member does not know that this replica is still quantized, and would assign it segments.
  if (join_progress_.stage() != JoinProgress::Stage::kDone) SendHelloToAll();
  Reassign();
  Tick();
}

// Recomputes the owners, and resends each open update whose destination has changed.
void Protocol::Reassign() {
  Membership& membership = context_.membership;
  const std::vector<PeerId> before = membership.owners();
  const std::vector<PeerId> targets = membership.targets();
  if (!membership.Reassign()) return;
  const auto has_moved = [&](uint32_t k) {
    return before[k] != membership.owners()[k] || targets[k] != membership.targets()[k];
  };
  for (const PeerId id : membership.Others()) {
    context_.outbox.Withdraw(id, [&](const Message& message) {
      const auto* update = std::get_if<UpdateMessage>(&message);
      return update != nullptr && targets[update->segment] == id && has_moved(update->segment);
    });
  }
  for (uint32_t segment = 0; segment < before.size(); ++segment) {
    if (!has_moved(segment)) continue;
    owner_.Reassigned(segment, before[segment]);
    updates_.Send(segment);
  }
  repair_.Review();
}

void Protocol::Receive(PeerId from, const Datagram& datagram, const std::function<void()>& pause) {
  Peer* const peer = context_.membership.Find(from);
  if (peer == nullptr || from == context_.membership.self()) return;
  peer->requested_at = INFINITY;
  const bool was_silent = std::exchange(peer->is_silent, false);
  if (datagram.is_slow && !peer->is_slow) owner_.StopServing(from);
  const bool has_news =
      peer->is_slow != datagram.is_slow || peer->is_quantized != datagram.is_quantized;
  peer->is_slow = datagram.is_slow;
  peer->is_quantized = datagram.is_quantized;
  if (has_news || was_silent) Reassign();
  for (const Message& message : datagram.messages) {
    Dispatch(from, message);
    if (join_progress_.stage() != JoinProgress::Stage::kDone) FollowJoin();
    if (pause != nullptr) pause();
  }
  repair_.Advance();
}

void Protocol::Pin(uint32_t segment) {
  is_pinned_[segment] = true;
  pinned_.push_back(segment);
}

bool Protocol::Unpin() {
  for (const uint32_t segment : std::exchange(pinned_, {})) is_pinned_[segment] = false;
  if (held_reductions_.empty() && held_messages_.empty()) return false;
  for (const auto& [from, message] : std::exchange(held_messages_, {})) Dispatch(from, message);
  for (Reduction& reduction : std::exchange(held_reductions_, {})) Finish(&reduction);
  repair_.Advance();
  return true;
}

void Protocol::Dispatch(PeerId from, const Message& message) {
  // A pinned segment must not change, so its steps and copies wait. So does a VersionMessage,
  // because it must not overtake the steps of the reply that it ends.
  const bool must_wait = std::holds_alternative<StepMessage>(message) ||
                         std::holds_alternative<CopyMessage>(message) ||
                         std::holds_alternative<VersionMessage>(message);
  if (must_wait && is_pinned_[SegmentOf(message)]) {
    if (held_messages_.size() < kHeldMessagesMax * pinned_.size())
      held_messages_.emplace_back(from, message);
    return;
  }
  std::visit([&](const auto& typed) { Handle(from, typed); }, message);
}

void Protocol::NoteBulkMessage() {
  ++context_.counts.awaited_messages;
  context_.bulk_received_at = context_.now;
}

void Protocol::Handle(PeerId from, const HelloMessage& hello) {
  if (hello.consensus_step != 0) context_.consensus_step = hello.consensus_step;
  if (hello.pauses_updates) {
    context_.membership.Find(from)->is_absent = true;
    owner_.Tick();
  }
  if (hello.needs_reply) context_.outbox.Post(from, HelloMessage{});
}

void Protocol::Handle(PeerId from, const UpdateMessage& update) {
  if (update.consensus != 0) NoteBulkMessage();
  repair_.CompareVersion(from, update.segment, update.version);
  // If the update is already settled, its sender has missed that step and should ask for it.
  if (!owner_.Hold(from, update)) repair_.SendVersion(from, update.segment);
}

void Protocol::Handle(PeerId from, const StepMessage& step) {
  if (step.consensus != 0) NoteBulkMessage();
  if (step.parent.id == context_.model.VersionOf(step.segment).id) return AddStep(step);
  repair_.CompareVersion(from, step.segment, After(step));
}

void Protocol::Handle(PeerId from, const RepairRequest& request) {
  repair_.OnRequest(from, request);
}

void Protocol::Handle(PeerId from, const VersionMessage& announced) {
  repair_.OnVersion(from, announced);
}

void Protocol::Handle(PeerId from, const CopyMessage& copy) {
  NoteBulkMessage();
  join_progress_.Note(copy);
  if (repair_.OnCopy(from, copy)) OnVersionChanged(copy.segment);
}

void Protocol::Handle(PeerId from, const VoteMessage& vote) { consensus_.OnVote(from, vote); }

void Protocol::AddStep(const StepMessage& step) {
  WEIGHTMESH_INVARIANT(!is_pinned_[step.segment]);
  context_.model.AddStep(step, context_.membership.Gathers(step.segment));
  owner_.SendStep(step);
  updates_.FollowStep(step);
  OnVersionChanged(step.segment);
}

void Protocol::OnVersionChanged(uint32_t segment) {
  owner_.OnVersionChanged(segment);
  repair_.OnVersionChanged(segment);
  consensus_.OnVersionChanged(segment);
}

std::optional<std::pair<PeerId, Datagram>> Protocol::TakeDatagram(uint32_t ticket,
                                                                  const Outbox::Limits& limits) {
  auto taken = context_.outbox.Take(ticket, limits);
  if (!taken.has_value()) return taken;
  taken->second.is_slow =
      context_.membership.own() != nullptr && context_.membership.own()->is_slow;
  taken->second.is_quantized = join_progress_.stage() != JoinProgress::Stage::kDone;
  Peer& to = *context_.membership.Find(taken->first);
  to.contacted_at = context_.now;
  slow_window_.Taken(ticket, to, taken->second);
  return taken;
}

void Protocol::Sent(uint32_t ticket) {
  context_.outbox.Sent(ticket);
  slow_window_.Sent(ticket, repair_.HasRoom());
}

bool Protocol::HasSentAll() const {
  return std::ranges::all_of(context_.membership.peers(), [this](const auto& each) {
    const Peer& peer = each.second;
    return context_.outbox.IsEmpty(each.first) || peer.is_silent || peer.member.is_joining != 0;
  });
}

std::optional<Reduction> Protocol::TakeReduction() {
  while (const std::optional<uint32_t> segment = owner_.TakeCandidate()) {
    if (repair_.IsBehind(*segment) || context_.model.is_quantized(*segment)) continue;
    if (std::optional<Reduction> reduction = owner_.Close(*segment)) return reduction;
  }
  return std::nullopt;
}

void Protocol::Finish(Reduction* reduction) {
  if (is_pinned_[reduction->result.segment])
    return held_reductions_.push_back(std::move(*reduction));
  if (owner_.Finish(reduction)) AddStep(reduction->ToStep());
}

void Protocol::PauseUpdates() {
  const HelloMessage hello = {.pauses_updates = true};
  for (const PeerId id : context_.membership.Others()) {
    context_.outbox.PostFirst(id, {.consensus_step = context_.trainer.step});
    context_.outbox.Post(id, hello);  // after its last update
  }
  if (context_.membership.own() != nullptr) Handle(context_.membership.self(), hello);
}

bool Protocol::HasCompany() const {
  if (!context_.model.quantized().empty()) return false;
  const auto trains = [](const auto& each) { return each.second.trains(); };
  return context_.may_update() && std::ranges::count_if(context_.membership.peers(), trains) > 1;
}

void Protocol::BeginConsensus(uint64_t key, uint32_t members) {
  consensus_.Begin(key, members);
  updates_.EnterConsensus();
  Tick();
}

void Protocol::EndConsensus() {
  consensus_.End();
  updates_.LeaveConsensus();
}

}  // namespace weightmesh::client::global
