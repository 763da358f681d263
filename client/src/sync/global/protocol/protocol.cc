// The core of the sync protocol on one replica. It passes each incoming message to the component
// that handles it, runs the timers, and keeps the segments' owners up to date.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The components are `updates_` (this replica's own updates), `owner_` (its work as an owner),
// `repair_` (fetching what it has missed), and `consensus_` (an exact average of all replicas,
// called a *consensus*). They share `context_`, which has the model, the peers, the outgoing
// messages and the time. Each outer step gives its segment a new *version*.
//
// Three conditions take a replica's segments away:
// - A peer is *silent* if it has not replied in time. Any datagram from it ends that.
// - This replica is *slow* while most of its updates miss their outer step. If most others are
//   fast, it is then *left out*, and nobody waits for its updates.
// - This replica is *quantized* from the start of its join until it has the exact model. It first
//   fetches an 8-bit copy (Stage::kQuantized). It then either waits for the exact one (kExact), or
//   trains while that arrives (kBrief). The stage kDone means that no join is under way.
// Each datagram tells its receiver the last two. A *hello* is a message that only serves to do
// that, or to ask for a sign of life.
//
// All calls come under one lock. The trainer *pins* a segment while it reads it without that lock,
// and changes to the segment wait until Unpin.
#include "client/src/sync/global/protocol/protocol.h"

#include "client/src/sync/global/protocol/failure_detector.h"
#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The protocol's clock advances at most this much per call. A longer gap means that this process
// was suspended, and counting it would make every peer look silent. It must exceed a tick.
constexpr double kGapSecondsMax = 0.5;

}  // namespace

// Advances the protocol's clock, and runs the timers if they are due.
void Protocol::SetTime(double now) {
  const double elapsed = now - callers_time_;
  callers_time_ = now;
  context_.now += std::clamp(elapsed, 0.0, kGapSecondsMax);
  // Half a tick suffices, so that a caller that wakes slightly early does not skip a tick.
  // TimerSlowdown is 1, and rises up to 6 while the daemon is overloaded.
  if (context_.now >= ticked_at_ + context_.TimerSlowdown() * kTickSeconds / 2) Tick();
}

void Protocol::Tick() {
  ticked_at_ = context_.now;
  if (DetectSilentPeers(&context_, [this](PeerId id) { owner_.Unsubscribe(id); })) Reassign();
  CheckOwnSpeed();
  AdvanceJoin();
  // Asks the owners about own updates whose outer step is overdue.
  for (const uint32_t segment : updates_.TakeOverdue()) repair_.Probe(segment);
  owner_.Tick();
  consensus_.Tick();
  repair_.Tick();
  repair_.Advance();
}

// Marks this replica as slow or as fast, and tells the others of a change.
void Protocol::CheckOwnSpeed() {
  Peer* const own = context_.membership.Find(context_.membership.self());
  if (own == nullptr) return;
  // A replica that lacks the newest version of most segments sends too few updates to measure their
  // lateness. If that lasts, they all count as late. A slow replica or a joiner is expected to lag.
  const bool should_keep_up = !own->is_slow && own->member.is_joining == 0;
  if (slow_link_.TrackBacklog(context_.now, should_keep_up && repair_.IsBehindInMost()))
    updates_.CountAllAsLate();
  slow_link_.Update(context_.now, updates_.lateness(), own->is_slow);
  // is_late() is the new verdict, and is_slow the one that the others have been told.
  if (slow_link_.is_late() == own->is_slow) return;
  const bool has_recovered = own->is_slow;
  if (has_recovered && !MayOwnAgain()) return;
  own->is_slow = slow_link_.is_late();
  if (own->is_slow) {
    slow_link_.BackOff(context_.now);  // it stays slow for longer after each relapse
    repair_.WithdrawRequests();
  }
  SendHelloToAll();
  Reassign();
}

// An owner serves its values to others, so they must be exact and current. A change of owners would
// also make a consensus fail.
bool Protocol::MayOwnAgain() const {
  return consensus_.state() == ConsensusExchange::State::kNone &&
         context_.model.quantized().empty() && !repair_.IsBehindInAny();
}

// Advances this replica's join, and tells the others when it becomes or ceases to be quantized.
void Protocol::AdvanceJoin() {
  join_progress_.Advance();
  ChoosePrecision();
  Peer* const own = context_.membership.Find(context_.membership.self());
  const bool is_quantized = join_progress_.stage() != JoinProgress::Stage::kDone;
  if (own == nullptr || own->is_quantized == is_quantized) return;
  own->is_quantized = is_quantized;
  SendHelloToAll();
  Reassign();
}

