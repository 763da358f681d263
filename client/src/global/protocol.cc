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

}  // namespace

void Protocol::SetTime(double now) {
  context_.now += std::clamp(now - std::exchange(clock_, now), 0.0, kGapSecondsMax);
  if (context_.now >= ticked_at_ + kTickSeconds / 2) Tick();
}

void Protocol::Tick() {
  ticked_at_ = context_.now;
  WatchPeers();
  JudgeOwnSpeed();
  for (const uint32_t segment : updates_.TakeOverdue()) repair_.Probe(segment);
  owner_.Tick();
  meeting_.Tick();
  repair_.Tick();
  repair_.Advance();
}

void Protocol::WatchPeers() {
  bool has_news = false;
  for (auto& [id, peer] : context_.roster.peers()) {
    if (id == context_.roster.self()) continue;
    const double patience = context_.Patience(context_.roster.IsLeftOut(peer));
    if (context_.now > peer.asked_at + std::max(patience, kSilenceSecondsMin) &&
        !std::exchange(peer.is_silent, true)) {
      has_news = true;
      owner_.StopServing(id);
    }
    const bool is_doubted = context_.now > peer.asked_at + 1;
    if (context_.now < peer.greeted_at + (is_doubted ? 1 : kGreetingSeconds) ||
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
  const bool is_late = updates_.lateness() > (own->is_slow ? kFastLateness : kSlowLateness) ||
                       context_.now < slow_until_;
  if (is_late != own->is_slow) SetOwnSpeed(own, is_late);
  const bool owns = std::ranges::count(context_.roster.owners(), context_.roster.self()) > 0;
  repair_.set_may_round(is_late && context_.is_left_out() && !owns &&
                        meeting_.state() == Meeting::State::kNone);
}

// A replica that is fast again fetches exact and current values before it owns any.
void Protocol::SetOwnSpeed(Peer* own, bool is_late) {
  for (uint32_t segment = 0; !is_late && segment < context_.model.layout().count(); ++segment) {
    if (context_.model.is_rounded(segment) || repair_.IsBehind(segment)) return;
  }
  own->is_slow = is_late;
  if (is_late) {
    slow_until_ = context_.now + (slow_seconds_ = std::min(2 * slow_seconds_, kSlowSecondsMax));
    repair_.TakeBackQuestions();
  }
  for (const PeerId id : context_.roster.Others())
    context_.outbox.Post(id, {.flags = Message::kIsAnswer});
  Reassign();
}

void Protocol::SetRoster(std::span<const mail::Member> members) {
  for (const PeerId gone : context_.roster.Set(members, context_.tempo.step)) {
    context_.outbox.Forget(gone);
    owner_.Forget(gone);
    meeting_.Forget(gone);
  }
  Reassign();
  Tick();
}

void Protocol::Reassign() {
  Roster& roster = context_.roster;
  const std::vector<PeerId> before = roster.owners();
  const std::vector<PeerId> targets = roster.targets();
  roster.Reassign();
  for (uint32_t segment = 0; segment < before.size(); ++segment) {
    if (before[segment] == roster.owners()[segment] &&
        targets[segment] == roster.targets()[segment])
      continue;
    if (context_.outbox.Unsent(targets[segment], segment) != 0) {
      context_.outbox.Withdraw(targets[segment], [segment](const Message& message) {
        return message.kind == Message::Kind::kUpdate && message.segment == segment;
      });
    }
    owner_.Reassigned(segment, before[segment]);
    updates_.Send(segment);
  }
}

void Protocol::Receive(PeerId from, const Parcel& parcel) {
  Peer* const peer = context_.roster.Find(from);
  if (peer == nullptr || from == context_.roster.self()) return;
  peer->asked_at = INFINITY;
  const bool was_silent = std::exchange(peer->is_silent, false);
  if (parcel.is_slow && !peer->is_slow) owner_.StopServing(from);
  if (std::exchange(peer->is_slow, parcel.is_slow) != parcel.is_slow || was_silent) Reassign();
  for (const Message& message : parcel.messages) Receive(from, message);
  repair_.Advance();
}

void Protocol::Receive(PeerId from, const Message& message) {
  if (message.code != nullptr && (message.meeting != 0 || message.kind == Message::Kind::kCopy))
    ++context_.counts.awaited_messages;
  switch (message.kind) {
    case Message::Kind::kHello:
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
  context_.roster.Find(taken->first)->greeted_at = context_.now;
  return taken;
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
  if (owner_.Finish(reduction)) AddStep(reduction->step);
}

void Protocol::Rest() {
  const Message hello = {.flags = Message::kRests | Message::kIsAnswer};
  for (const PeerId id : context_.roster.Others()) context_.outbox.Post(id, hello);
  if (context_.roster.own() != nullptr) Receive(context_.roster.self(), hello);
}

bool Protocol::HasCompany() const {
  for (uint32_t segment = 0; segment < context_.model.layout().count(); ++segment) {
    if (context_.model.is_rounded(segment)) return false;
  }
  const auto trains = [](const auto& each) { return each.second.trains(); };
  return context_.may_update() && std::ranges::count_if(context_.roster.peers(), trains) > 1;
}

void Protocol::BeginMeeting(uint64_t key, uint32_t members) {
  meeting_.Begin(key, members);
  Tick();
}

void Protocol::EndMeeting() {
  meeting_.End();
  updates_.LeaveMeeting();
}

}  // namespace weightmesh::client::global
