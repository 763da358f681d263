// Receives opaque *datagrams* from other replicas, into *slots* of memory that the trainer shares.
// The transports only know *pulls*, in which the receiver asks a *source* for data. So requests are
// opened in advance, and the source holds them until it has a datagram. The transport then reports
// PullAnswered, and PullEnded when the slot is filled or the pull has failed.
#include "daemon/core/mail/mail_receiver.h"

#include <algorithm>

namespace weightmesh {
namespace {

// An idle pull is renewed after this time, because its source may have lost it, or its path
// changed.
constexpr absl::Duration kMailPullTime = absl::Seconds(30);
// The pause after a refused pull, which prevents a busy loop. A request from the other side ends
// it.
constexpr absl::Duration kMailPause = absl::Seconds(1);
// Under overload the first pulls are spread over at most this time, which the trainers' timeouts
// allow for.
constexpr absl::Duration kFirstPullsSpread = absl::Seconds(64);

}  // namespace

void MailReceiver::OpenPulls() {
  // Each replica begins with another source, so that none gets all first pulls at once.
  const auto first = shared_.peers.upper_bound(shared_.replica->replica().low);
  for (auto at = first; at != shared_.peers.end(); ++at) OpenPullsAt(at->first, &at->second);
  for (auto at = shared_.peers.begin(); at != first; ++at) OpenPullsAt(at->first, &at->second);
}

// Opens pull requests at `source`, each with a free slot, up to its part of the slots. A third of
// the slots is kept in reserve. So when a datagram arrives, the next request can leave at once,
// while the trainer still reads the old slot.
void MailReceiver::OpenPullsAt(uint64_t peer, MailPeer* source) {
  const size_t pulls_wanted =
      std::clamp<size_t>(shared_.slots * 2 / 3 / shared_.peers.size(), 1, kMailPullsMax);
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
    next_first_pull_ = context_->now() + std::min({backlog, absl::Seconds(1),
                                                   kFirstPullsSpread / shared_.peers.size()});
  }
  for (; source->pulls < pulls_wanted && !free_slots_.empty(); ++source->pulls) {
    PullRequest request;
    request.peer = source->node;
    request.request_id = context_->NewRequestId();
    request.run_key = shared_.replica->run().key();
    request.source = shared_.replica->run().MemberAt(source->number).info.replica_id;
    request.reader = shared_.replica->replica();
    // A datagram has no rounds, so two fields are reused: for the most bytes that fit, and for the
    // tag that marks a request for a datagram.
    request.round = Round{shared_.slot_bytes};
    request.oldest_round = Round{wire::kDatagram};
    request.remaining_ms = absl::ToInt64Milliseconds(kMailPullTime);
    request.takes_push = true;  // the source may send the data with its answer
    request.round_trip_us = absl::ToInt64Microseconds(context_->LeastRoundTrip(source->node));
    const mail::Note datagram = {peer, mail::Note::Kind::kArrived, free_slots_.back()};
    free_slots_.pop_back();
    pulls_.emplace(request.request_id, MailTransfer{datagram, source->node, context_->now()});
    context_->Emit(StartPull{request, shared_.attach, datagram.slot, shared_.slot_bytes});
  }
}

// A datagram begins to arrive, and the answer tells its size.
bool MailReceiver::On(const PullAnswered& event) {
  const auto found = pulls_.find(event.answer.request_id);
  if (found == pulls_.end()) return false;
  MailTransfer& pull = found->second;
  if (event.answer.verdict != wire::Verdict::kData || pull.datagram.bytes != 0) return true;
  // In the answer, `round` carries the size.
  pull.datagram.bytes = static_cast<uint32_t>(Value(event.answer.round));
  pull.since = context_->now();
  context_->link(pull.node).inbound.Begin(pull.since, pull.datagram.bytes);
  return true;
}

// Passes a datagram that has arrived to the trainer. After a failure the slot is free again.
bool MailReceiver::On(const PullEnded& event) {
  const auto found = pulls_.extract(event.request_id);
  if (found.empty()) return false;
  const auto& [datagram, node, since] = found.mapped();
  const bool has_landed = event.end == PullEnd::kLanded;
  if (datagram.bytes != 0) {
    context_->link(node).inbound.End(context_->now(), datagram.bytes, has_landed);
  }
  MailPeer* const source = shared_.FindPeer(datagram.peer);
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
  shared_.replica->CountDatagram(source->number, datagram.bytes, /*is_sent=*/false);
  shared_.PassToTrainer(datagram);
  return true;
}

// The pulls get the peer 0, so that they do not count for a later replica with the same id.
void MailReceiver::DropPeer(uint64_t peer) {
  for (auto& [id, pull] : pulls_) {
    if (pull.datagram.peer != peer) continue;
    pull.datagram.peer = 0;
    context_->Emit(CancelPull{id});
  }
}

void MailReceiver::CheckTimeouts(std::set<NodeId>* hung) {
  for (auto& [id, pull] : pulls_) {
    if (pull.datagram.bytes != 0) {  // its data has begun to arrive
      pull.CheckForHang(context_, hung);
    } else if (context_->now() >= pull.since + kMailPullTime) {
      pull.since = context_->now();
      context_->Emit(CancelPull{id});
    }
  }
}

}  // namespace weightmesh
