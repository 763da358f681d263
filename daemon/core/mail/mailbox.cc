// Moves *datagrams* between one local replica and the other replicas of its run. Trainers that keep
// a global model (in the manner of DiLoCo) send their updates as such opaque messages.
//
// The trainer and the daemon share a memory window of equal *slots*: the first half for sending,
// and the second for receiving. They hand slots to each other with short *notes*.
//
// The transports only know *pulls*, in which the receiver (the *reader*) asks a *source* for data.
// So the mailbox keeps pull requests open at each peer. It *holds* the peers' requests, and answers
// one with each queued datagram, as far as congestion control (lanes_) allows. A peer is named by
// the low half of its replica id.
//
// One datagram goes through these calls:
//
// 1. The reader's Advance opens a pull into a free slot, and the source holds it (PullRequested).
// 2. The source's trainer hands over a send slot (Note), and the next Advance answers a held
//    request.
// 3. The reader gets PullAnswered and PullEnded, and passes the slot to its trainer, which returns
//    it with another Note. The source gets SendEnded, and returns its slot.
//
// Each On for a transport event returns whether the event was for this mailbox. Tick runs on a
// timer, also after Close, which sets replica_ to null. request_ has the number of slots in each
// half and their size. queued_ has the datagrams that wait, and pulls_ and sends_ the transfers
// that the transport has not ended. A *session* identifies one process of a daemon. A *site* is a
// group of machines that share an uplink.
#include "daemon/core/mail/mailbox.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdlib>
#include <set>
#include <utility>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// The most open pulls at one replica, which bounds the requests that a peer must hold.
constexpr uint32_t kMailPullsMax = 16;
// An idle pull is renewed after this time, because its source may have lost it, or its path
// changed.
constexpr absl::Duration kMailPullTime = absl::Seconds(30);
// The pause after a refused pull, which prevents a busy loop. A request from the other side ends
// it.
constexpr absl::Duration kMailPause = absl::Seconds(1);
// A transfer hangs if it takes this much longer than at kDatagramRateMin bytes per second. Its link
// is then cut, so both values are generous enough for any link that can train at all.
constexpr absl::Duration kDatagramHangTime = absl::Seconds(15);
constexpr double kDatagramRateMin = 4000;

// Under overload the first pulls are spread over at most this time, which the trainers' timeouts
// allow for.
constexpr absl::Duration kFirstPullsSpread = absl::Seconds(64);

// The *backlog* is the delay that overload adds to calls in the mesh. This rounds it down to 125 ms
// times a power of two, so that the value which the trainer is told changes rarely.
uint32_t BacklogToReport(absl::Duration backlog) {
  constexpr uint32_t kUnitMs = 125;
  return kUnitMs * std::bit_floor(static_cast<uint32_t>(backlog / absl::Milliseconds(kUnitMs)));
}

// Returns the new round trip if it differs by more than 2 ms plus an eighth, and otherwise the old
// one. Each change sends the trainer the whole membership, so small ones are left out.
uint32_t RoundTripToReport(absl::Duration round_trip, int64_t reported_ms) {
  const int64_t ms = absl::ToInt64Milliseconds(round_trip);
  const bool has_changed = std::abs(ms - reported_ms) > 2 + reported_ms / 8;
  return static_cast<uint32_t>(has_changed ? ms : reported_ms);
}

}  // namespace

Mailbox::Mailbox(const MailboxRequested& event, LocalReplica* replica, NodeContext* context)
    : attach_(event.attach),
      request_(event.request),
      replica_(replica),
      context_(context),
      is_with_trainer_(size_t{2} * request_.slots) {
  for (uint32_t slot = 0; slot < request_.slots; ++slot) {
    is_with_trainer_[slot] = true;
    free_slots_.push_back(request_.slots + slot);
  }
}

Mailbox::MailPeer* Mailbox::Find(uint64_t peer) {
  const auto found = peers_.find(peer);
  return found == peers_.end() ? nullptr : &found->second;
}

void Mailbox::Tick() {
  if (replica_ != nullptr) UpdateMembers();
  EndHungTransfers();
  Advance();
}

