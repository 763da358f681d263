// The sliding window of one trainer in a *transfer*, the exact copy of state along a chain of
// trainers. The state has numbered *parts*, which are cut into *chunks*. Each chunk takes a slot of
// the memory that the daemon shares with the trainer, and goes through these states:
//
//   kMissing      It is *pulled* (requested) from the previous trainer, its *source*.
//   kDue          It is in its slot, or is the trainer's own. It waits for the chunks before it.
//   kWithTrainer  The trainer has the *task* to verify it, or to write it if it is its own.
//   kVerified     It is served to the next trainer, its *reader*, and acknowledged to the source.
//   kSettled      The source has answered that. The chunk leaves once the reader acknowledges it.
//
// A transfer borrows the PullRequest with which replicas fetch each other's weights in training.
// Its field `round` carries the chunk's position, and `oldest_round` says whether it asks for the
// chunk or acknowledges it. So an acknowledgement is a pull, too, but brings no data.
//
// The owner calls Add for each part, passes on the trainer's and the transport's events, calls
// Advance after each, and Tick on a timer. It gives up if lost_source_ gets set.
//
// own_ is this trainer, and `attach` names a trainer within its daemon. parts_ has the parts with
// chunks yet to enter, chunks_ the window by position, and tasks_ the chunks with the trainer,
// oldest first. A chunk's `neighbors` has its source and reader. The source is null for an own
// chunk, and the reader if there is none, or once it has acknowledged. dropped_ has the neighbours
// that have ended. held_ has the reader's requests that await their chunk. LinkPatience is how long
// a working link may bring nothing, as while other transfers fill it.
#include "daemon/core/transfer/chunk_window.h"

#include <algorithm>
#include <utility>

