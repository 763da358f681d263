// Questions, and their answers.
#include "client/src/global/repair.h"

namespace weightmesh::client::global {
namespace {

using Kind = Message::Kind;

// A branch that loses with so many updates of one replica is averaged with the winner. A shorter
// one is dropped, because the winner may hold the other replicas' updates of those steps.
constexpr uint32_t kMergedUpdatesMin = 4;
constexpr uint32_t kRoundedCopyBits = 8;
// A slow replica that lacks more steps cannot follow them, and gets only what it asks for.
constexpr size_t kFollowingStepsMax = 8;
// Copies from many sources at once would overrun a slow link. More are asked for while they are
// quick.
constexpr double kQuickCopySeconds = 0.5;
constexpr size_t kQuestionsMin = 3;
constexpr size_t kQuestionsMax = 128;

}  // namespace

bool Repair::NeedsCopy(uint32_t segment) const {
  const GlobalModel& model = context_.model;
  return model.VersionOf(segment).training == 0 || (model.is_rounded(segment) && !may_round_);
}

void Repair::Notice(PeerId from, uint32_t segment, const Version& version) {
  const Version& own = context_.model.VersionOf(segment);
  if (version.training == 0) return;
  if (version.id == own.id) {
    if (version <= own) return;
    context_.model.Confirm(segment, version);
    Moved(segment);
  } else if (version > own) {
    Want& want = wants_[segment];
    if (version <= want.version) return;
    want.version = version;
    if (want.asked_at == INFINITY) want.source = from;
  } else if (!context_.model.StepsSince(segment, version.id).has_value()) {
    Tell(from, segment);
  }
}

void Repair::Tell(PeerId to, uint32_t segment) {
  if (context_.model.is_rounded(segment)) return;
  context_.outbox.Post(
      to, {.kind = Kind::kTell, .segment = segment, .version = context_.model.VersionOf(segment)});
}

void Repair::Moved(uint32_t segment) {
  const auto found = wants_.find(segment);
  if (found == wants_.end() || NeedsCopy(segment)) return;
  if (found->second.version <= context_.model.VersionOf(segment)) wants_.erase(found);
}

void Repair::Ask(PeerId to, uint32_t segment) {
  const GlobalModel& model = context_.model;
  Message ask = {.kind = Kind::kAsk, .segment = segment, .version = model.VersionOf(segment)};
  if (may_round_) ask.flags = Message::kMayRound;
  if (!may_round_ && model.is_rounded(segment)) ask.flags = Message::kNeedsCopy;
  if (const Message* update = updates_.Find(segment))
    ask.tags = update->tags, ask.meeting = update->meeting, ask.since = update->since;
  Peer& peer = *context_.roster.Find(to);
  peer.asked_at = std::min(peer.asked_at, context_.now);
  context_.outbox.Post(to, std::move(ask));
}

void Repair::Probe(uint32_t segment) {
  const PeerId to = context_.roster.targets()[segment];
  // Behind a delegate, too, each replica must find out for itself whether the owner is silent.
  if (const PeerId owner = context_.roster.owners()[segment]; owner != to) {
    double& asked_at = context_.roster.Find(owner)->asked_at;
    asked_at = std::min(asked_at, context_.now);
  }
  if (to == context_.roster.self()) {
    const Message& update = *updates_.Find(segment);
    if (!owner_.Holds(update)) updates_.Send(segment);
  } else if (to != 0 && !wants_.contains(segment) &&
             (!context_.is_left_out() || context_.outbox.Unsent(to, segment) == 0)) {
    // On a slow link the answers must take turns.
    context_.is_left_out() ? (void)(wants_[segment] = {to}) : Ask(to, segment);
  }
}

void Repair::OnAsk(PeerId from, const Message& ask) {
  GlobalModel& model = context_.model;
  const uint32_t segment = ask.segment;
  const bool has_values = model.VersionOf(segment).training != 0 && !model.is_rounded(segment);
  Message answer = {.kind = Kind::kTell,
                    .flags = Message::kIsAnswer,
                    .segment = segment,
                    .version = has_values ? model.VersionOf(segment) : Version{},
                    .tags = ask.tags};
  if (ask.version > answer.version) Notice(from, segment, ask.version);
  if (!ask.tags.empty() && !ask.IsSettledBy(model.RecordOf(segment)) && !owner_.Holds(ask))
    answer.flags |= Message::kWantsUpdate;
  // Values that are on their way may be all that the asker lacks. If not, it asks again. A slow
  // link carries one answer at a time.
  const bool is_slow = context_.roster.IsLeftOut(*context_.roster.Find(from));
  const bool is_busy =
      is_slow ? context_.outbox.HasValues(from) : context_.outbox.Unsent(from, segment) > 0;
  if (!has_values || ask.version > answer.version || is_busy)
    return context_.outbox.Post(from, answer);
  const std::vector<Message>& steps = model.StepsOf(segment);
  const std::optional<size_t> count = model.StepsSince(segment, ask.version.id);
  const bool has_steps = count.value_or(SIZE_MAX) <= steps.size() && !ask.Is(Message::kNeedsCopy);
  const auto missing = std::span(steps).last(has_steps ? *count : 0);
  const Segment& shape = model.layout().segments[segment];
  const uint32_t bits = ask.Is(Message::kMayRound) ? kRoundedCopyBits : 32;
  uint64_t bytes = 0;
  for (const Message& step : missing) bytes += step.code->size();
  const bool can_follow =
      !ask.Is(Message::kMayRound) || count.value_or(SIZE_MAX) <= kFollowingStepsMax;
  can_follow ? owner_.Served(from, segment) : owner_.StopServing(from);
  if (has_steps && bytes <= (is_slow ? 1 : 2) * uint64_t{shape.CodeBytes(bits)}) {
    for (const Message& step : missing) context_.outbox.Post(from, step);
    return context_.outbox.Post(from, answer);
  }
  answer.kind = Kind::kCopy;
  ++context_.counts.awaited_messages;
  answer.flags = (answer.flags & Message::kWantsUpdate) | (ask.flags & Message::kMayRound);
  answer.record = std::make_shared<Record>(model.RecordOf(segment));
  answer.code = EncodeSegment(shape, model.ValuesOf(segment), bits);
  context_.outbox.Post(from, std::move(answer));
}

void Repair::OnTell(PeerId from, const Message& tell) {
  const uint32_t segment = tell.segment;
  const auto want = wants_.find(segment);
  if (tell.Is(Message::kIsAnswer) && want != wants_.end() && want->second.source == from) {
    want->second = {.tries = want->second.tries + (tell.version.training == 0 ? 1 : 0)};
    Moved(segment);
  }
  Notice(from, segment, tell.version);
  SendAgainIfWanted(from, tell);
}

void Repair::SendAgainIfWanted(PeerId from, const Message& answer) {
  const uint32_t segment = answer.segment;
  const Message* const update = updates_.Find(segment);
  if (update != nullptr && answer.Is(Message::kWantsUpdate) && answer.tags == update->tags &&
      context_.roster.targets()[segment] == from && context_.outbox.Unsent(from, segment) == 0) {
    updates_.Send(segment);
  }
}

bool Repair::OnCopy(PeerId from, const Message& copy) {
  const uint32_t segment = copy.segment;
  const Version own = context_.model.VersionOf(segment);
  if (const auto want = wants_.find(segment); want != wants_.end()) {
    const double asked_at = want->second.asked_at;
    const bool is_quick = asked_at != INFINITY && context_.now - asked_at < kQuickCopySeconds;
    questions_max_ = std::clamp(is_quick ? questions_max_ + 1 : questions_max_ - 1, kQuestionsMin,
                                kQuestionsMax);
    want->second.asked_at = INFINITY;
  }
  if (copy.version < own || (copy.version == own && !context_.model.is_rounded(segment)))
    return false;
  // Weights that have only stood still would pull the model back.
  const bool has_kept_up =
      own.training != 0 && own.step + context_.StepsOfPause() >= copy.version.step;
  const Record& record = context_.model.RecordOf(segment);
  const bool merges = has_kept_up && (record.origin != copy.record->origin ||
                                      record.MostMissingFrom(*copy.record) >= kMergedUpdatesMin);
  context_.model.TakeCopy(copy, merges);
  context_.counts.repairs += own.training != 0 ? 1 : 0;
  updates_.FollowCopy(segment, merges);
  SendAgainIfWanted(from, copy);
  return true;
}

// The owner or its delegate first, and then the others in turn.
PeerId Repair::ChooseSource(uint32_t segment, uint32_t tries) const {
  if (tries % 2 == 0 && !context_.roster.Owns(segment) && context_.roster.own() != nullptr)
    return context_.roster.SourceOf(*context_.roster.own(), segment);
  const std::vector<PeerId> others = context_.roster.Others();
  return others.empty() ? 0 : others[(segment + tries / 2) % others.size()];
}

void Repair::TakeBackQuestions() {
  for (const PeerId id : context_.roster.Others())
    context_.outbox.Withdraw(id, [](const Message& message) { return message.kind == Kind::kAsk; });
  for (auto& [segment, want] : wants_) want.asked_at = INFINITY;
  questions_max_ = kQuestionsMin;
}

void Repair::Tick() {
  GlobalModel& model = context_.model;
  for (uint32_t segment = 0; segment < model.layout().count(); ++segment) {
    if (NeedsCopy(segment)) wants_.try_emplace(segment);
  }
  const double patience = context_.Patience() * (may_round_ ? kRoundedCopyBits / 32.0 : 1);
  for (auto next = wants_.begin(); next != wants_.end();) {
    auto& [segment, want] = *next++;
    const Peer* const source = context_.roster.Find(want.source);
    if (source != nullptr && !source->is_silent) {
      if (context_.now > want.asked_at + patience) want.asked_at = INFINITY;
      continue;
    }
    const PeerId chosen = ChooseSource(segment, want.tries += want.source != 0 ? 1 : 0);
    const bool has_asked_all = chosen == 0 || want.tries > 2 * context_.roster.peers().size();
    if (model.is_rounded(segment) && context_.roster.Owns(segment) && has_asked_all)
      model.Adopt(segment);
    want = {.source = chosen, .tries = want.tries};
    Moved(segment);
  }
}

void Repair::Advance() {
  size_t open = std::ranges::count_if(
      wants_, [](const auto& each) { return each.second.asked_at != INFINITY; });
  // A slow link never catches up with all segments, so they take turns. It gets one copy at a time,
  // because several would take so long that the daemon finds them hung.
  const size_t open_max = questions_max_ - (context_.is_left_out() ? kQuestionsMin - 1 : 0);
  auto next = wants_.upper_bound(last_asked_);
  for (size_t k = 0; k < wants_.size() && open < open_max; ++k, ++next) {
    if (next == wants_.end()) next = wants_.begin();
    auto& [segment, want] = *next;
    if (want.asked_at != INFINITY || context_.roster.Find(want.source) == nullptr) continue;
    want.asked_at = context_.now;
    Ask(want.source, last_asked_ = segment);
    ++open;
  }
}

}  // namespace weightmesh::client::global