// Updates peers_ from the run's members, and tells the trainer if the membership has changed. A
// daemon that is merely silent stays in it. The trainers divide the model among the members, so
// otherwise every suspicion would move parts of it.
void Mailbox::UpdateMembers() {
  std::vector<mail::Member> membership;
  std::array<uint32_t, Lanes::kLocalities> replicas = {};
  const std::string& site = replica_->run().Find(replica_->replica())->info.site;
  for (const auto& [id, member] : replica_->run().members()) {
    const ReplicaInfo& info = member.info;
    const bool is_there = IsLive(info.state) && !member.host_gone;  // host_gone: its daemon is dead
    const MailPeer* known = Find(id.low);
    if (known != nullptr &&
        (!is_there || known->node != member.node || known->session != member.session)) {
      DropPeer(id.low);
    }
    if (!is_there) continue;
    Lanes::Locality locality = Lanes::kOtherSite;
    if (member.node == context_->self().node_id) {
      locality = Lanes::kThisMachine;
    } else if (info.site == site) {
      locality = Lanes::kThisSite;
    }
    ++replicas[locality];
    // A machine that names no site is a site of its own.
    const uint64_t site_id = info.site.empty() ? member.node.low : Hash64(info.site);
    const bool is_joining = info.state == ReplicaState::kJoining;
    // is_ahead tells the trainer to ignore that replica's step: it has trained on while the run
    // waited.
    membership.push_back(
        {id.low, site_id, /*round_trip_ms=*/0, is_joining, info.attendance.is_ahead});
    if (id == replica_->replica()) {
      // The replica has no round trip to itself, so its own entry carries the backlog.
      membership.back().round_trip_ms = BacklogToReport(context_->mesh().Backlog());
      continue;
    }
    if (!peers_.contains(id.low)) peers_[id.low] = {member.number, member.node, member.session};
    MailPeer& peer = *Find(id.low);
    peer.lane_state.locality = locality;
    peer.lane_state.round_trip = context_->LeastRoundTrip(member.node);
    peer.reported_round_trip_ms =
        RoundTripToReport(peer.lane_state.round_trip, peer.reported_round_trip_ms);
    membership.back().round_trip_ms = peer.reported_round_trip_ms;
  }
  lanes_.SetReplicas(replicas);  // replicas behind one link share its bandwidth
  if (std::exchange(membership_, membership) != membership)
    context_->Emit(ShowMembership{attach_, membership_});
}

// Forgets a peer, refuses its held requests and cancels the pulls from it. Its open transfers get
// the peer 0, so that they do not count for a later replica with the same id.
void Mailbox::DropPeer(uint64_t peer) {
  const auto dropped = peers_.extract(peer);
  for (const PullRequest& request : dropped.mapped().held) {
    // If no data can reach that daemon, an answer is pointless.
    if (!context_->mesh().HasPath(request.peer, dropped.mapped().session)) break;
    context_->Emit(AnswerPull{AnswerTo(request, wire::Verdict::kDead)});
  }
  for (auto& [id, pull] : pulls_) {
    if (pull.datagram.peer != peer) continue;
    pull.datagram.peer = 0;
    context_->Emit(CancelPull{id});
  }
  for (auto& [id, send] : sends_) {
    if (send.datagram.peer == peer) send.datagram.peer = 0;
  }
}

// Cuts the links on which a datagram has been under way for too long, and renews idle pulls.
void Mailbox::EndHungTransfers() {
  const absl::Time now = context_->now();
  std::set<NodeId> hung;
  const auto check = [&](OpenTransfer& transfer) {
    // LinkPatience is how long a working link may bring nothing, as while other transfers fill it.
    const absl::Duration expected_time = absl::Seconds(transfer.datagram.bytes / kDatagramRateMin) +
                                         context_->LinkPatience(transfer.node);
    if (now < transfer.since + kDatagramHangTime + expected_time) return;
    transfer.since = now;  // so that the link is not cut again at once
    if (transfer.node != context_->self().node_id) hung.insert(transfer.node);
  };
  for (auto& [id, send] : sends_) check(send);
  for (auto& [id, pull] : pulls_) {
    if (pull.datagram.bytes != 0) {  // its data has begun to arrive
      check(pull);
    } else if (now >= pull.since + kMailPullTime) {
      pull.since = now;
      context_->Emit(CancelPull{id});
    }
  }
  for (const NodeId node : hung) context_->mesh().CutLink(node, "a transfer over it hangs");
}

void Mailbox::Close() {
  while (!peers_.empty()) DropPeer(peers_.begin()->first);
  replica_ = nullptr;
}

// The trainer hands over a slot: a receive slot that it has read, or a send slot with a datagram.
// Returns false if the note breaks the protocol.
bool Mailbox::On(const mail::Note& note) {
  if (note.slot >= is_with_trainer_.size() || !is_with_trainer_[note.slot]) return false;
  is_with_trainer_[note.slot] = false;
  if (note.slot >= request_.slots) {
    free_slots_.push_back(note.slot);
    return note.kind == mail::Note::Kind::kRead;
  }
  queued_.push_back(note);
  const bool has_valid_size = note.bytes != 0 && note.bytes <= request_.slot_bytes;
  return note.kind == mail::Note::Kind::kSend && has_valid_size;
}

