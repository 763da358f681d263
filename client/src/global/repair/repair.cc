// Requests what this replica has missed of the model, and answers the requests of others.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// A replica that misses a step, or joins, has a *gap* in that segment. It asks one peer, the gap's
// *source*, which replies with the missing steps or with a *copy* of the whole segment. A copy is
// exact, or *quantized* to 8 bits. The *window* of open requests grows while replies are fast, and
// shrinks when they are slow, so that repairs do not overrun a slow link.
//
// Terms:
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
// - A replica on a much slower link than most is *left out*: it owns no segments, and nobody waits
//   for its updates.
// - A peer is *silent* if it has not replied in time.
// - Version::training is a segment's logical clock. It counts the optimizer steps of all updates in
//   the segment, and is 0 while the segment has no values.
// - A replica is *entering* (is_entering) while it fetches the 8-bit model for its first step. It
//   is a *joiner* (is_joiner) until all its values are exact. Neither applies if it is left out.
//
// The life of a gap: CompareVersion or FindSource opens it, Advance sends its request, and the peer
// answers in OnRequest. OnCopy or OnVersion takes the reply, and OnVersionChanged closes the gap.
//
// State:
// - `gaps_` has, by segment, the source, the newest version known to exist, and the `failures`.
// - `requested_at_` has the time of each open request. `requests_max_` is the window's adaptive
//   part.
// - The downlink counts as full until `full_until_`, which is 0 after a fast reply.
// - `precision_` is explained at SetPrecision. accepts_quantized() means that it is kQuantized.
// - `owner_` is this replica's work as an owner, and `updates_` has its unanswered updates.
#include "client/src/global/repair/repair.h"

