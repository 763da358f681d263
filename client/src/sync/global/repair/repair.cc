// Tracks what this replica has missed of the model, and requests it from its peers.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// A replica that misses a step, or joins, has a *gap* in that segment:
// 1. CompareVersion or FindSource opens the gap, and picks a peer as its source.
// 2. Advance sends the request when the congestion window has room.
// 3. The source replies with a copy of the segment (OnCopy), which is exact or quantized to 8 bits,
//    or with the missing steps and its version (OnVersion).
// 4. OnVersionChanged closes the gap.
//
// A Gap has the peer to ask (`source`, or 0 for none yet), the newest `version` that is known to
// exist, and the number of sources that have failed. `window_` has the open requests, and limits
// their number. `precision_` says what becomes of quantized segments: they may stay so
// (kQuantized), become exact a few at a time (kRefining), or are all behind until they are exact
// (kExact).
//
// Terms:
// - A Version has an `id`, which hashes the segment's history, and `training`, a logical clock that
//   is 0 while it has no values. A network partition forks the history into *branches*, of which
//   the one with the greater version wins.
// - A replica on a much slower link than most is *left out*: it owns no segments.
// - A peer is *silent* if it has not replied in time.
// - A segment's *target* is where this replica sends its updates: the owner, or a *delegate* that
//   collects them behind a shared uplink. The id 0 means that there is none.
#include "client/src/sync/global/repair/repair.h"

#include "client/src/sync/global/repair/branch_merge.h"
#include "client/src/sync/global/repair/repair_reply.h"

namespace weightmesh::client::global {
namespace {

// How many seconds an owner with quantized values waits for a silent replica, which may return with
// the exact ones. The segment makes no steps meanwhile.
constexpr double kAdoptionDelay = 60;
// Bounds the work of one Advance. The next call resumes where it has stopped.
constexpr size_t kGapsPerCallMax = 2 * RequestWindow::kRequestsMax;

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
    // Only joiners and replicas that are left out accept quantized values. If a joiner has values
    // already, a second quantized copy would only delay its first step.
    const bool is_joining = accepts_quantized() && !context_.is_left_out();
    if (is_joining && own.training != 0) return;
    Gap& gap = gaps_[segment];
    if (version <= gap.version) return;
    gap.version = version;
    if (!window_.IsOpen(segment)) gap.source = from;  // an open request keeps its source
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
  // This ends the request, if it is still open. OnCopy has already ended one that a copy answers.
  window_.CloseWithSteps(segment, gaps_.size());
  gaps_.erase(found);
}

// Asks a peer for what follows this replica's version of the segment. If this replica has an update
// that still waits for its outer step, the request also asks whether that was lost.
void Repair::SendRequest(PeerId to, uint32_t segment) {
  const GlobalModel& model = context_.model;
  RepairRequest request = {
      .segment = segment,
      .version = model.VersionOf(segment),
      .accepts_quantized = accepts_quantized(),
      .needs_copy = !accepts_quantized() && model.is_quantized(segment),
      // Without this, a peer sends a replica that is left out only one reply at a time.
      .has_room = precision_ == Precision::kRefining || !window_.was_last_reply_slow()};
  if (const UpdateMessage* update = updates_.Find(segment)) request.open_update = update->id();
  Peer& peer = *context_.membership.Find(to);
  // Starts the timeout after which the peer counts as silent.
  peer.requested_at = std::min(peer.requested_at, context_.now);
  context_.outbox.Post(to, request);
}

// This replica's update has had no outer step for too long. Asks its target whether it was lost.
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
    // On a slow link the question is pointless while the update is still queued here. Afterwards it
    // waits for room in the window, like any other request.
    gaps_[segment] = {.source = to};
  }
}

// Answers a peer's request, which may also show that the peer is ahead of this replica. `servable`
// is this replica's version, or the empty one if it has no exact values.
void Repair::OnRequest(PeerId from, const RepairRequest& request) {
  const Version servable = ServableVersion(context_.model, request.segment);
  if (request.version > servable) CompareVersion(from, request.segment, request.version);
  ReplyToRepairRequest(from, request, servable, &context_, &owner_);
}