void Mailbox::Advance() {
  if (replica_ == nullptr) return;
  // Each replica begins with another source, so that none gets all first pulls at once.
  const auto first = peers_.upper_bound(replica_->replica().low);
  for (auto at = first; at != peers_.end(); ++at) OpenPulls(at->first, &at->second);
  for (auto at = peers_.begin(); at != first; ++at) OpenPulls(at->first, &at->second);
  SendQueued();
}

// Opens pull requests at `source`, each with a free slot, up to its part of the slots. A third of
// the slots is kept in reserve. So when a datagram arrives, the next request can leave at once,
// while the trainer still reads the old slot.
void Mailbox::OpenPulls(uint64_t peer, MailPeer* source) {
  const size_t pulls_wanted =
      std::clamp<size_t>(request_.slots * 2 / 3 / peers_.size(), 1, kMailPullsMax);
  if (source->pulls >= pulls_wanted || context_->now() < source->paused_until) return;
  Mesh& mesh = context_->mesh();
  if (!mesh.Answers(source->node, source->session)) return;
  // A pull needs a data connection, unless the source is on this daemon.
  if (source->node != context_->self().node_id && !mesh.IsLinked(source->node)) return;
  // The first pull from a peer opens a connection. On a busy machine these are spaced out, or other
  // calls would wait behind all the handshakes.
  if (!source->was_pulled) {
    if (context_->now() < next_first_pull_) return;
    source->was_pulled = true;
    const absl::Duration backlog = absl::Milliseconds(BacklogToReport(mesh.Backlog()));
    next_first_pull_ =
        context_->now() + std::min({backlog, absl::Seconds(1), kFirstPullsSpread / peers_.size()});
  }
  for (; source->pulls < pulls_wanted && !free_slots_.empty(); ++source->pulls) {
    PullRequest request;
    request.peer = source->node;
    request.request_id = context_->NewRequestId();
    request.run_key = replica_->run().key();
    request.source = replica_->run().MemberAt(source->number).info.replica_id;
    request.reader = replica_->replica();
    // A datagram has no rounds, so two fields are reused: for the most bytes that fit, and for the
    // tag that marks a request for a datagram.
    request.round = Round{request_.slot_bytes};
    request.oldest_round = Round{wire::kDatagram};
    request.remaining_ms = absl::ToInt64Milliseconds(kMailPullTime);
    request.takes_push = true;  // the source may send the data with its answer
    request.round_trip_us = absl::ToInt64Microseconds(context_->LeastRoundTrip(source->node));
    const mail::Note datagram = {peer, mail::Note::Kind::kArrived, free_slots_.back()};
    free_slots_.pop_back();
    pulls_.emplace(request.request_id, OpenTransfer{datagram, source->node, context_->now()});
    context_->Emit(StartPull{request, attach_, datagram.slot, request_.slot_bytes});
  }
}

// Sends each queued datagram for which its reader has a request waiting, and its *lane* has room. A
// lane is the send window of one bottleneck, such as this machine's link. lanes_ first recounts the
// datagrams in flight, and then admits new ones.
void Mailbox::SendQueued() {
  if (queued_.empty()) return;
  const absl::Time now = context_->now();
  lanes_.BeginTurn(now);
  for (const auto& [id, send] : sends_) {
    if (MailPeer* reader = Find(send.datagram.peer))
      lanes_.Count(&reader->lane_state, send.datagram.bytes, send.since);
  }
  for (const mail::Note& datagram : std::exchange(queued_, {})) {
    MailPeer* const reader = Find(datagram.peer);
    if (reader == nullptr) {  // it has gone, so the datagram is dropped
      ReturnSlot(datagram);
      continue;
    }
    if (reader->held.empty() || !lanes_.Admit(&reader->lane_state, datagram.bytes)) {
      queued_.push_back(datagram);
      continue;
    }
    PullAnswer answer = AnswerTo(reader->held.front(), wire::Verdict::kData);
    answer.round = Round{datagram.bytes};  // the field carries the size
    reader->held.pop_front();
    const SendId id = context_->NewSendId();
    sends_.emplace(id, OpenTransfer{datagram, answer.peer, now});
    // context_->link holds the statistics of the link to one daemon.
    context_->link(answer.peer).outbound.Begin(now, datagram.bytes);
    context_->link(answer.peer).PullOpened(now);  // only the sender can time a datagram
    context_->Emit(StartSend{answer, attach_, SlotId{datagram.slot}, id, datagram.bytes});
  }
}

