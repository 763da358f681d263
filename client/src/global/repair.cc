// Requests the steps or copies that this replica of a global model has missed, and answers the
// requests of others (repair.h). The window of open requests grows while replies are fast, and
// shrinks when they are slow, so that repairs do not overrun a slow link.
#include "client/src/global/repair.h"

namespace weightmesh::client::global {
namespace {

// A losing branch is merged into the winner if it holds at least this many updates of one replica.
// A shorter one is dropped. It arises when owners change, and the winner may then hold the same
// training, which a merge would add twice. A higher limit would lose more after a partition.
constexpr uint32_t kMergedUpdatesMin = 4;
// A quarter of an exact copy. Fewer bits would distort the weights too much to train from them.
constexpr uint32_t kQuantizedCopyBits = 8;
// A slow replica that has missed more steps of a segment cannot follow them. It then gets only what
// it asks for.
constexpr size_t kFollowingStepsMax = 8;
// Copies from many sources at once would overrun a slow link, so the window grows only while
// replies take less than this. A joiner that does not train yet allows more time: it has nothing
// else on its link, and its copies queue behind the run's traffic at their sources.
constexpr double kQuickCopySeconds = 0.5;
constexpr double kQuickFirstCopySeconds = 2;
// The limits of the adaptive window. The lower one keeps a link busy despite the round trip. The
// upper one bounds the memory of the copies that are under way.
constexpr size_t kRequestsMin = 3;
constexpr size_t kRequestsMax = 128;
// Copies queue behind the run's exchanges, whose window grows with the model. One more request for
// this many segments gives the copies about half of the link.
constexpr size_t kSegmentsOfExactRequest = 128;
constexpr size_t kSegmentsOfQuantizedRequest = 16;
// How many seconds an owner with quantized values waits for a silent replica, which may return with
// the exact ones. The segment makes no steps meanwhile.
constexpr double kAdoptionDelay = 60;

}  // namespace

bool Repair::NeedsCopy(uint32_t segment) const {
  const GlobalModel& model = context_.model;
  if (model.VersionOf(segment).training == 0) return true;
  if (!model.is_quantized(segment) || accepts_quantized()) return false;
  return precision_ == Precision::kExact || gaps_.contains(segment) ||
         context_.membership.Owns(segment);
}

void Repair::CompareVersion(PeerId from, uint32_t segment, const Version& version) {
  const Version& own = context_.model.VersionOf(segment);
  if (version.training == 0) return;
  if (version.id == own.id) {
    if (version <= own) return;
    context_.model.Confirm(segment, version);
    OnVersionChanged(segment);
  } else if (version > own) {
    // A second quantized copy would only delay a joiner's first step.
    if (is_entering() && own.training != 0) return;
    Gap& gap = gaps_[segment];
    if (version <= gap.version) return;
    gap.version = version;
    if (!requested_at_.contains(segment)) gap.source = from;
  } else if (!context_.model.StepsSince(segment, version.id).has_value()) {
    SendVersion(from, segment);
  }
}

void Repair::SendVersion(PeerId to, uint32_t segment) {
  if (context_.model.is_quantized(segment)) return;
  context_.outbox.Post(
      to, VersionMessage{.segment = segment, .version = context_.model.VersionOf(segment)});
}

void Repair::OnVersionChanged(uint32_t segment) {
  if (NeedsCopy(segment)) return (void)gaps_.try_emplace(segment);
  const auto found = gaps_.find(segment);
  if (found == gaps_.end() || found->second.version > context_.model.VersionOf(segment)) return;
  CloseRequest(segment);
  gaps_.erase(found);
}

void Repair::CloseRequest(uint32_t segment, bool is_copy) {
  const auto requested = requested_at_.extract(segment);
  if (requested.empty()) return;
  const double quick = is_entering() ? kQuickFirstCopySeconds
                       : is_joiner() ? kQuickCopySeconds
                                     : context_.FastReplySeconds();
  const double seconds = context_.now - requested.mapped();
  full_until_ = seconds < quick ? 0 : context_.now + std::min(2 * seconds, context_.ReplyTimeout());
  // Steps are small, so a few fast replies with steps do not show that more copies would fit.
  if (!is_copy && (is_joiner() || gaps_.size() < Window())) return;
  requests_max_ = std::clamp(seconds < quick ? requests_max_ + 1 : requests_max_ - 1, kRequestsMin,
                             kRequestsMax);
}

void Repair::SendRequest(PeerId to, uint32_t segment) {
  const GlobalModel& model = context_.model;
  RepairRequest request = {.segment = segment,
                           .version = model.VersionOf(segment),
                           .accepts_quantized = accepts_quantized(),
                           .needs_copy = !accepts_quantized() && model.is_quantized(segment),
                           .has_room = precision_ == Precision::kRefining || full_until_ == 0};
  if (const UpdateMessage* update = updates_.Find(segment)) request.open_update = update->id();
  Peer& peer = *context_.membership.Find(to);
  peer.requested_at = std::min(peer.requested_at, context_.now);
  context_.outbox.Post(to, request);
}

void Repair::Probe(uint32_t segment) {
  const PeerId to = context_.membership.targets()[segment];
  // Each replica must detect a silent owner by itself, even if it only talks to a delegate.
  if (const PeerId owner = context_.membership.owners()[segment]; owner != to) {
    double& requested_at = context_.membership.Find(owner)->requested_at;
    requested_at = std::min(requested_at, context_.now);
  }
  if (to == context_.membership.self()) {
    const UpdateMessage& update = *updates_.Find(segment);
    if (!owner_.Holds(segment, update.id())) updates_.Send(segment);
  } else if (to != 0 && !gaps_.contains(segment) &&
             (!context_.is_left_out() || context_.outbox.Unsent(to, segment) == 0)) {
    // On a slow link the probe waits for room in the window, like any other request.
    context_.is_left_out() ? (void)(gaps_[segment] = {to}) : SendRequest(to, segment);
  }
}

void Repair::OnRequest(PeerId from, const RepairRequest& request) {
  GlobalModel& model = context_.model;
  const uint32_t segment = request.segment;
  const bool has_values = model.VersionOf(segment).training != 0 && !model.is_quantized(segment);
  VersionMessage answer = {.segment = segment,
                           .version = has_values ? model.VersionOf(segment) : Version{},
                           .is_reply = true};
  answer.status.latency_ms = std::llround(1e3 * context_.latency);
  if (request.version > answer.version) CompareVersion(from, segment, request.version);
  if (const std::optional<UpdateId>& update = request.open_update) {
    answer.status.open_update = update->tag;
    answer.status.is_update_lost =
        !model.RecordOf(segment).HasSettled(update->tag, update->began_at) &&
        !owner_.Holds(segment, *update);
  }
  // If values are already on their way, they may be all that the peer lacks; otherwise it asks
  // again. A slow link gets one reply at a time, until it has shown that it has room.
  const bool is_slow = context_.membership.IsLeftOut(*context_.membership.Find(from));
  const bool is_busy = is_slow && !request.has_room ? context_.outbox.HasValues(from)
                                                    : context_.outbox.Unsent(from, segment) > 0;
  if (!has_values || request.version > answer.version || is_busy)
    return context_.outbox.Post(from, answer);
  const std::vector<StepMessage>& steps = model.StepsOf(segment);
  const std::optional<size_t> count = model.StepsSince(segment, request.version.id);
  const bool has_steps = count.value_or(SIZE_MAX) <= steps.size() && !request.needs_copy;
  const auto missing = std::span(steps).last(has_steps ? *count : 0);
  const Segment& shape = model.layout().segments[segment];
  const uint32_t bits = request.accepts_quantized ? kQuantizedCopyBits : 32;
  uint64_t bytes = 0;
  for (const StepMessage& step : missing) bytes += step.code->size();
  const bool can_follow = !request.accepts_quantized || !context_.membership.Find(from)->is_slow ||
                          count.value_or(SIZE_MAX) <= kFollowingStepsMax;
  can_follow ? owner_.Served(from, segment) : owner_.StopServing(from);
  // Steps are preferred up to twice the size of a copy, because they keep the peer's history.
  if (has_steps && bytes <= (is_slow ? 1 : 2) * uint64_t{shape.CodeBytes(bits)}) {
    for (const StepMessage& step : missing) context_.outbox.Post(from, step);
    return context_.outbox.Post(from, answer);
  }
  ++context_.counts.awaited_messages;
  context_.outbox.Post(
      from, CopyMessage{
                .segment = segment,
                .is_quantized = request.accepts_quantized,
                .status = answer.status,
                .step_ms = static_cast<uint64_t>(std::llround(1e3 * context_.trainer.step_seconds)),
                .record = std::make_shared<Record>(model.RecordOf(segment)),
                .code = EncodeSegment(shape, model.ValuesOf(segment), bits)});
}

void Repair::OnVersion(PeerId from, const VersionMessage& announced) {
  const uint32_t segment = announced.segment;
  const auto gap = gaps_.find(segment);
  if (announced.is_reply)
    context_.others_latency = 1e-3 * static_cast<double>(announced.status.latency_ms);
  if (announced.is_reply && gap != gaps_.end() && gap->second.source == from) {
    gap->second = {.tries = gap->second.tries + (announced.version.training == 0 ? 1 : 0)};
    requested_at_.erase(segment);
    OnVersionChanged(segment);
  }
  CompareVersion(from, segment, announced.version);
  SendAgainIfWanted(from, segment, announced.status);
}

void Repair::SendAgainIfWanted(PeerId from, uint32_t segment, const RepairStatus& status) {
  const UpdateMessage* const update = updates_.Find(segment);
  if (update != nullptr && status.is_update_lost && status.open_update == update->tags.front() &&
      context_.membership.targets()[segment] == from &&
      context_.outbox.Unsent(from, segment) == 0) {
    updates_.Send(segment);
  }
}

bool Repair::OnCopy(PeerId from, const CopyMessage& copy) {
  const uint32_t segment = copy.segment;
  const Version own = context_.model.VersionOf(segment);
  context_.others_latency = 1e-3 * static_cast<double>(copy.status.latency_ms);
  // A reply to a request that has timed out counts as a slow reply.
  if (gaps_.contains(segment)) requested_at_.try_emplace(segment, -INFINITY);
  CloseRequest(segment, /*is_copy=*/true);
  if (context_.model.Refine(copy)) {
    SendAgainIfWanted(from, segment, copy.status);
    return true;
  }
  if (copy.version() <= own) return false;
  // A branch that has merely stood still is not merged, because it would pull the model back.
  const bool has_kept_up =
      own.training != 0 && own.step + context_.IdleStepsMax() >= copy.version().step;
  const Record& record = context_.model.RecordOf(segment);
  // Merging quantized values would add their quantization error to the model.
  const bool are_exact = !context_.model.is_quantized(segment) && !copy.is_quantized;
  const bool merges = has_kept_up && are_exact &&
                      (record.origin != copy.record->origin ||
                       record.MostMissingFrom(*copy.record) >= kMergedUpdatesMin);
  context_.model.TakeCopy(copy, merges);
  context_.counts.repairs += own.training != 0 ? 1 : 0;
  updates_.FollowCopy(segment, merges);
  SendAgainIfWanted(from, segment, copy.status);
  return true;
}

// Even tries go to the owner or its delegate, and odd ones to the other replicas in turn.
PeerId Repair::ChooseSource(uint32_t segment, uint32_t tries) const {
  if (tries % 2 == 0 && !context_.membership.Owns(segment) && context_.membership.own() != nullptr)
    return context_.membership.SourceOf(*context_.membership.own(), segment);
  const std::vector<PeerId> others = context_.membership.Others();
  return others.empty() ? 0 : others[(segment + tries / 2) % others.size()];
}

void Repair::WithdrawRequests() {
  for (const PeerId id : context_.membership.Others())
    context_.outbox.Withdraw(
        id, [](const Message& message) { return std::holds_alternative<RepairRequest>(message); });
  requested_at_.clear();
  full_until_ = context_.now + context_.ReplyTimeout();
  requests_max_ = kRequestsMin;
}

bool Repair::MayAdopt(uint32_t segment) const {
  const auto may_return = [this](const auto& each) {
    return each.second.is_silent && context_.now < each.second.requested_at + kAdoptionDelay;
  };
  return context_.model.is_quantized(segment) && context_.membership.Owns(segment) &&
         std::ranges::none_of(context_.membership.peers(), may_return);
}

void Repair::FindSource(uint32_t segment) {
  Gap& gap = gaps_[segment];
  const Peer* const source = context_.membership.Find(gap.source);
  if (source != nullptr && !source->is_silent) return;
  const PeerId chosen = ChooseSource(segment, gap.tries += gap.source != 0 ? 1 : 0);
  const bool has_tried_all = chosen == 0 || gap.tries > 2 * context_.membership.peers().size();
  if (has_tried_all && MayAdopt(segment)) {
    context_.model.AdoptQuantized(segment);
    ++context_.counts.adoptions;
    context_.counts.adopted_at = context_.now;
  }
  gap = {.source = chosen, .tries = gap.tries};
  requested_at_.erase(segment);
  OnVersionChanged(segment);
}

void Repair::SetPrecision(Precision precision) {
  if (precision == precision_) return;
  // Exact copies are four times as large.
  if (accepts_quantized() && context_.is_left_out()) requests_max_ = kRequestsMin;
  precision_ = precision;
  Review();
}

void Repair::Review() {
  if (gaps_.empty() && context_.model.missing() == 0 && context_.model.quantized().empty()) return;
  for (uint32_t segment = 0; segment < context_.model.layout().count(); ++segment) {
    if (IsBehind(segment)) FindSource(segment);
  }
}

void Repair::Tick() {
  const bool requests_quantized = accepts_quantized() && context_.is_left_out();
  const double timeout =
      context_.ReplyTimeout() * (requests_quantized ? kQuantizedCopyBits / 32.0 : 1);
  for (const uint32_t segment : request_round_robin_.Next(requested_at_)) {
    if (context_.IsOverdue(requested_at_[segment], timeout)) requested_at_.erase(segment);
  }
  for (const uint32_t segment : round_robin_.Next(gaps_)) FindSource(segment);
}

// A slow link starts with one copy at a time, because several would take so long that the daemon
// would consider them hung. So does a joiner that trains, whose steps queue behind the copies.
size_t Repair::Window() const {
  const size_t sparing = requests_max_ + 1 - kRequestsMin;
  if (context_.is_left_out()) return sparing;
  return (precision_ == Precision::kRefining ? sparing : requests_max_) +
         context_.model.layout().count() /
             (accepts_quantized() ? kSegmentsOfQuantizedRequest : kSegmentsOfExactRequest);
}

// A slow link never catches up with all segments, so the gaps are served in round-robin order.
void Repair::Advance() {
  const size_t open_max = Window();
  const std::set<uint32_t>& quantized = context_.model.quantized();
  while (precision_ == Precision::kRefining &&
         gaps_.size() < std::min(open_max, quantized.size())) {
    const auto found = quantized.upper_bound(last_refined_);
    FindSource(last_refined_ = found != quantized.end() ? *found : *quantized.begin());
  }
  if (requested_at_.size() == gaps_.size()) return;
  auto next = gaps_.upper_bound(last_requested_);
  for (size_t k = 0; k < gaps_.size() && requested_at_.size() < open_max; ++k, ++next) {
    if (next == gaps_.end()) next = gaps_.begin();
    const auto& [segment, gap] = *next;
    if (k == 2 * kRequestsMax)
      return (void)(last_requested_ = segment - 1);  // the next call goes on
    if (context_.membership.Find(gap.source) != nullptr &&
        requested_at_.emplace(segment, context_.now).second)
      SendRequest(gap.source, last_requested_ = segment);
  }
}

}  // namespace weightmesh::client::global
