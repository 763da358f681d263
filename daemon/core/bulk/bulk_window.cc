// Moves the chunks of large collectives between one local rank and the ranks of other machines.
//
// An offer goes through offers_, ready_ and sends_, and a fetch through fetches_ and pulls_. A
// window borrows the PullRequest with which replicas fetch each other's weights: `source` and
// `reader` name the two windows, and `round` is the chunk's tag.
#include "daemon/core/bulk/bulk_window.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

using Kind = bulk::Note::Kind;

// These times count from the last chunk that has moved. After the first, a window asks whether its
// readers still exist. The second allows for a daemon that has merely missed a probe. The last
// ends every other wait, as for a rank that is frozen. With less, a rank that waits for its turn on
// a slow link would give up.
constexpr absl::Duration kBulkAskAfter = absl::Seconds(1);
constexpr absl::Duration kBulkSilenceMax = absl::Seconds(5);
constexpr absl::Duration kBulkStandstillMax = absl::Seconds(60);
// A failed window whose transfers have not ended by then cuts their links, to free its memory.
constexpr absl::Duration kBulkCutAfter = absl::Seconds(20);
// Bounds the early requests that peers can park here. Honest ones have one for each of their slots.
constexpr size_t kBulkHeldMax = size_t{bulk::kSlotsMax} * 1024;

NodeId NodeOf(const bulk::Address& address) { return {address.node_high, address.node_low}; }

}  // namespace

BulkWindow::BulkWindow(const BulkRequested& event, NodeContext* context)
    : attach_(event.attach), slots_(event.slots), context_(context) {
  const NodeInfo& self = context_->self();
  const bulk::Address own = {self.node_id.high, self.node_id.low, self.session, Value(attach_)};
  context_->Emit(PassBulkNote{attach_, {.peer = own, .kind = Kind::kOpened}});
}

void BulkWindow::On(const bulk::Note& note) {
  if (!is_open_) return;
  const Key key = {note.tag, NodeOf(note.peer), note.peer.window};
  const bool fits = note.slot < slots_ && note.bytes != 0 && note.bytes <= bulk::kSlotBytes &&
                    note.tag != 0 && open_notes_ < bulk::kOpenNotesMax;
  if (open_notes_++ == 0) moved_at_ = context_->now();
  if (fits && note.kind == Kind::kFetch) {
    fetches_.push_back(note);
  } else if (fits && note.kind == Kind::kOffer && offers_.emplace(key, note).second) {
    Match(key);
  } else {
    Fail("a note of the rank is beyond the limits; use libweightmesh");
  }
}

void BulkWindow::On(const PullRequested& event) {
  const PullRequest& request = event.request;
  // Any final answer but kDead tells a window that asks after this one that it exists.
  if (request.round == kNoRound || held_.size() >= kBulkHeldMax)
    return context_->Emit(AnswerPull{AnswerTo(request, wire::Verdict::kBusy)});
  const Key key = {Value(request.round), request.peer, request.reader.low};
  held_.insert_or_assign(key, request);
  Match(key);
}

void BulkWindow::Match(const Key& key) {
  if (!offers_.contains(key) || !held_.contains(key)) return;
  ready_.push_back({offers_.extract(key).mapped(), held_.extract(key).mapped()});
}

void BulkWindow::Fetch() {
  while (!fetches_.empty() && StartPull(fetches_.front())) fetches_.pop_front();
}

bool BulkWindow::StartPull(const bulk::Note& note) {
  const NodeId node = NodeOf(note.peer);
  Mesh& mesh = context_->mesh();
  if (!mesh.Answers(node, note.peer.session)) return false;
  if (node != context_->self().node_id && !mesh.IsLinked(node)) {
    mesh.Connect(node);
    return false;
  }
  PullRequest request;
  request.peer = node;
  request.request_id = context_->NewRequestId();
  request.run_key = wire::kBulk;  // it names no run, but 0 would make it a test of the link
  request.source = {note.peer.session, note.peer.window};
  request.reader = {context_->self().session, Value(attach_)};
  request.round = Round{note.tag};
  request.oldest_round = Round{wire::kBulk};
  request.remaining_ms = absl::ToInt64Milliseconds(kBulkStandstillMax);
  request.takes_push = true;
  request.round_trip_us = absl::ToInt64Microseconds(context_->LeastRoundTrip(node));
  pulls_.emplace(request.request_id, Pull{note});
  context_->Emit(weightmesh::StartPull{request, attach_, note.slot, note.bytes});
  return true;
}

bool BulkWindow::On(const PullAnswered& event) {
  const auto found = pulls_.find(event.answer.request_id);
  if (found == pulls_.end()) return false;
  Pull& pull = found->second;
  const NodeId node = NodeOf(pull.note.peer);
  if (event.answer.verdict == wire::Verdict::kDead) {
    Fail(absl::StrCat("a rank on ", context_->mesh().Describe(node), " has given up or ended"));
  } else if (event.answer.verdict == wire::Verdict::kData && !std::exchange(pull.has_data, true)) {
    context_->link(node).inbound.Begin(context_->now(), pull.note.bytes);
  }
  return true;
}