// Gives a send slot back to the trainer. The note's size tells it how large the next datagram to
// that reader should be.
void Mailbox::ReturnSlot(mail::Note datagram) {
  datagram.kind = mail::Note::Kind::kSent;
  const MailPeer* const reader = Find(datagram.peer);
  datagram.bytes =
      reader == nullptr ? 0 : static_cast<uint32_t>(lanes_.DatagramBytes(reader->lane_state));
  is_with_trainer_[datagram.slot] = true;
  context_->Emit(PassNote{attach_, datagram});
}

// A peer asks for a datagram. Its request is held until there is one, provided that its slots are
// large enough.
bool Mailbox::On(const PullRequested& event) {
  const PullRequest& request = event.request;
  if (replica_ == nullptr || request.source != replica_->replica()) return false;
  MailPeer* const reader = Find(request.reader.low);
  // In a request for a datagram, `round` is the size of the reader's slot.
  if (reader == nullptr || reader->node != request.peer ||
      Value(request.round) < request_.slot_bytes) {
    return false;
  }
  // The oldest request gives way, which bounds the queue.
  if (reader->held.size() >= kMailPullsMax) {
    context_->Emit(AnswerPull{AnswerTo(reader->held.front(), wire::Verdict::kBusy)});
    reader->held.pop_front();
  }
  reader->held.push_back(request);
  reader->requested_at = context_->now();
  reader->paused_until = absl::InfinitePast();
  return true;
}

// A peer takes back a request that is held here.
bool Mailbox::On(const PullCancelled& event) {
  const auto is_cancelled = [&](const PullRequest& held) {
    return held.request_id == event.request_id;
  };
  for (auto& [peer, reader] : peers_) {
    if (reader.node == event.peer && std::erase_if(reader.held, is_cancelled) > 0) return true;
  }
  return false;
}

// A datagram begins to arrive, and the answer tells its size.
bool Mailbox::On(const PullAnswered& event) {
  const auto found = pulls_.find(event.answer.request_id);
  if (found == pulls_.end()) return false;
  OpenTransfer& pull = found->second;
  if (event.answer.verdict != wire::Verdict::kData || pull.datagram.bytes != 0) return true;
  // In the answer, `round` carries the size.
  pull.datagram.bytes = static_cast<uint32_t>(Value(event.answer.round));
  pull.since = context_->now();
  context_->link(pull.node).inbound.Begin(pull.since, pull.datagram.bytes);
  return true;
}

// Passes a datagram that has arrived to the trainer. After a failure the slot is free again.
bool Mailbox::On(const PullEnded& event) {
  const auto found = pulls_.extract(event.request_id);
  if (found.empty()) return false;
  const auto& [datagram, node, since] = found.mapped();
  const bool has_landed = event.end == PullEnd::kLanded;
  if (datagram.bytes != 0) {
    context_->link(node).inbound.End(context_->now(), datagram.bytes, has_landed);
  }
  MailPeer* const source = Find(datagram.peer);
  if (source != nullptr) --source->pulls;
  if (source == nullptr || !has_landed) {
    free_slots_.push_back(datagram.slot);
    // After a refusal, pause before the next pull. That is needless if the source has sent a
    // request since, which shows that its mailbox has opened.
    const bool may_repeat = source == nullptr || event.end == PullEnd::kCancelled ||
                            (event.end == PullEnd::kNoData && source->requested_at > since);
    if (!may_repeat) source->paused_until = context_->now() + kMailPause;
    return true;
  }
  context_->link(node).bytes_received += datagram.bytes;
  ++context_->link(node).pulls_landed;
  replica_->CountDatagram(source->number, datagram.bytes, /*is_sent=*/false);
  is_with_trainer_[datagram.slot] = true;
  context_->Emit(PassNote{attach_, datagram});
  return true;
}

// Returns the slot of a datagram that was sent. One that has failed is queued again.
bool Mailbox::On(const SendEnded& event) {
  const auto found = sends_.extract(event.send_id);
  if (found.empty()) return false;
  const auto& [datagram, node, since] = found.mapped();
  LinkStatistics& link = context_->link(node);
  link.outbound.End(context_->now(), datagram.bytes, event.sent);
  link.PullClosed(context_->now());
  MailPeer* const reader = Find(datagram.peer);
  if (reader == nullptr || !event.sent) {
    queued_.push_front(datagram);
    return true;
  }
  link.bytes_sent += datagram.bytes;
  link.datagram_bytes_sent += datagram.bytes;
  link.pull_time_us.Add(absl::ToInt64Microseconds(context_->now() - since));
  ++link.sends_ended;
  replica_->CountDatagram(reader->number, datagram.bytes, /*is_sent=*/true);
  // The time that it took adapts the send window.
  lanes_.Confirmed(&reader->lane_state, datagram.bytes, since, context_->now());
  ReturnSlot(datagram);
  return true;
}

}  // namespace weightmesh