// Decides at which precision this replica fetches the segments that it lacks:
// - kExact during a consensus, and in normal training.
// - kQuantized (8 bits) until a joiner has entered the run, because it needs its link for the
//   optimizer's state first. Also while a replica that is left out is still late.
// - kRefining trains on from 8-bit values, and makes a few segments at a time exact. That is for a
//   joiner that has not waited for the exact model, and for a replica whose link has recovered.
void Protocol::ChoosePrecision() {
  const Peer* const own = context_.membership.own();
  const bool is_brief_join = join_progress_.stage() == JoinProgress::Stage::kBrief;
  const bool is_in_run = own != nullptr && own->member.is_joining == 0;  // as its daemon says
  const bool is_entering =
      join_progress_.stage() == JoinProgress::Stage::kQuantized || (is_brief_join && !is_in_run);
  // An owner needs exact values, so a replica is treated as left out only once it owns nothing.
  const bool is_left_out = context_.is_left_out() && context_.membership.owned_parameters() == 0;
  if (consensus_.state() != ConsensusExchange::State::kNone)
    return repair_.SetPrecision(Precision::kExact);
  if (is_entering || (is_left_out && slow_link_.is_late()))
    return repair_.SetPrecision(Precision::kQuantized);
  repair_.SetPrecision(is_brief_join || is_left_out ? Precision::kRefining : Precision::kExact);
}

void Protocol::SendHelloToAll() {
  for (const PeerId id : context_.membership.Others()) context_.outbox.Post(id, HelloMessage{});
}

// Takes the daemon's new list of replicas, and drops all state of those that have left.
void Protocol::SetMembership(std::span<const mail::Member> members) {
  for (const PeerId gone : context_.membership.Set(members, context_.trainer.step)) {
    context_.outbox.Forget(gone);
    owner_.Forget(gone);
    consensus_.Forget(gone);
    pins_.Forget(gone);
  }
  // A new member does not know that this replica is still quantized, and would assign it segments.
  if (join_progress_.stage() != JoinProgress::Stage::kDone) SendHelloToAll();
  Reassign();
  Tick();
}

// Recomputes the owners, and resends each unanswered update whose *target* has changed. The target
// is the owner, or a replica behind the same uplink that collects updates for the owner.
void Protocol::Reassign() {
  Membership& membership = context_.membership;
  const std::vector<PeerId> old_owners = membership.owners();
  const std::vector<PeerId> old_targets = membership.targets();
  if (!membership.Reassign()) return;
  const auto has_moved = [&](uint32_t k) {
    return old_owners[k] != membership.owners()[k] || old_targets[k] != membership.targets()[k];
  };
  // Updates that are still queued for their old target are taken back.
  for (const PeerId id : membership.Others()) {
    context_.outbox.Withdraw(id, [&](const Message& message) {
      const auto* update = std::get_if<UpdateMessage>(&message);
      return update != nullptr && old_targets[update->segment] == id && has_moved(update->segment);
    });
  }
  for (uint32_t segment = 0; segment < old_owners.size(); ++segment) {
    if (!has_moved(segment)) continue;
    owner_.Reassigned(segment, old_owners[segment]);
    updates_.Send(segment);
  }
  // Segments that are behind may now need another peer to ask.
  repair_.FindAllSources();
}

// Handles one datagram: first the flags that describe its sender, and then each message.
void Protocol::Receive(PeerId from, const Datagram& datagram, const std::function<void()>& pause) {
  Peer* const peer = context_.membership.Find(from);
  if (peer == nullptr || from == context_.membership.self()) return;
  peer->requested_at = INFINITY;  // no request is open now, since any datagram counts as a reply
  const bool was_silent = std::exchange(peer->is_silent, false);
  // More outer steps would clog the link of a peer that has turned slow. It now has to ask for
  // them.
  if (datagram.is_slow && !peer->is_slow) owner_.Unsubscribe(from);
  const bool has_new_flags =
      peer->is_slow != datagram.is_slow || peer->is_quantized != datagram.is_quantized;
  peer->is_slow = datagram.is_slow;
  peer->is_quantized = datagram.is_quantized;
  if (has_new_flags || was_silent) Reassign();
  for (const Message& message : datagram.messages) {
    Dispatch(from, message);
    if (join_progress_.stage() != JoinProgress::Stage::kDone) AdvanceJoin();
    // `pause` lets the caller release the lock between two messages.
    if (pause != nullptr) pause();
  }
  repair_.Advance();
}

// Unpins all segments, and catches up on what was held back. Returns whether there was any.
bool Protocol::Unpin() {
  PinnedSegments::Deferred deferred = pins_.UnpinAll();
  if (deferred.messages.empty() && deferred.reductions.empty()) return false;
  for (const auto& [from, message] : deferred.messages) Dispatch(from, message);
  for (Reduction& reduction : deferred.reductions) Finish(&reduction);
  repair_.Advance();
  return true;
}

// Passes a message to the Handle for its type, or holds it back.
void Protocol::Dispatch(PeerId from, const Message& message) {
  if (pins_.MustDefer(message)) return pins_.Defer(from, message);
  std::visit([&](const auto& typed) { Handle(from, typed); }, message);
}

// A large message has arrived. Replies may be queued behind it, so this extends their timeouts.
void Protocol::NoteBulkMessage() {
  // A trainer that waits for a consensus watches this counter, and does not time out while it
  // rises.
  ++context_.counts.awaited_messages;
  context_.bulk_received_at = context_.now;
}

