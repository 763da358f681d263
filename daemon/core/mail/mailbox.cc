// Carries the datagrams of a global model over the daemon's pull transports (mailbox.h). It keeps
// pull requests open at each peer, answers the peers' requests with the trainer's queued datagrams
// as the send windows allow, and cuts links on which a transfer hangs.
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

// Rounds down to 125 ms times a power of two, so that the reported value changes rarely.
uint32_t BacklogToReport(absl::Duration backlog) {
  constexpr uint32_t kUnitMs = 125;
  return kUnitMs * std::bit_floor(static_cast<uint32_t>(backlog / absl::Milliseconds(kUnitMs)));
}

// Each change sends the trainer the whole membership, so small ones are left out.
uint32_t RoundTripToReport(absl::Duration round_trip, int64_t reported_ms) {
  const int64_t ms = absl::ToInt64Milliseconds(round_trip);
  return static_cast<uint32_t>(std::abs(ms - reported_ms) > 2 + reported_ms / 8 ? ms : reported_ms);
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

void Mailbox::Follow() {
  if (replica_ != nullptr) FollowMembers();
  EndHungTransfers();
  Advance();
}

// A node that is merely silent stays in the membership. Otherwise every suspicion would move
// segments.
void Mailbox::FollowMembers() {
  std::vector<mail::Member> membership;
  std::array<uint32_t, Lanes::kLocalities> replicas = {};
  const std::string& site = replica_->run().Find(replica_->replica())->info.site;
  for (const auto& [id, member] : replica_->run().members()) {
    const ReplicaInfo& info = member.info;
    const bool is_there = IsLive(info.state) && !member.host_gone;
    const MailPeer* known = Find(id.low);
    if (known != nullptr &&
        (!is_there || known->node != member.node || known->session != member.session)) {
      Drop(id.low);
    }
    if (!is_there) continue;
    const Lanes::Locality locality = member.node == context_->self().node_id ? Lanes::kThisMachine
                                     : info.site == site                     ? Lanes::kThisSite
                                                                             : Lanes::kOtherSite;
    ++replicas[locality];
    membership.push_back({id.low, info.site.empty() ? member.node.low : Hash64(info.site), 0,
                          info.state == ReplicaState::kJoining, info.attendance.is_ahead});
    if (id == replica_->replica()) {
      membership.back().round_trip_ms = BacklogToReport(context_->mesh().Backlog());
      continue;
    }
    if (!peers_.contains(id.low)) peers_[id.low] = {member.number, member.node, member.session};
    MailPeer& peer = *Find(id.low);
    peer.lane_state.locality = locality;
    peer.lane_state.round_trip = context_->LeastRoundTrip(member.node);
    membership.back().round_trip_ms = peer.reported_round_trip_ms =
        RoundTripToReport(peer.lane_state.round_trip, peer.reported_round_trip_ms);
  }
  lanes_.SetReplicas(replicas);
  if (std::exchange(membership_, membership) != membership)
    context_->Emit(ShowMembership{attach_, membership_});
}

// The peer's open transfers must not count for a later replica with the same id.
void Mailbox::Drop(uint64_t peer) {
  const auto dropped = peers_.extract(peer);
  for (const PullRequest& request : dropped.mapped().held) {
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

void Mailbox::EndHungTransfers() {
  const absl::Time now = context_->now();
  std::set<NodeId> hung;
  const auto check = [&](OpenTransfer& move) {
    const absl::Duration lane_state =
        absl::Seconds(move.datagram.bytes / kDatagramRateMin) + context_->LinkPatience(move.node);
    if (now < move.since + kDatagramHangTime + lane_state) return;
    move.since = now;
    if (move.node != context_->self().node_id) hung.insert(move.node);
  };
  for (auto& [id, send] : sends_) check(send);
  for (auto& [id, pull] : pulls_) {
    if (pull.datagram.bytes != 0) {
      check(pull);
    } else if (now >= pull.since + kMailPullTime) {
      pull.since = now;
      context_->Emit(CancelPull{id});
    }
  }
  for (const NodeId node : hung) context_->mesh().CutLink(node, "a transfer over it hangs");
}

void Mailbox::Close() {
  while (!peers_.empty()) Drop(peers_.begin()->first);
  replica_ = nullptr;
}

bool Mailbox::On(const mail::Note& note) {
  if (note.slot >= is_with_trainer_.size() || !is_with_trainer_[note.slot]) return false;
  is_with_trainer_[note.slot] = false;
  if (note.slot >= request_.slots) {
    free_slots_.push_back(note.slot);
    return note.kind == mail::Note::Kind::kRead;
  }
  queued_.push_back(note);
  return note.kind == mail::Note::Kind::kSend && note.bytes - 1 < request_.slot_bytes;
}

void Mailbox::Advance() {
  if (replica_ == nullptr) return;
  // Each replica begins with another source, so that none gets all first pulls at once.
  const auto first = peers_.upper_bound(replica_->replica().low);
  for (auto at = first; at != peers_.end(); ++at) OpenPulls(at->first, &at->second);
  for (auto at = peers_.begin(); at != first; ++at) OpenPulls(at->first, &at->second);
  SendQueued();
}

// A third of the slots stays free, so that the next request leaves with a datagram's confirmation.
void Mailbox::OpenPulls(uint64_t peer, MailPeer* source) {
  const size_t depth = std::clamp<size_t>(request_.slots * 2 / 3 / peers_.size(), 1, kMailPullsMax);
  if (source->pulls >= depth || context_->now() < source->paused_until) return;
  Mesh& mesh = context_->mesh();
  if (!mesh.Answers(source->node, source->session)) return;
  if (source->node != context_->self().node_id && !mesh.IsLinked(source->node)) return;
  // The first pull opens a connection. On a busy machine calls would wait behind all handshakes.
  if (!source->was_pulled) {
    if (context_->now() < next_first_pull_) return;
    source->was_pulled = true;
    const absl::Duration backlog = absl::Milliseconds(BacklogToReport(mesh.Backlog()));
    next_first_pull_ =
        context_->now() + std::min({backlog, absl::Seconds(1), kFirstPullsSpread / peers_.size()});
  }
  for (; source->pulls < depth && !free_slots_.empty(); ++source->pulls) {
    PullRequest request;
    request.peer = source->node;
    request.request_id = context_->NewRequestId();
    request.run_key = replica_->run().key();
    request.source = replica_->run().MemberAt(source->number).info.replica_id;
    request.reader = replica_->replica();
    request.round = Round{request_.slot_bytes};
    request.oldest_round = Round{wire::kDatagram};
    request.remaining_ms = absl::ToInt64Milliseconds(kMailPullTime);
    request.takes_push = true;
    request.round_trip_us = absl::ToInt64Microseconds(context_->LeastRoundTrip(source->node));
    const mail::Note datagram = {peer, mail::Note::Kind::kArrived, free_slots_.back()};
    free_slots_.pop_back();
    pulls_.emplace(request.request_id, OpenTransfer{datagram, source->node, context_->now()});
    context_->Emit(StartPull{request, attach_, datagram.slot, request_.slot_bytes});
  }
}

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
    if (reader == nullptr) {
      Return(datagram);
      continue;
    }
    if (reader->held.empty() || !lanes_.Admit(&reader->lane_state, datagram.bytes)) {
      queued_.push_back(datagram);
      continue;
    }
    PullAnswer answer = AnswerTo(reader->held.front(), wire::Verdict::kData);
    answer.round = Round{datagram.bytes};
    reader->held.pop_front();
    const SendId id = context_->NewSendId();
    sends_.emplace(id, OpenTransfer{datagram, answer.peer, now});
    context_->link(answer.peer).outbound.Begin(now, datagram.bytes);
    context_->link(answer.peer).PullOpened(now);  // only the sender can time a datagram
    context_->Emit(StartSend{answer, attach_, SlotId{datagram.slot}, id, datagram.bytes});
  }
}

void Mailbox::Return(mail::Note datagram) {
  datagram.kind = mail::Note::Kind::kSent;
  const MailPeer* const reader = Find(datagram.peer);
  datagram.bytes =
      reader == nullptr ? 0 : static_cast<uint32_t>(lanes_.DatagramBytes(reader->lane_state));
  is_with_trainer_[datagram.slot] = true;
  context_->Emit(PassNote{attach_, datagram});
}

bool Mailbox::On(const PullRequested& event) {
  const PullRequest& request = event.request;
  if (replica_ == nullptr || request.source != replica_->replica()) return false;
  MailPeer* const reader = Find(request.reader.low);
  if (reader == nullptr || reader->node != request.peer ||
      Value(request.round) < request_.slot_bytes) {
    return false;
  }
  if (reader->held.size() >= kMailPullsMax) {
    context_->Emit(AnswerPull{AnswerTo(reader->held.front(), wire::Verdict::kBusy)});
    reader->held.pop_front();
  }
  reader->held.push_back(request);
  reader->requested_at = context_->now();
  reader->paused_until = absl::InfinitePast();
  return true;
}

bool Mailbox::On(const PullCancelled& event) {
  const auto is_it = [&](const PullRequest& held) { return held.request_id == event.request_id; };
  for (auto& [peer, reader] : peers_) {
    if (reader.node == event.peer && std::erase_if(reader.held, is_it) > 0) return true;
  }
  return false;
}

bool Mailbox::On(const PullAnswered& event) {
  const auto found = pulls_.find(event.answer.request_id);
  if (found == pulls_.end()) return false;
  OpenTransfer& pull = found->second;
  if (event.answer.verdict != wire::Verdict::kData || pull.datagram.bytes != 0) return true;
  pull.datagram.bytes = static_cast<uint32_t>(Value(event.answer.round));
  pull.since = context_->now();
  context_->link(pull.node).inbound.Begin(pull.since, pull.datagram.bytes);
  return true;
}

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
    // A request of the source shows that its mailbox has opened since the refusal.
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
  lanes_.Confirmed(&reader->lane_state, datagram.bytes, since, context_->now());
  Return(datagram);
  return true;
}

}  // namespace weightmesh