namespace weightmesh::client::global {
namespace {

// A losing branch is merged if it holds at least this many updates of one replica that the winning
// branch lacks. A shorter one is dropped. It arises when owners change, and the winning branch may
// then hold the same training, which a merge would add twice. A higher limit would lose more after
// a partition.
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
// Copies queue behind the run's updates and steps, whose number in flight grows with the model. So
// the window has one more request for this many segments, which gives copies about half of the
// link.
constexpr size_t kSegmentsPerExactRequest = 128;
constexpr size_t kSegmentsPerQuantizedRequest = 16;
// How many seconds an owner with quantized values waits for a silent replica, which may return with
// the exact ones. The segment makes no steps meanwhile.
constexpr double kAdoptionDelay = 60;

}  // namespace

// Whether the segment has no values, or has quantized ones that must now become exact. A replica
// that refines its model gradually needs that only for segments that it owns or has a gap in.
bool Repair::NeedsCopy(uint32_t segment) const {
  const GlobalModel& model = context_.model;
  if (model.VersionOf(segment).training == 0) return true;
  if (!model.is_quantized(segment) || accepts_quantized()) return false;
  return precision_ == Precision::kExact || gaps_.contains(segment) ||
         context_.membership.Owns(segment);
}

// Reacts to a peer's version of a segment:
// - Same id: the values are equal, so a joiner takes the version without any copy.
// - Newer: this replica has a gap, and that peer becomes its source.
// - Older, and not in this replica's history: the peer may be on a losing branch, and is told so.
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

// Tells a peer this replica's version, so that it can ask for what it lacks. A quantized segment is
// not announced, because this replica could not serve it.
void Repair::SendVersion(PeerId to, uint32_t segment) {
  if (context_.model.is_quantized(segment)) return;
  context_.outbox.Post(
      to, VersionMessage{.segment = segment, .version = context_.model.VersionOf(segment)});
}

// Opens a gap if the segment needs a copy, and closes its gap if the new version fills it.
void Repair::OnVersionChanged(uint32_t segment) {
  if (NeedsCopy(segment)) {
    gaps_.try_emplace(segment);
    return;
  }
  const auto found = gaps_.find(segment);
  if (found == gaps_.end() || found->second.version > context_.model.VersionOf(segment)) return;
  CloseRequest(segment);
  gaps_.erase(found);
}

// Ends the segment's request. A fast reply enlarges the window by one. A slow one shrinks it, and
// marks the downlink as full for a while.
void Repair::CloseRequest(uint32_t segment, bool is_copy) {
  const auto requested = requested_at_.extract(segment);
  if (requested.empty()) return;
  // FastReplySeconds is half a second, plus up to 2 s of the other end's own latency.
  const double quick = is_entering() ? kQuickFirstCopySeconds
                       : is_joiner() ? kQuickCopySeconds
                                     : context_.FastReplySeconds();
  const double seconds = context_.now - requested.mapped();
  const bool is_quick = seconds < quick;
  full_until_ = is_quick ? 0 : context_.now + std::min(2 * seconds, context_.ReplyTimeout());
  // Steps are small, so a few fast replies with steps do not show that more copies would fit.
  if (!is_copy && (is_joiner() || gaps_.size() < Window())) return;
  requests_max_ =
      std::clamp(is_quick ? requests_max_ + 1 : requests_max_ - 1, kRequestsMin, kRequestsMax);
}

// Asks a peer for what follows this replica's version of the segment. If this replica has an update
// that still waits for its outer step, the request also asks whether that was lost.
void Repair::SendRequest(PeerId to, uint32_t segment) {
  const GlobalModel& model = context_.model;
  RepairRequest request = {.segment = segment,
                           .version = model.VersionOf(segment),
                           .accepts_quantized = accepts_quantized(),
                           .needs_copy = !accepts_quantized() && model.is_quantized(segment),
                           .has_room = precision_ == Precision::kRefining || full_until_ == 0};
  if (const UpdateMessage* update = updates_.Find(segment)) request.open_update = update->id();
  Peer& peer = *context_.membership.Find(to);
  // Starts the timeout after which the peer counts as silent.
  peer.requested_at = std::min(peer.requested_at, context_.now);
  context_.outbox.Post(to, request);
}

// This replica's update has had no outer step for too long. Asks the replica that should have it
// whether it was lost. That is the owner, or a *delegate*, which collects updates behind one
// uplink.
void Repair::Probe(uint32_t segment) {
  const PeerId to = context_.membership.targets()[segment];
  // Each replica must detect a silent owner by itself, even if it only talks to a delegate.
  if (const PeerId owner = context_.membership.owners()[segment]; owner != to) {
    double& requested_at = context_.membership.Find(owner)->requested_at;
    requested_at = std::min(requested_at, context_.now);
  }
  if (to == context_.membership.self()) {
    const UpdateMessage& update = *updates_.Find(segment);
    if (!owner_.HasUpdate(segment, update.id())) updates_.Send(segment);
    return;
  }
  // There is nobody to ask, or the gap's own request will carry the question.
  if (to == 0 || gaps_.contains(segment)) return;
  if (!context_.is_left_out()) {
    SendRequest(to, segment);
  } else if (context_.outbox.Unsent(to, segment) == 0) {
    // On a slow link the question waits for room in the window, like any other request.
    gaps_[segment] = {.source = to};
  }
}

// Answers a request in one of three ways: with only this replica's version if it cannot help now,
// with the missing steps and then its version, or with a copy. Each answer also says whether the
// peer's update has been lost.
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
        !owner_.HasUpdate(segment, *update);
  }
  // If values are already on their way, they may be all that the peer lacks; otherwise it asks
  // again. A slow link gets one reply at a time, until it has shown that it has room.
  // Unsent counts the queued messages with values of one segment, and HasValues covers all
  // segments.
  const bool is_slow = context_.membership.IsLeftOut(*context_.membership.Find(from));
  const bool is_busy = is_slow && !request.has_room ? context_.outbox.HasValues(from)
                                                    : context_.outbox.Unsent(from, segment) > 0;
  if (!has_values || request.version > answer.version || is_busy)
    return context_.outbox.Post(from, answer);
  // `count` is how many steps the peer lacks. It is empty if its version is not in the history.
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
  // A peer that can follow gets the segment's future steps without asking.
  if (can_follow) {
    owner_.Subscribe(from, segment);
  } else {
    owner_.Unsubscribe(from);
  }
  // Steps keep the peer's history, so a fast link gets them up to twice the size of a copy.
  const uint64_t step_bytes_max = (is_slow ? 1 : 2) * uint64_t{shape.CodeBytes(bits)};
  if (has_steps && bytes <= step_bytes_max) {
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

// Handles a peer's announcement of its version, which may be the end of a reply.
void Repair::OnVersion(PeerId from, const VersionMessage& announced) {
  const uint32_t segment = announced.segment;
  const auto gap = gaps_.find(segment);
  if (announced.is_reply)
    context_.others_latency = 1e-3 * static_cast<double>(announced.status.latency_ms);
  if (announced.is_reply && gap != gaps_.end() && gap->second.source == from) {
    // The gap closes, and reopens below if the segment still lacks something. A source that has no
    // values counts as a failed try.
    const bool has_failed = announced.version.training == 0;
    gap->second = {.failures = gap->second.failures + (has_failed ? 1 : 0)};
    requested_at_.erase(segment);
    OnVersionChanged(segment);
  }
  CompareVersion(from, segment, announced.version);
  ResendUpdateIfLost(from, segment, announced.status);
}

// Resends this replica's update if the peer that should have it reports it as lost.
void Repair::ResendUpdateIfLost(PeerId from, uint32_t segment, const RepairStatus& status) {
  const UpdateMessage* const update = updates_.Find(segment);
  if (update == nullptr) return;
  const bool is_lost = status.is_update_lost && status.open_update == update->tags.front();
  const bool is_from_target = context_.membership.targets()[segment] == from;
  const bool is_on_its_way = context_.outbox.Unsent(from, segment) != 0;
  if (is_lost && is_from_target && !is_on_its_way) updates_.Send(segment);
}

// Takes a copy if it makes quantized values exact, or is of a newer version, and returns whether it
// did. If the copy replaces a branch with enough training of its own, that training is merged: the
// trainer keeps its weights, so its next update carries the difference.
bool Repair::OnCopy(PeerId from, const CopyMessage& copy) {
  const uint32_t segment = copy.segment;
  const Version own = context_.model.VersionOf(segment);
  context_.others_latency = 1e-3 * static_cast<double>(copy.status.latency_ms);
  // A reply to a request that has timed out counts as a slow reply.
  if (gaps_.contains(segment)) requested_at_.try_emplace(segment, -INFINITY);
  CloseRequest(segment, /*is_copy=*/true);
  if (context_.model.Refine(copy)) {
    ResendUpdateIfLost(from, segment, copy.status);
    return true;
  }
  if (copy.version() <= own) return false;
  // A branch that has merely stood still is not merged, because it would pull the model back.
  // IdleStepsMax is about four sync intervals.
  const bool has_kept_up =
      own.training != 0 && own.step + context_.IdleStepsMax() >= copy.version().step;
  const Record& record = context_.model.RecordOf(segment);
  // Merging quantized values would add their quantization error to the model.
  const bool are_exact = !context_.model.is_quantized(segment) && !copy.is_quantized;
  // The branches began from different weights (`origin`), or the copy lacks enough of the updates
  // here.
  const bool has_own_training = record.origin != copy.record->origin ||
                                record.MostMissingFrom(*copy.record) >= kMergedUpdatesMin;
  const bool merges = has_kept_up && are_exact && has_own_training;
  context_.model.TakeCopy(copy, merges);
  if (own.training != 0) ++context_.counts.repairs;
  updates_.FollowCopy(segment, merges);
  ResendUpdateIfLost(from, segment, copy.status);
  return true;
}

// Returns the peer to ask after that many `failures`, or 0. Even attempts go to the replica that
// normally sends the segment's steps, and odd ones to the other replicas one after another.
PeerId Repair::ChooseSource(uint32_t segment, uint32_t failures) const {
  if (failures % 2 == 0 && !context_.membership.Owns(segment) &&
      context_.membership.own() != nullptr)
    return context_.membership.SourceOf(*context_.membership.own(), segment);
  const std::vector<PeerId> others = context_.membership.Others();
  return others.empty() ? 0 : others[(segment + failures / 2) % others.size()];
}

// This replica has turned out to be slow, and the replies would clog its link. So it cancels all
// requests, and begins again with the smallest window.
void Repair::WithdrawRequests() {
  for (const PeerId id : context_.membership.Others())
    context_.outbox.Withdraw(
        id, [](const Message& message) { return std::holds_alternative<RepairRequest>(message); });
  requested_at_.clear();
  full_until_ = context_.now + context_.ReplyTimeout();
  requests_max_ = kRequestsMin;
}

// Whether this owner may *adopt* its quantized values, which declares them exact. That is the last
// resort when no peer has the exact ones.
bool Repair::MayAdopt(uint32_t segment) const {
  const auto may_return = [this](const auto& each) {
    return each.second.is_silent && context_.now < each.second.requested_at + kAdoptionDelay;
  };
  return context_.model.is_quantized(segment) && context_.membership.Owns(segment) &&
         std::ranges::none_of(context_.membership.peers(), may_return);
}

// Gives the gap a source that replies, unless it has one. Opens the gap if there is none.
void Repair::FindSource(uint32_t segment) {
  Gap& gap = gaps_[segment];
  const Peer* const source = context_.membership.Find(gap.source);
  if (source != nullptr && !source->is_silent) return;
  if (gap.source != 0) ++gap.failures;
  const PeerId chosen = ChooseSource(segment, gap.failures);
  // Only every second try goes to another peer, hence the factor 2.
  const bool has_tried_all = chosen == 0 || gap.failures > 2 * context_.membership.peers().size();
  if (has_tried_all && MayAdopt(segment)) {
    context_.model.AdoptQuantized(segment);
    ++context_.counts.adoptions;
    context_.counts.adopted_at = context_.now;
  }
  gap = {.source = chosen, .failures = gap.failures};
  requested_at_.erase(segment);
  OnVersionChanged(segment);
}

// Sets whether quantized values will do (kQuantized), are replaced gradually (kRefining), or must
// become exact before the segment sends updates (kExact).
void Repair::SetPrecision(Precision precision) {
  if (precision == precision_) return;
  // Exact copies are four times as large, so a slow link starts again with the smallest window.
  if (accepts_quantized() && context_.is_left_out()) requests_max_ = kRequestsMin;
  precision_ = precision;
  FindAllSources();
}

// Finds a source for every segment that is behind, after the members or owners have changed.
void Repair::FindAllSources() {
  if (gaps_.empty() && context_.model.missing() == 0 && context_.model.quantized().empty()) return;
  for (uint32_t segment = 0; segment < context_.model.layout().count(); ++segment) {
    if (IsBehind(segment)) FindSource(segment);
  }
}

// Expires overdue requests, so that Advance repeats them, and replaces silent sources. A quantized
// copy is smaller, so it gets less time.
void Repair::Tick() {
  const bool requests_quantized = accepts_quantized() && context_.is_left_out();
  const double timeout =
      context_.ReplyTimeout() * (requests_quantized ? kQuantizedCopyBits / 32.0 : 1);
  for (const uint32_t segment : request_round_robin_.Next(requested_at_)) {
    if (context_.IsOverdue(requested_at_[segment], timeout)) requested_at_.erase(segment);
  }
  for (const uint32_t segment : round_robin_.Next(gaps_)) FindSource(segment);
}

// How many requests may be open. A slow link starts with one copy at a time, because several would
// take so long that the daemon would consider them hung. So does a joiner that trains, whose steps
// queue behind the copies.
size_t Repair::Window() const {
  // This is 1 while `requests_max_` is at its minimum.
  const size_t small_window = requests_max_ + 1 - kRequestsMin;
  if (context_.is_left_out()) return small_window;
  const size_t adaptive = precision_ == Precision::kRefining ? small_window : requests_max_;
  const size_t segments_per_request =
      accepts_quantized() ? kSegmentsPerQuantizedRequest : kSegmentsPerExactRequest;
  return adaptive + context_.model.layout().count() / segments_per_request;
}

// Sends the requests for which the window has room. A slow link never catches up with all segments,
// so the gaps are served in round-robin order.
void Repair::Advance() {
  const size_t open_max = Window();
  const std::set<uint32_t>& quantized = context_.model.quantized();
  // A replica that refines its model opens gaps for only as many quantized segments as it can
  // request.
  while (precision_ == Precision::kRefining &&
         gaps_.size() < std::min(open_max, quantized.size())) {
    const auto found = quantized.upper_bound(last_refined_);
    last_refined_ = found != quantized.end() ? *found : *quantized.begin();
    FindSource(last_refined_);
  }
  // Nothing is left to do if every gap has an open request.
  if (requested_at_.size() == gaps_.size()) return;
  auto next = gaps_.upper_bound(last_requested_);
  for (size_t k = 0; k < gaps_.size() && requested_at_.size() < open_max; ++k, ++next) {
    if (next == gaps_.end()) next = gaps_.begin();
    const auto& [segment, gap] = *next;
    if (k == 2 * kRequestsMax) {  // this bounds the work of one call, and the next one resumes here
      last_requested_ = segment - 1;
      return;
    }
    const bool has_source = context_.membership.Find(gap.source) != nullptr;
    if (!has_source || requested_at_.contains(segment)) continue;
    requested_at_[segment] = context_.now;
    last_requested_ = segment;
    SendRequest(gap.source, segment);
  }
}

}  // namespace weightmesh::client::global