// Handles a peer's announcement of its version, which may be the end of a reply.
void Repair::OnVersion(PeerId from, const VersionMessage& announced) {
  const uint32_t segment = announced.segment;
  const auto gap = gaps_.find(segment);
  // The peer's own latency helps to tell its delay from that of this replica's link.
  if (announced.is_reply)
    context_.others_latency = 1e-3 * static_cast<double>(announced.status.latency_ms);
  if (announced.is_reply && gap != gaps_.end() && gap->second.source == from) {
    // The source has sent all it has, so the gap forgets that source and the version that it has
    // waited for. OnVersionChanged then closes it, unless the segment needs a copy. CompareVersion
    // opens it again if the source is still ahead. A source without values counts as a failed try.
    const bool has_failed = announced.version.training == 0;
    gap->second = {.failures = gap->second.failures + (has_failed ? 1 : 0)};
    window_.Cancel(segment);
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
  if (gaps_.contains(segment)) window_.ReopenIfExpired(segment);
  window_.CloseWithCopy(segment);
  if (context_.model.Refine(copy)) {
    ResendUpdateIfLost(from, segment, copy.status);
    return true;
  }
  if (copy.version() <= own) return false;
  const bool merges = ShouldMergeBranch(context_, copy);
  context_.model.TakeCopy(copy, merges);
  if (own.training != 0) ++context_.counts.repairs;  // a joiner's first copy is no repair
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
  window_.BackOff();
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

// Gives the gap a source that replies, unless it has one. Opens the gap if there is none. If all
// peers have failed, an owner adopts its quantized values, which can close the gap.
void Repair::FindSource(uint32_t segment) {
  Gap& gap = gaps_[segment];
  const Peer* const source = context_.membership.Find(gap.source);
  if (source != nullptr && !source->is_silent) return;
  if (gap.source != 0) ++gap.failures;  // that source has left, or is silent
  const PeerId chosen = ChooseSource(segment, gap.failures);
  // Only every second try goes to another peer, hence the factor 2.
  const bool has_tried_all = chosen == 0 || gap.failures > 2 * context_.membership.peers().size();
  if (has_tried_all && MayAdopt(segment)) {
    context_.model.AdoptQuantized(segment);
    ++context_.counts.adoptions;
    context_.counts.adopted_at = context_.now;
  }
  gap = {.source = chosen, .failures = gap.failures};
  window_.Cancel(segment);
  OnVersionChanged(segment);
}

// Sets whether quantized values will do (kQuantized), are replaced gradually (kRefining), or must
// become exact before the segment sends updates (kExact).
void Repair::SetPrecision(Precision precision) {
  if (precision == precision_) return;
  // Exact copies are four times as large, so a slow link starts again with the smallest window.
  if (accepts_quantized() && context_.is_left_out()) window_.ShrinkToMinimum();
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

// Expires overdue requests, so that Advance repeats them, and replaces silent sources.
void Repair::Tick() {
  window_.CancelOverdue();
  for (const uint32_t segment : round_robin_.Next(gaps_)) FindSource(segment);
}

// A replica that refines its model opens gaps for only as many quantized segments as it can
// request, in round-robin order.
void Repair::OpenGapsToRefine(size_t open_max) {
  const std::set<uint32_t>& quantized = context_.model.quantized();
  while (gaps_.size() < std::min(open_max, quantized.size())) {
    const auto found = quantized.upper_bound(last_refined_);
    last_refined_ = found != quantized.end() ? *found : *quantized.begin();
    FindSource(last_refined_);
  }
}

// Sends the requests for which the window has room. A slow link never catches up with all segments,
// so the gaps are served in round-robin order.
void Repair::Advance() {
  const size_t open_max = window_.Limit();
  if (precision_ == Precision::kRefining) OpenGapsToRefine(open_max);
  // Nothing is left to do if every gap has an open request.
  if (window_.open_count() == gaps_.size()) return;
  auto next = gaps_.upper_bound(last_requested_);
  for (size_t k = 0; k < gaps_.size() && window_.open_count() < open_max; ++k, ++next) {
    if (next == gaps_.end()) next = gaps_.begin();
    const auto& [segment, gap] = *next;
    if (k == kGapsPerCallMax) {
      last_requested_ = segment - 1;  // the next call begins with this segment
      return;
    }
    const bool has_source = context_.membership.Find(gap.source) != nullptr;
    if (!has_source || window_.IsOpen(segment)) continue;
    window_.Open(segment);
    last_requested_ = segment;
    SendRequest(gap.source, segment);
  }
}

}  // namespace weightmesh::client::global