bool BulkWindow::On(const PullEnded& event) {
  const auto found = pulls_.extract(event.request_id);
  if (found.empty()) return false;
  const auto& [note, has_data] = found.mapped();
  const NodeId node = NodeOf(note.peer);
  const bool has_landed = event.end == PullEnd::kLanded;
  LinkStatistics& link = context_->link(node);
  if (has_data) link.inbound.End(context_->now(), note.bytes, has_landed);
  if (note.tag == 0) return true;
  if (has_landed) {
    link.bytes_received += note.bytes;
    ++link.pulls_landed;
    context_->mesh().FrameCame(node);
    Finish(note, Kind::kArrived);
  } else {
    Fail(absl::StrCat("data from ", context_->mesh().Describe(node), " has not arrived"));
  }
  return true;
}

void BulkWindow::SendNext() {
  const SendId id = context_->NewSendId();
  Send& send = sends_[id] = ready_.front();
  ready_.pop_front();
  send.began = context_->now();
  PullAnswer answer = AnswerTo(send.request, wire::Verdict::kData);
  answer.round = send.request.round;
  LinkStatistics& link = context_->link(answer.peer);
  link.outbound.Begin(send.began, send.note.bytes);
  link.PullOpened(send.began);  // the receiver cannot time a pull that was held
  context_->Emit(StartSend{answer, attach_, SlotId{send.note.slot}, id, send.note.bytes});
}

bool BulkWindow::On(const SendEnded& event) {
  const auto found = sends_.extract(event.send_id);
  if (found.empty()) return false;
  const auto& [note, request, began] = found.mapped();
  LinkStatistics& link = context_->link(request.peer);
  link.outbound.End(context_->now(), note.bytes, event.sent);
  link.PullClosed(context_->now());
  if (event.sent) {
    link.bytes_sent += note.bytes;
    ++link.sends_ended;
    Finish(note, Kind::kSent);
  } else {
    Fail(absl::StrCat("data for ", context_->mesh().Describe(request.peer), " has not arrived"));
  }
  return true;
}

void BulkWindow::Finish(bulk::Note note, Kind kind) {
  if (!is_open_) return;
  --open_notes_;
  moved_at_ = context_->now();
  note.kind = kind;
  context_->Emit(PassBulkNote{attach_, note});
}

std::set<bulk::Address> BulkWindow::Awaited() const {
  std::set<bulk::Address> peers;
  for (const bulk::Note& note : fetches_) peers.insert(note.peer);
  for (const auto& [id, pull] : pulls_) peers.insert(pull.note.peer);
  for (const auto& [key, note] : offers_) peers.insert(note.peer);
  for (const Send& send : ready_) peers.insert(send.note.peer);
  for (const auto& [id, send] : sends_) peers.insert(send.note.peer);
  return peers;
}

void BulkWindow::Tick() {
  const absl::Duration waited = context_->now() - moved_at_;
  if (!is_open_) {
    if (waited > kBulkCutAfter) CutHungLinks();
    return;
  }
  if (open_notes_ == 0 || waited < kBulkAskAfter) return;
  const Mesh& mesh = context_->mesh();
  absl::Duration patience;
  for (const bulk::Address& peer : Awaited()) {
    const NodeId node = NodeOf(peer);
    if (waited > kBulkSilenceMax && !mesh.Answers(node, peer.session))
      return Fail(absl::StrCat(mesh.Describe(node), " does not answer"));
    patience = std::max(patience, context_->LinkPatience(node));
  }
  if (waited > kBulkStandstillMax + patience) return Fail("no data has moved for a minute");
  AskAfterReaders();
}

// A window that has ended refuses its held requests, so its readers learn of that at once. Those
// that only have offers for it must ask. The oldest offer is enough, because the others wait for
// that one. No data comes for such a pull, so the offer's own slot will do.
void BulkWindow::AskAfterReaders() {
  const auto is_question = [](const auto& entry) { return entry.second.note.tag == 0; };
  if (offers_.empty() || std::ranges::any_of(pulls_, is_question)) return;
  bulk::Note question = offers_.begin()->second;
  question.tag = 0;
  StartPull(question);
}

void BulkWindow::CutHungLinks() {
  moved_at_ = context_->now();
  std::set<NodeId> hung;
  for (const bulk::Address& peer : Awaited()) hung.insert(NodeOf(peer));
  hung.erase(context_->self().node_id);
  for (const NodeId node : hung) context_->mesh().CutLink(node, "a transfer over it hangs");
}

void BulkWindow::Fail(const std::string& reason) {
  if (!std::exchange(is_open_, false)) return;
  moved_at_ = context_->now();
  const auto refuse = [this](const PullRequest& request) {
    context_->Emit(AnswerPull{AnswerTo(request, wire::Verdict::kDead)});
  };
  for (const auto& [key, request] : std::exchange(held_, {})) refuse(request);
  for (const Send& send : std::exchange(ready_, {})) refuse(send.request);
  for (const auto& [id, pull] : pulls_) context_->Emit(CancelPull{id});
  fetches_.clear();
  offers_.clear();
  context_->Emit(EndTransfer{attach_, attach::ReplyCode::kUnavailable, reason});
}

}  // namespace weightmesh
