// Passes each message to its part, and judges which replicas are silent or slow.
#include "client/src/global/protocol.h"

namespace weightmesh::client::global {
namespace {

// A longer gap between two calls means that this process stood still, and is nobody's silence.
constexpr double kGapSecondsMax = 0.5;
constexpr double kSilenceSecondsMin = 5;
// A lost parcel may have held the last word on a replica's flags.
constexpr double kGreetingSeconds = 60;
// A replica is slow from the first share of late updates on, until they are below the second.
constexpr double kSlowLateness = 0.6;
constexpr double kFastLateness = 0.35;
// A replica that lacks most versions sends few updates. It is slow if that lasts so long.
constexpr double kBehindSecondsMax = 60;
constexpr double kSlowSecondsMax = 600;
// For each pinned segment. Further ones count as lost.
constexpr size_t kHeldMessagesMax = 32;

}  // namespace

void Protocol::SetTime(double now) {
  context_.now += std::clamp(now - std::exchange(clock_, now), 0.0, kGapSecondsMax);
  if (context_.now >= ticked_at_ + context_.TimerStretch() * kTickSeconds / 2) Tick();
}

void Protocol::Tick() {
  ticked_at_ = context_.now;
  WatchPeers();
  JudgeOwnSpeed();
  FollowJoin();
  for (const uint32_t segment : updates_.TakeOverdue()) repair_.Probe(segment);
  owner_.Tick();
  meeting_.Tick();
  repair_.Tick();
  repair_.Advance();
}

void Protocol::WatchPeers() {
  const double pause = 1 + context_.Slack() / 3;
  bool has_news = false;
  for (auto& [id, peer] : context_.roster.peers()) {
    if (id == context_.roster.self()) continue;
    const double patience = context_.Patience(context_.roster.IsLeftOut(peer));
    if (context_.IsOverdue(peer.asked_at, std::max(patience, kSilenceSecondsMin)) &&
        !std::exchange(peer.is_silent, true)) {
      has_news = true;
      owner_.StopServing(id);
    }
    const bool is_doubted = context_.now > peer.asked_at + pause;
    if (context_.now < peer.greeted_at + (is_doubted ? pause : kGreetingSeconds) ||
        !context_.outbox.IsEmpty(id))
      continue;
    context_.outbox.Post(id, {.flags = static_cast<uint8_t>(is_doubted ? 0 : Message::kIsAnswer)});
  }
  if (has_news) Reassign();
}

void Protocol::JudgeOwnSpeed() {
  Peer* const own = context_.roster.Find(context_.roster.self());
  if (own == nullptr) return;
  if (own->is_slow || own->member.is_joining != 0 || !repair_.IsBehindInMost())
    kept_up_at_ = context_.now;
  if (context_.now > kept_up_at_ + kBehindSecondsMax) updates_.CountAllAsLate();
  is_late_ = updates_.lateness() > (own->is_slow ? kFastLateness : kSlowLateness) ||
             context_.now < slow_until_;
  if (is_late_ != own->is_slow) SetOwnSpeed(own, is_late_);
}

void Protocol::FollowJoin() {
  joining_.Advance();
  ChooseAim();
  Peer* const own = context_.roster.Find(context_.roster.self());
  const bool is_rounded = joining_.stage() != Joining::Stage::kDone;
  if (own == nullptr || std::exchange(own->is_rounded, is_rounded) == is_rounded) return;
  GreetAll();
  Reassign();
}

// Until a brief joiner is in the run, the state of its optimizer has the link.
void Protocol::ChooseAim() {
  using Aim = Repair::Aim;
  const Peer* const own = context_.roster.own();
  const bool is_brief = joining_.stage() == Joining::Stage::kBrief;
  const bool enters = joining_.stage() == Joining::Stage::kRounded ||
                      (is_brief && (own == nullptr || own->member.is_joining != 0));
  const bool is_slow = context_.is_left_out() && context_.roster.owned_parameters() == 0;
  if (meeting_.state() != Meeting::State::kNone) return repair_.SetAim(Aim::kExact);
  if (enters || (is_slow && is_late_)) return repair_.SetAim(Aim::kRounded);
  repair_.SetAim(is_brief || is_slow ? Aim::kRefined : Aim::kExact);
}

void Protocol::GreetAll() {
  for (const PeerId id : context_.roster.Others())
    context_.outbox.Post(id, {.flags = Message::kIsAnswer});
}

// A replica that is fast again fetches exact and current values before it owns any.
void Protocol::SetOwnSpeed(Peer* own, bool is_late) {
  if (!is_late && meeting_.state() != Meeting::State::kNone) return;  // new owners would fail it
  if (!is_late && (!context_.model.rounded().empty() || repair_.IsBehindInAny())) return;
  own->is_slow = is_late;
  if (is_late) {
    slow_until_ = context_.now + (slow_seconds_ = std::min(2 * slow_seconds_, kSlowSecondsMax));
    repair_.TakeBackQuestions();
  }
  GreetAll();
  Reassign();
}

void Protocol::SetRoster(std::span<const mail::Member> members) {
  for (const PeerId gone : context_.roster.Set(members, context_.tempo.step)) {
    context_.outbox.Forget(gone);
    owner_.Forget(gone);
    meeting_.Forget(gone);
    std::erase_if(held_messages_, [gone](const auto& held) { return held.first == gone; });
  }
  // A new replica would give this one segments.
  if (joining_.stage() != Joining::Stage::kDone) GreetAll();
  Reassign();
  Tick();
}

void Protocol::Reassign() {
  Roster& roster = context_.roster;
  const std::vector<PeerId> before = roster.owners();
  const std::vector<PeerId> targets = roster.targets();
  if (!roster.Reassign()) return;
  const auto has_moved = [&](uint32_t k) {
    return before[k] != roster.owners()[k] || targets[k] != roster.targets()[k];
  };
  for (const PeerId id : roster.Others()) {
    context_.outbox.Withdraw(id, [&](const Message& message) {
      return message.kind == Message::Kind::kUpdate && targets[message.segment] == id &&
             has_moved(message.segment);
    });
  }
  for (uint32_t segment = 0; segment < before.size(); ++segment) {
    if (!has_moved(segment)) continue;
    owner_.Reassigned(segment, before[segment]);
    updates_.Send(segment);
  }
  repair_.Review();
}

void Protocol::Receive(PeerId from, const Parcel& parcel, const std::function<void()>& pause) {
  Peer* const peer = context_.roster.Find(from);
  if (peer == nullptr || from == context_.roster.self()) return;
  peer->asked_at = INFINITY;
  const bool was_silent = std::exchange(peer->is_silent, false);
  if (parcel.is_slow && !peer->is_slow) owner_.StopServing(from);
  const bool has_news = peer->is_slow != parcel.is_slow || peer->is_rounded != parcel.is_rounded;
  peer->is_slow = parcel.is_slow;
  peer->is_rounded = parcel.is_rounded;
  if (has_news || was_silent) Reassign();
  for (const Message& message : parcel.messages) {
    Receive(from, message);
    if (joining_.stage() != Joining::Stage::kDone) FollowJoin();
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
  for (const auto& [from, message] : std::exchange(held_messages_, {})) Receive(from, message);
  for (Reduction& reduction : std::exchange(held_reductions_, {})) Finish(&reduction);
  repair_.Advance();
  return true;
}

void Protocol::Receive(PeerId from, const Message& message) {
  // A kTell must stay behind the steps of its answer.
  const bool may_move = message.kind == Message::Kind::kStep ||
                        message.kind == Message::Kind::kCopy ||
                        message.kind == Message::Kind::kTell;
  if (may_move && is_pinned_[message.segment]) {
    if (held_messages_.size() < kHeldMessagesMax * pinned_.size())
      held_messages_.emplace_back(from, message);
    return;
  }
  if (message.code != nullptr && (message.meeting != 0 || message.kind == Message::Kind::kCopy)) {
    ++context_.counts.awaited_messages;
    context_.bulk_came_at = context_.now;
  }
  switch (message.kind) {
    case Message::Kind::kHello:
      if (message.step != 0) context_.consensus_step = message.step;
      if (message.Is(Message::kRests)) {
        context_.roster.Find(from)->is_absent = true;
        owner_.Tick();
      }
      if (!message.Is(Message::kIsAnswer))
        context_.outbox.Post(from, {.flags = Message::kIsAnswer});
      return;
    case Message::Kind::kUpdate:
      repair_.Notice(from, message.segment, message.version);
      // A new owner may have the step that the sender has missed.
      if (!owner_.Hold(from, message)) repair_.Tell(from, message.segment);
      return;
    case Message::Kind::kStep:
      if (message.version.id == context_.model.VersionOf(message.segment).id)
        return AddStep(message);
      return repair_.Notice(from, message.segment, After(message));
    case Message::Kind::kAsk:
      return repair_.OnAsk(from, message);
    case Message::Kind::kTell:
      return repair_.OnTell(from, message);
    case Message::Kind::kCopy:
      joining_.Note(message);
      if (repair_.OnCopy(from, message)) Moved(message.segment);
      return;
    case Message::Kind::kVote:
      return meeting_.OnVote(from, message);
  }
}

void Protocol::AddStep(const Message& step) {
  context_.model.AddStep(step, context_.roster.Gathers(step.segment));
  owner_.SendStep(step);
  updates_.FollowStep(step);
  Moved(step.segment);
}

void Protocol::Moved(uint32_t segment) {
  owner_.Moved(segment);
  repair_.Moved(segment);
  meeting_.Moved(segment);
}

std::optional<std::pair<PeerId, Parcel>> Protocol::TakeParcel(uint32_t ticket,
                                                              const Outbox::Limits& limits) {
  auto taken = context_.outbox.Take(ticket, limits);
  if (!taken.has_value()) return taken;
  taken->second.is_slow = context_.roster.own() != nullptr && context_.roster.own()->is_slow;
  taken->second.is_rounded = joining_.stage() != Joining::Stage::kDone;
  Peer& to = *context_.roster.Find(taken->first);
  to.greeted_at = context_.now;
  slow_window_.Taken(ticket, to, taken->second);
  return taken;
}

void Protocol::Sent(uint32_t ticket) {
  context_.outbox.Sent(ticket);
  slow_window_.Sent(ticket, repair_.HasRoom());
}

bool Protocol::HasSentAll() const {
  return std::ranges::all_of(context_.roster.peers(), [this](const auto& each) {
    const Peer& peer = each.second;
    return context_.outbox.IsEmpty(each.first) || peer.is_silent || peer.member.is_joining != 0;
  });
}

std::optional<Reduction> Protocol::TakeReduction() {
  while (const std::optional<uint32_t> segment = owner_.TakeCandidate()) {
    if (repair_.IsBehind(*segment) || context_.model.is_rounded(*segment)) continue;
    if (std::optional<Reduction> reduction = owner_.Close(*segment)) return reduction;
  }
  return std::nullopt;
}

void Protocol::Finish(Reduction* reduction) {
  if (is_pinned_[reduction->step.segment]) return held_reductions_.push_back(std::move(*reduction));
  if (owner_.Finish(reduction)) AddStep(reduction->step);
}

void Protocol::Rest() {
  const Message hello = {.flags = Message::kRests | Message::kIsAnswer};
  for (const PeerId id : context_.roster.Others()) {
    context_.outbox.PostFirst(id, {.flags = Message::kIsAnswer, .step = context_.tempo.step});
    context_.outbox.Post(id, hello);  // after its last update
  }
  if (context_.roster.own() != nullptr) Receive(context_.roster.self(), hello);
}

bool Protocol::HasCompany() const {
  if (!context_.model.rounded().empty()) return false;
  const auto trains = [](const auto& each) { return each.second.trains(); };
  return context_.may_update() && std::ranges::count_if(context_.roster.peers(), trains) > 1;
}

void Protocol::BeginMeeting(uint64_t key, uint32_t members) {
  meeting_.Begin(key, members);
  updates_.EnterMeeting();
  Tick();
}

void Protocol::EndMeeting() {
  meeting_.End();
  updates_.LeaveMeeting();
}

}  // namespace weightmesh::client::global