// A hello may also say that its sender waits in a consensus at `consensus_step`, or has paused its
// updates. In the second case it is marked as absent, so that outer steps no longer wait for it.
void Protocol::Handle(PeerId from, const HelloMessage& hello) {
  if (hello.consensus_step != 0) context_.consensus_step = hello.consensus_step;
  if (hello.pauses_updates) {
    context_.membership.Find(from)->is_absent = true;
    owner_.Tick();  // some outer steps may have waited only for this peer
  }
  if (hello.needs_reply) context_.outbox.Post(from, HelloMessage{});
}

// An update also shows its sender's version. CompareVersion starts a repair if that is newer.
void Protocol::Handle(PeerId from, const UpdateMessage& update) {
  if (update.consensus != 0) NoteBulkMessage();
  repair_.CompareVersion(from, update.segment, update.version);
  // AddUpdate refuses an update that an outer step has already included or dropped. Its sender has
  // then missed that step, and is told the version so that it asks for it.
  if (!owner_.AddUpdate(from, update)) repair_.SendVersion(from, update.segment);
}

// A step applies only to the version that it was made from. Any other step shows that one of the
// two replicas has missed something.
void Protocol::Handle(PeerId from, const StepMessage& step) {
  if (step.consensus != 0) NoteBulkMessage();
  if (step.parent.id == context_.model.VersionOf(step.segment).id) return AddStep(step);
  repair_.CompareVersion(from, step.segment, After(step));  // the version that the step leads to
}

void Protocol::Handle(PeerId from, const RepairRequest& request) {
  repair_.OnRequest(from, request);
}

void Protocol::Handle(PeerId from, const VersionMessage& announced) {
  repair_.OnVersion(from, announced);
}

// A *copy* has all values of a segment. A joiner also measures its link by the copies.
void Protocol::Handle(PeerId from, const CopyMessage& copy) {
  NoteBulkMessage();
  join_progress_.Note(copy);
  if (repair_.OnCopy(from, copy)) OnVersionChanged(copy.segment);
}

void Protocol::Handle(PeerId from, const VoteMessage& vote) { consensus_.OnVote(from, vote); }

// Applies an outer step to the global model, and passes it on to the peers that this replica
// serves.
void Protocol::AddStep(const StepMessage& step) {
  WEIGHTMESH_INVARIANT(!pins_.IsPinned(step.segment));
  // A replica that gathers the segment's updates keeps more past steps, to serve late replicas.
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

// Returns the next datagram to send, with this replica's current flags, and its receiver. The
// caller chooses `ticket` to identify it, and later passes that to Sent.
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

// The datagram with that ticket has arrived, or is lost. `slow_window_` learns from its delay how
// many updates a slow link can carry at once.
void Protocol::Sent(uint32_t ticket) {
  context_.outbox.Sent(ticket);
  slow_window_.Sent(ticket, repair_.HasRoom());
}

// Whether nothing is queued or under way, except to peers that are silent or still joining.
bool Protocol::HasSentAll() const {
  return std::ranges::all_of(context_.membership.peers(), [this](const auto& each) {
    const Peer& peer = each.second;
    return context_.outbox.IsEmpty(each.first) || peer.is_silent || peer.member.is_joining != 0;
  });
}

// Returns a Reduction: the inputs of an outer step that is ready to be computed. Another thread
// computes it without the lock, and passes it to Finish. An owner makes no step while its own
// values of the segment are outdated or quantized.
std::optional<Reduction> Protocol::TakeReduction() {
  while (const std::optional<uint32_t> segment = owner_.TakeCandidate()) {
    if (repair_.IsBehind(*segment) || context_.model.is_quantized(*segment)) continue;
    if (std::optional<Reduction> reduction = owner_.BeginReduction(*segment)) return reduction;
  }
  return std::nullopt;
}

// Takes back a computed result, and applies it if it is a valid outer step.
void Protocol::Finish(Reduction* reduction) {
  if (pins_.IsPinned(reduction->result.segment)) return pins_.Defer(std::move(*reduction));
  if (owner_.FinishReduction(reduction)) AddStep(reduction->ToStep());
}

// Called when this replica stops training to wait for a consensus. The first hello overtakes the
// queue, and tells the others that it waits at this step. The second tells the owners, including
// this one, not to wait for its updates.
void Protocol::PauseUpdates() {
  const HelloMessage hello = {.pauses_updates = true};
  for (const PeerId id : context_.membership.Others()) {
    context_.outbox.PostFirst(id, {.consensus_step = context_.trainer.step});
    context_.outbox.Post(id, hello);  // after its last update
  }
  if (context_.membership.own() != nullptr) Handle(context_.membership.self(), hello);
}

// Whether this replica has an exact model, and at least one other replica trains with it.
bool Protocol::HasCompany() const {
  if (!context_.model.quantized().empty()) return false;
  // A replica does not train while it joins, is silent, or has run ahead of the others.
  // may_update() is the same test for this replica.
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