namespace weightmesh {
namespace {

// A source holds a request for a chunk that it lacks for kHoldTime. It then answers kBusy, and the
// reader asks again. So every pull ends soon, and one that takes kHangTime shows a link that hangs.
constexpr absl::Duration kHoldTime = absl::Seconds(2);
constexpr absl::Duration kHangTime = absl::Seconds(7);
// A transport reports only whole chunks, so a very slow link looks like one that hangs. Each try
// therefore gets twice the time of the last, up to this factor. That suffices down to 40 kbit/s.
constexpr int kSlownessMax = 8;
// Bounds the early requests that a peer can park here. An honest one has at most a window of them.
constexpr size_t kHeldRequestsMax = size_t{4} * transfer::kWindowSlots;

// Identifies and orders the chunks: the part in the high half, and the chunk's number from 1 below.
Round PositionOf(const transfer::Task& task) {
  return Round{(uint64_t{task.part} << 32) + task.offset / transfer::kChunkBytes + 1};
}

// Whether `member` has sent the request.
bool IsFrom(const PullRequest& request, const TransferMember* member) {
  return member != nullptr && member->node == request.peer &&
         Value(member->attach) == request.reader.low;
}

}  // namespace

void ChunkWindow::Add(uint32_t part, uint64_t bytes, ChainNeighbors neighbors) {
  const bool has_neighbour = neighbors.source != nullptr || neighbors.reader != nullptr;
  if (bytes > 0 && has_neighbour) parts_.push_back({part, bytes, neighbors});
}

// Lets finished chunks leave at the front of the window, and new ones enter at the back. A
// neighbour that was dropped is not waited for.
void ChunkWindow::Slide() {
  while (!chunks_.empty()) {
    const Chunk& oldest = chunks_.begin()->second;
    const auto [source, reader] = oldest.neighbors;
    const bool is_settled = oldest.state == State::kSettled ||
                            (oldest.state == State::kVerified && dropped_.contains(source));
    const bool is_read = reader == nullptr || dropped_.contains(reader);
    // While the chunk has an open pull or send, a transport may use its slot.
    if (!is_settled || !is_read || oldest.has_open_pull || oldest.sends > 0) break;
    chunks_.erase(chunks_.begin());
  }
  while (!parts_.empty() && chunks_.size() < slots_) {
    Part& part = parts_.front();
    const bool is_own = part.neighbors.source == nullptr;
    // An own part whose reader is gone is of no use to anybody, and is skipped.
    if (!is_own || !dropped_.contains(part.neighbors.reader)) {
      const uint64_t bytes = std::min<uint64_t>(part.bytes - part.offset, transfer::kChunkBytes);
      if (!is_own) ++arrivals_;
      // `arrival` numbers the pulled chunks from 1, so that the trainer can check their order. 0
      // tells it to write the chunk.
      const transfer::Task task{.offset = part.offset,
                                .arrival = is_own ? 0 : arrivals_,
                                .part = part.number,
                                .bytes = static_cast<uint32_t>(bytes),
                                .slot = static_cast<uint32_t>(entered_ % slots_)};
      ++entered_;
      chunks_.emplace(PositionOf(task), Chunk{.task = task,
                                              .neighbors = part.neighbors,
                                              .state = is_own ? State::kDue : State::kMissing,
                                              .unanswered_since = absl::InfiniteFuture()});
      part.offset += bytes;
      if (part.offset < part.bytes) continue;
    }
    parts_.pop_front();
  }
}

// Takes the next step for each chunk. The trainer gets its tasks in order, so none after a missing
// chunk. Pulls start in order, too.
void ChunkWindow::Advance() {
  Slide();
  bool has_gap = false;
  bool may_pull = true;
  for (auto& [position, chunk] : chunks_) {
    if (chunk.state == State::kMissing) {
      has_gap = true;
      if (dropped_.contains(chunk.neighbors.source)) lost_source_ = chunk.neighbors.source;
      if (may_pull) may_pull = PullOrAcknowledge(position, &chunk);
    } else if (chunk.state == State::kDue && !has_gap) {
      chunk.state = State::kWithTrainer;
      tasks_.push_back(&chunk);
      context_->Emit(AssignTask{own_.attach, chunk.task});
    } else if (chunk.state >= State::kVerified) {
      if (chunk.state == State::kVerified) PullOrAcknowledge(position, &chunk);
      Serve(position, &chunk);
    }
  }
}

// Requests a missing chunk from its source, or acknowledges a verified one. Returns false if that
// must wait. The bytes in flight are limited to what the link carries, but two chunks always fit,
// so that one moves while the next is asked for.
bool ChunkWindow::PullOrAcknowledge(Round position, Chunk* chunk) {
  if (chunk->has_open_pull) return true;
  const TransferMember& source = *chunk->neighbors.source;
  const bool wants_data = chunk->state == State::kMissing;
  LinkStatistics& link = context_->link(source.node);
  // One chunk takes at most kSlotBytes, and WindowBytes is what keeps the link busy.
  if (wants_data && open_pull_bytes_ > transfer::kSlotBytes &&
      open_pull_bytes_ >= link.inbound.WindowBytes(context_->LeastRoundTrip(source.node))) {
    chunk->unanswered_since = absl::InfiniteFuture();  // waiting for room is not the source's fault
    return false;
  }
  // Start the clock by which Tick gives up on the source, unless it runs from an earlier attempt.
  chunk->unanswered_since = std::min(chunk->unanswered_since, context_->now());
  Mesh& mesh = context_->mesh();
  // is_paused_ holds from a failed pull until the next Tick.
  if (is_paused_ || dropped_.contains(&source) || !mesh.Answers(source.node, source.session)) {
    return false;
  }
  if (source.node != own_.node && !mesh.IsLinked(source.node)) {  // no data connection yet
    mesh.Connect(source.node);
    return false;
  }
  PullRequest request;
  request.peer = source.node;
  request.request_id = context_->NewRequestId();
  request.run_key = own_.key;
  request.source.low = Value(source.attach);
  request.reader.low = Value(own_.attach);
  request.round = position;
  request.oldest_round = Round{wants_data ? wire::kChunk : wire::kChunkAcknowledged};
  request.remaining_ms = absl::ToInt64Milliseconds(kHangTime);
  request.takes_push = true;
  request.round_trip_us = absl::ToInt64Microseconds(context_->LeastRoundTrip(source.node));
  chunk->has_open_pull = true;
  if (wants_data) open_pull_bytes_ += chunk->wire_bytes();
  link.PullOpened(context_->now());
  pulls_.emplace(request.request_id, OpenOperation{chunk, source.node, context_->now()});
  context_->Emit(StartPull{request, own_.attach, chunk->task.slot, chunk->wire_bytes()});
  return true;
}

// kDead means that the source has ended. kData means that the chunk begins to arrive.
void ChunkWindow::On(const PullAnswered& event) {
  const auto found = pulls_.find(event.answer.request_id);
  if (found == pulls_.end()) return;
  OpenOperation& pull = found->second;
  if (event.answer.verdict == wire::Verdict::kDead) Drop(pull.chunk->neighbors.source);
  if (event.answer.verdict != wire::Verdict::kData || pull.has_data) return;
  pull.has_data = true;
  context_->link(pull.peer).inbound.Begin(context_->now(), pull.chunk->wire_bytes());
}

// An answered acknowledgement settles its chunk, and a chunk that has arrived is due for the
// trainer. Any other pull is repeated.
void ChunkWindow::On(const PullEnded& event) {
  const auto found = pulls_.extract(event.request_id);
  if (found.empty()) return;
  const OpenOperation& pull = found.mapped();
  Chunk& chunk = *pull.chunk;
  const bool has_landed = event.end == PullEnd::kLanded;
  const bool is_answered = has_landed || event.end == PullEnd::kNoData;
  LinkStatistics& link = context_->link(pull.peer);
  link.PullClosed(context_->now());
  if (pull.has_data) {
    link.inbound.End(context_->now(), chunk.wire_bytes(), has_landed);
    NoteProgress(pull, has_landed);
  }
  if (is_answered) chunk.unanswered_since = absl::InfiniteFuture();
  if (chunk.state == State::kMissing) open_pull_bytes_ -= chunk.wire_bytes();
  chunk.has_open_pull = false;
  if (chunk.state == State::kVerified && is_answered) {  // it was the acknowledgement
    chunk.state = State::kSettled;
  } else if (has_landed) {
    chunk.state = State::kDue;
    link.bytes_received += chunk.wire_bytes();
    ++link.pulls_landed;
    context_->mesh().FrameCame(pull.peer);  // a sign of life
  } else {
    is_paused_ = true;  // the next Tick asks again, which avoids a busy loop
  }
}

// The trainer has ended its oldest task. Unless `is_done` it has rejected the chunk, which is then
// pulled again. Returns false if it had no task.
bool ChunkWindow::TaskEnded(bool is_done) {
  if (tasks_.empty()) return false;
  Chunk& chunk = *tasks_.front();
  tasks_.pop_front();
  const bool is_own = chunk.neighbors.source == nullptr;
  if (is_own) {
    chunk.state = State::kSettled;
  } else {
    chunk.state = is_done ? State::kVerified : State::kMissing;
  }
  return true;
}

// The reader acknowledges a chunk, or asks for one. A request is held until Serve answers it.
void ChunkWindow::On(const PullRequested& event) {
  const PullRequest& request = event.request;
  const auto chunk = chunks_.find(request.round);
  const bool can_serve = chunk != chunks_.end() && chunk->second.state >= State::kVerified &&
                         IsFrom(request, chunk->second.neighbors.reader);
  if (request.oldest_round == Round{wire::kChunkAcknowledged}) {
    if (can_serve) chunk->second.neighbors.reader = nullptr;  // lets Slide free the slot
    return Answer(request, wire::Verdict::kGone);             // any final answer ends that pull
  }
  if (!can_serve && held_.size() >= kHeldRequestsMax) return Answer(request, wire::Verdict::kBusy);
  // The reader has given up any earlier request for this chunk.
  held_.insert_or_assign(request.round, HeldRequest{request, context_->now() + kHoldTime});
  if (!can_serve) Answer(request, wire::Verdict::kWaiting);
}

// Sends the chunk if its reader has asked for it. The reader may ask again while a send hangs, so a
// second one may be open, but no more.
void ChunkWindow::Serve(Round position, Chunk* chunk) {
  const auto held = held_.find(position);
  if (held == held_.end() || chunk->sends > 1 ||
      !IsFrom(held->second.request, chunk->neighbors.reader))
    return;
  PullAnswer answer = AnswerTo(held->second.request, wire::Verdict::kData);
  answer.round = position;
  held_.erase(held);
  const SendId id = context_->NewSendId();
  ++chunk->sends;
  sends_.emplace(id, OpenOperation{chunk, answer.peer, context_->now()});
  context_->link(answer.peer).outbound.Begin(context_->now(), chunk->wire_bytes());
  context_->Emit(StartSend{answer, own_.attach, SlotId{chunk->task.slot}, id, chunk->wire_bytes()});
}

void ChunkWindow::On(const SendEnded& event) {
  const auto found = sends_.extract(event.send_id);
  if (found.empty()) return;
  Chunk& chunk = *found.mapped().chunk;
  --chunk.sends;
  LinkStatistics& link = context_->link(found.mapped().peer);
  link.outbound.End(context_->now(), chunk.wire_bytes(), event.sent);
  NoteProgress(found.mapped(), event.sent);
  if (!event.sent) return;
  link.bytes_sent += chunk.wire_bytes();
  ++link.sends_ended;
}

// A chunk's data has arrived or failed. Operations that fail together raise the slowness only once.
void ChunkWindow::NoteProgress(const OpenOperation& operation, bool is_delivered) {
  Progress& progress = progress_[operation.peer];
  const absl::Duration time = context_->now() - operation.began;
  if (is_delivered) {
    progress.moved_at = context_->now();
    if (time < kHangTime) progress.slowness = 1;
  } else if (time >= progress.slowness * kHangTime) {
    progress.slowness = std::min(2 * progress.slowness, kSlownessMax);
  }
}

// Ends the requests that were held too long, cuts the links that hang, and drops the sources that
// no longer answer.
void ChunkWindow::Tick() {
  const absl::Time now = context_->now();
  is_paused_ = false;
  std::erase_if(held_, [&](const auto& entry) {
    if (now >= entry.second.until) Answer(entry.second.request, wire::Verdict::kBusy);
    return now >= entry.second.until;
  });
  std::set<NodeId> hung;
  const auto check_for_hang = [&](OpenOperation& operation) {
    const auto [moved_at, slowness] = progress_[operation.peer];
    const absl::Time since = std::max({operation.began, operation.cut_at, moved_at});
    if (operation.peer == own_.node ||
        now < since + slowness * kHangTime + context_->LinkPatience(operation.peer))
      return;
    operation.cut_at = now;  // or each further tick would cut the link again
    hung.insert(operation.peer);
  };
  for (auto& [id, pull] : pulls_) check_for_hang(pull);
  for (auto& [id, send] : sends_) check_for_hang(send);
  for (const NodeId node : hung) context_->mesh().CutLink(node, "a transfer over it hangs");
  for (const auto& [position, chunk] : chunks_) {
    if (chunk.unanswered_since == absl::InfiniteFuture()) continue;  // it awaits no answer
    const NodeId source = chunk.neighbors.source->node;
    const auto [moved_at, slowness] = progress_[source];
    const absl::Duration tries =  // all of them, up to the present one
        (2 * slowness - 1) * kHangTime + (1 + slowness) * context_->LinkPatience(source);
    if (now >= std::max(chunk.unanswered_since, moved_at) + tries + kTransferOutageMax)
      Drop(chunk.neighbors.source);
  }
}

// Cancels the pulls, and tells the waiting readers that this trainer has ended.
void ChunkWindow::Close() {
  for (const auto& [id, pull] : pulls_) context_->Emit(CancelPull{id});
  for (const auto& [position, held] : std::exchange(held_, {}))
    Answer(held.request, wire::Verdict::kDead);
}

void ChunkWindow::Answer(const PullRequest& request, wire::Verdict verdict) {
  context_->Emit(AnswerPull{AnswerTo(request, verdict)});
}

}  // namespace weightmesh
