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
// quick. A joiner has nothing else on its link, and its copies queue behind the run's traffic.
constexpr double kQuickCopySeconds = 0.5;
constexpr double kQuickFirstCopySeconds = 2;
constexpr size_t kQuestionsMin = 3;
constexpr size_t kQuestionsMax = 128;
// Copies queue behind a window of the run's exchanges, which grows with the model. With one more
// question for so many segments they get about half of the link.
constexpr size_t kSegmentsOfExactQuestion = 128;
constexpr size_t kSegmentsOfRoundedQuestion = 16;
// A silent replica may come back with the exact values.
constexpr double kAdoptionDelay = 60;

}  // namespace

bool Repair::NeedsCopy(uint32_t segment) const {
  const GlobalModel& model = context_.model;
  if (model.VersionOf(segment).training == 0) return true;
  if (!model.is_rounded(segment) || may_round()) return false;
  return aim_ == Aim::kExact || wants_.contains(segment) || context_.roster.Owns(segment);
}

void Repair::Notice(PeerId from, uint32_t segment, const Version& version) {
  const Version& own = context_.model.VersionOf(segment);
  if (version.training == 0) return;
  if (version.id == own.id) {
    if (version <= own) return;
    context_.model.Confirm(segment, version);
    Moved(segment);
  } else if (version > own) {
    // A second rounded copy would only delay a joiner's first step.
    if (is_entering() && own.training != 0) return;
    Want& want = wants_[segment];
    if (version <= want.version) return;
    want.version = version;
    if (!asked_at_.contains(segment)) want.source = from;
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
  if (NeedsCopy(segment)) return (void)wants_.try_emplace(segment);
  const auto found = wants_.find(segment);
  if (found == wants_.end() || found->second.version > context_.model.VersionOf(segment)) return;
  Answered(segment);
  wants_.erase(found);
}

void Repair::Answered(uint32_t segment, bool is_copy) {
  const auto asked = asked_at_.extract(segment);
  if (asked.empty()) return;
  const double quick = is_entering() ? kQuickFirstCopySeconds
                       : is_joiner() ? kQuickCopySeconds
                                     : context_.QuickSeconds();
  const double seconds = context_.now - asked.mapped();
  full_until_ = seconds < quick ? 0 : context_.now + std::min(2 * seconds, context_.Patience());
  // A few steps say little of how many copies fit.
  if (!is_copy && (is_joiner() || wants_.size() < Window())) return;
  questions_max_ = std::clamp(seconds < quick ? questions_max_ + 1 : questions_max_ - 1,
                              kQuestionsMin, kQuestionsMax);
}

void Repair::Ask(PeerId to, uint32_t segment) {
  const GlobalModel& model = context_.model;
  Message ask = {.kind = Kind::kAsk, .segment = segment, .version = model.VersionOf(segment)};
  if (may_round()) ask.flags = Message::kMayRound;
  if (!may_round() && model.is_rounded(segment)) ask.flags = Message::kNeedsCopy;
  if (aim_ == Aim::kRefined || full_until_ == 0) ask.flags |= Message::kHasRoom;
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
  answer.steps = std::llround(1e3 * context_.latency);
  if (ask.version > answer.version) Notice(from, segment, ask.version);
  if (!ask.tags.empty() && !ask.IsSettledBy(model.RecordOf(segment)) && !owner_.Holds(ask))
    answer.flags |= Message::kWantsUpdate;
  // Values that are on their way may be all that the asker lacks. If not, it asks again. A slow
  // link carries one answer at a time, until it has shown that it has room.
  const bool is_slow = context_.roster.IsLeftOut(*context_.roster.Find(from));
  const bool is_busy = is_slow && !ask.Is(Message::kHasRoom)
                           ? context_.outbox.HasValues(from)
                           : context_.outbox.Unsent(from, segment) > 0;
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
  const bool can_follow = !ask.Is(Message::kMayRound) || !context_.roster.Find(from)->is_slow ||
                          count.value_or(SIZE_MAX) <= kFollowingStepsMax;
  can_follow ? owner_.Served(from, segment) : owner_.StopServing(from);
  if (has_steps && bytes <= (is_slow ? 1 : 2) * uint64_t{shape.CodeBytes(bits)}) {
    for (const Message& step : missing) context_.outbox.Post(from, step);
    return context_.outbox.Post(from, answer);
  }
  answer.kind = Kind::kCopy;
  ++context_.counts.awaited_messages;
  answer.flags = (answer.flags & Message::kWantsUpdate) | (ask.flags & Message::kMayRound);
  answer.detail = std::llround(1e3 * context_.tempo.step_seconds);
  answer.record = std::make_shared<Record>(model.RecordOf(segment));
  answer.code = EncodeSegment(shape, model.ValuesOf(segment), bits);
  context_.outbox.Post(from, std::move(answer));
}

void Repair::OnTell(PeerId from, const Message& tell) {
  const uint32_t segment = tell.segment;
  const auto want = wants_.find(segment);
  if (tell.Is(Message::kIsAnswer)) context_.others_latency = 1e-3 * static_cast<double>(tell.steps);
  if (tell.Is(Message::kIsAnswer) && want != wants_.end() && want->second.source == from) {
    want->second = {.tries = want->second.tries + (tell.version.training == 0 ? 1 : 0)};
    asked_at_.erase(segment);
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
  context_.others_latency = 1e-3 * static_cast<double>(copy.steps);
  // A question that was given up counts as a slow one.
  if (wants_.contains(segment)) asked_at_.try_emplace(segment, -INFINITY);
  Answered(segment, /*is_copy=*/true);
  if (context_.model.Refine(copy)) {
    SendAgainIfWanted(from, copy);
    return true;
  }
  if (copy.version <= own) return false;
  // Weights that have only stood still would pull the model back.
  const bool has_kept_up =
      own.training != 0 && own.step + context_.StepsOfPause() >= copy.version.step;
  const Record& record = context_.model.RecordOf(segment);
  // The difference from rounded values would take their rounding into the model.
  const bool are_exact = !context_.model.is_rounded(segment) && !copy.Is(Message::kMayRound);
  const bool merges = has_kept_up && are_exact &&
                      (record.origin != copy.record->origin ||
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
  asked_at_.clear();
  full_until_ = context_.now + context_.Patience();
  questions_max_ = kQuestionsMin;
}

bool Repair::MayAdopt(uint32_t segment) const {
  const auto may_return = [this](const auto& each) {
    return each.second.is_silent && context_.now < each.second.asked_at + kAdoptionDelay;
  };
  return context_.model.is_rounded(segment) && context_.roster.Owns(segment) &&
         std::ranges::none_of(context_.roster.peers(), may_return);
}

void Repair::FindSource(uint32_t segment) {
  Want& want = wants_[segment];
  const Peer* const source = context_.roster.Find(want.source);
  if (source != nullptr && !source->is_silent) return;
  const PeerId chosen = ChooseSource(segment, want.tries += want.source != 0 ? 1 : 0);
  const bool has_asked_all = chosen == 0 || want.tries > 2 * context_.roster.peers().size();
  if (has_asked_all && MayAdopt(segment)) {
    context_.model.Adopt(segment);
    ++context_.counts.adoptions;
    context_.counts.adopted_at = context_.now;
  }
  want = {.source = chosen, .tries = want.tries};
  asked_at_.erase(segment);
  Moved(segment);
}

void Repair::SetAim(Aim aim) {
  if (aim == aim_) return;
  // Exact copies are four times as large.
  if (may_round() && context_.is_left_out()) questions_max_ = kQuestionsMin;
  aim_ = aim;
  Review();
}

void Repair::Review() {
  if (wants_.empty() && context_.model.missing() == 0 && context_.model.rounded().empty()) return;
  for (uint32_t segment = 0; segment < context_.model.layout().count(); ++segment) {
    if (IsBehind(segment)) FindSource(segment);
  }
}

void Repair::Tick() {
  const bool asks_for_less = may_round() && context_.is_left_out();
  const double patience = context_.Patience() * (asks_for_less ? kRoundedCopyBits / 32.0 : 1);
  for (const uint32_t segment : question_rota_.Next(asked_at_)) {
    if (context_.IsOverdue(asked_at_[segment], patience)) asked_at_.erase(segment);
  }
  for (const uint32_t segment : rota_.Next(wants_)) FindSource(segment);
}

// A slow link gets one copy at a time, because several would take so long that the daemon finds
// them hung. A joiner that trains is sparing, too, because its steps wait behind the copies.
size_t Repair::Window() const {
  const size_t sparing = questions_max_ + 1 - kQuestionsMin;
  if (context_.is_left_out()) return sparing;
  return (aim_ == Aim::kRefined ? sparing : questions_max_) +
         context_.model.layout().count() /
             (may_round() ? kSegmentsOfRoundedQuestion : kSegmentsOfExactQuestion);
}

// A slow link never catches up with all segments, so they take turns.
void Repair::Advance() {
  const size_t open_max = Window();
  const std::set<uint32_t>& rounded = context_.model.rounded();
  while (aim_ == Aim::kRefined && wants_.size() < std::min(open_max, rounded.size())) {
    const auto found = rounded.upper_bound(last_refined_);
    FindSource(last_refined_ = found != rounded.end() ? *found : *rounded.begin());
  }
  if (asked_at_.size() == wants_.size()) return;
  auto next = wants_.upper_bound(last_asked_);
  for (size_t k = 0; k < wants_.size() && asked_at_.size() < open_max; ++k, ++next) {
    if (next == wants_.end()) next = wants_.begin();
    const auto& [segment, want] = *next;
    if (k == 2 * kQuestionsMax) return (void)(last_asked_ = segment - 1);  // the next call goes on
    if (context_.roster.Find(want.source) != nullptr &&
        asked_at_.emplace(segment, context_.now).second)
      Ask(want.source, last_asked_ = segment);
  }
}

}  // namespace weightmesh::client::global
