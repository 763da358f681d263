// The state machine of a *pipe*, the bidirectional gRPC stream of *frames* (byte strings) between
// two daemons. It is the same on the side that has dialed (the *caller*) and on the other one. Each
// side first sends a *hello*, and frames flow only after both. The pipe's *owner* reads and writes
// without blocking, and a derived class, the *reactor*, makes the gRPC calls.
//
// gRPC allows one read and one write at a time, and calls back on any thread. So each method
// changes the state under the lock, and then calls Pump. That asks Next which operation has become
// possible, and starts it without holding the lock.
//
// The reactor calls Begin and SendHello, then ReadDone and WriteDone as operations end, and Done
// last. The state is:
//
// - in_ has the frames that wait for the owner's Read, and out_ those that wait to be sent. They
//   leave only after Flush or Close has set is_flushed_.
// - is_reading_ and is_writing_ say that gRPC has that operation open, with the buffer reading_ or
//   writing_. reads_ended_ and writes_ended_ say that no further one is possible.
// - closing_ is set by Close, which sends out_ first. broken_ is set by Break or an invalid
//   message, and cancels the call at once. Each holds the reason.
// - is_released_ says that this class starts no more operations. gRPC then ends the call, and Done
//   sets ended_ to the reason that the owner sees.
#include "daemon/control/peer/pipe_call.h"

#include <utility>
#include <vector>

#include "daemon/control/base/message_limits.h"
#include "daemon/control/peer/pipe_message.h"

namespace weightmesh {
namespace {

// The pipe reads on only while its owner has less than this to take. That slows the other side.
constexpr size_t kReadAheadBytes = size_t{1} << 20;
// Frames are joined into one message up to this size.
constexpr size_t kJoinedBytes = size_t{1} << 20;

// What a frame counts in a queue. Its struct counts, too, so that empty frames cannot pile up.
size_t BytesOf(const PipeFrame& frame) {
  return sizeof frame + frame.head.size() + frame.data.size();
}
size_t BytesOf(const grpc::Slice& frame) { return sizeof frame + frame.size(); }

}  // namespace

// The owner's pointer has a deleter of its own, which breaks the call off. The object itself lives
// on until gRPC is done with it.
std::shared_ptr<Pipe> PipeCall::MakeOwnerHandle() {
  return {this, [call = shared_from_this()](Pipe* /*pipe*/) mutable {
            call->SetWake(nullptr);
            call->Break("this daemon has dropped it");
            call.reset();
          }};
}

// --- the owner ---

void PipeCall::Break(std::string reason) {
  {
    const MutexLock lock(&mutex_);
    if (!broken_.has_value()) broken_ = std::move(reason);
  }
  Pump();
}

// `wake` is called when there is something to read, new room to write, or an end.
void PipeCall::SetWake(std::function<void()> wake) {
  const MutexLock lock(&wake_mutex_);
  wake_ = std::move(wake);
}

std::optional<PipeFrame> PipeCall::Read() {
  std::optional<PipeFrame> frame;
  {
    const MutexLock lock(&mutex_);
    if (in_.empty()) return std::nullopt;
    frame = std::move(in_.front());
    in_.pop_front();
    in_bytes_ -= BytesOf(*frame);
    // If no read is open, the room that has just been made may allow one.
    if (is_reading_) return frame;
  }
  Pump();
  return frame;
}

// Only queues the frame, so that several can leave in one message at the next Flush.
void PipeCall::Write(absl::string_view head, absl::Span<const absl::string_view> data) {
  grpc::Slice frame = EncodePipeFrame(head, data);
  const MutexLock lock(&mutex_);
  if (closing_.has_value()) return;
  out_bytes_ += BytesOf(frame);
  out_.push_back(std::move(frame));
}

void PipeCall::Flush() {
  {
    const MutexLock lock(&mutex_);
    if (out_.empty()) return;
    is_flushed_ = true;
  }
  Pump();
}

size_t PipeCall::unsent_bytes() const {
  const MutexLock lock(&mutex_);
  return out_bytes_;
}

void PipeCall::Close(const absl::Status& reason) {
  {
    const MutexLock lock(&mutex_);
    if (!closing_.has_value()) closing_ = reason;
    is_flushed_ = true;
  }
  Pump();
}

// The owner learns of the end only after it has read all frames.
std::optional<std::string> PipeCall::end() const {
  const MutexLock lock(&mutex_);
  return in_.empty() ? ended_ : std::nullopt;
}

// --- the reactor ---

void PipeCall::Begin() {
  self_ = shared_from_this();  // gRPC refers to this object until Done
  Pump();
}

// Called instead of Begin, if the call cannot be made.
void PipeCall::FailToBegin(std::string reason) {
  const MutexLock lock(&mutex_);
  is_released_ = true;
  ended_ = std::move(reason);
}

void PipeCall::SendHello(v1::PipeHello hello) {
  {
    const MutexLock lock(&mutex_);
    hello_ = std::move(hello);
  }
  Pump();
}

// A message has arrived, or with !ok the other side has ended its writes.
void PipeCall::ReadDone(bool ok) {
  bool is_first = false;
  {
    const MutexLock lock(&mutex_);
    is_first = !has_received_hello_;
  }
  absl::StatusOr<DecodedPipeMessage> message =
      ok ? DecodePipeMessage(reading_) : DecodedPipeMessage{};
  reading_.Clear();
  absl::Status validity = message.status();
  // The first message must be the hello. The reactor checks it, without the lock.
  if (ok && validity.ok() && is_first) validity = OnHello(message->hello);
  {
    const MutexLock lock(&mutex_);
    // After an invalid message is_reading_ stays set, which keeps Next from starting another read.
    is_reading_ = !validity.ok();
    reads_ended_ = !ok;
    // The callee ends the call in order after a bad hello, so that the caller learns the reason.
    if (!validity.ok() && is_first && !is_caller_) {
      closing_ = validity;
    } else if (!validity.ok()) {
      broken_ = std::string(validity.message());
    } else if (ok) {
      has_received_hello_ = true;
      for (PipeFrame& frame : message->frames) {
        in_bytes_ += BytesOf(frame);
        in_.push_back(std::move(frame));
      }
    }
  }
  if (ok && validity.ok()) Wake();
  Pump();
}

void PipeCall::WriteDone(bool ok) {
  {
    const MutexLock lock(&mutex_);
    is_writing_ = false;
    writes_ended_ |= !ok;
    writing_.Clear();
  }
  Pump();
}

void PipeCall::Done(std::string reason) {
  const std::shared_ptr<PipeCall> keep_alive = std::move(self_);
  {
    const MutexLock lock(&mutex_);
    ended_ = broken_.value_or(std::move(reason));
  }
  Wake();
}

// --- operations ---

void PipeCall::Wake() {
  const MutexLock lock(&wake_mutex_);
  if (wake_) wake_();
}

// Moves the hello, or else the queued frames, into writing_. Returns false if nothing may be sent.
bool PipeCall::FillMessage() {
  std::vector<grpc::Slice> fields;
  if (hello_.has_value()) {
    fields.push_back(EncodePipeHello(*hello_));
    hello_.reset();
    has_sent_hello_ = true;
  } else if (has_sent_hello_ && has_received_hello_ && is_flushed_) {
    size_t bytes = 0;
    while (!out_.empty() && bytes < kJoinedBytes && fields.size() < kPipeFramesMax) {
      bytes += BytesOf(out_.front());
      fields.push_back(std::move(out_.front()));
      out_.pop_front();
    }
    out_bytes_ -= bytes;
    is_flushed_ = !out_.empty();
  }
  if (fields.empty()) return false;
  grpc::ByteBuffer(fields.data(), fields.size()).Swap(&writing_);
  return true;
}

// Chooses the next operation, and records it as begun. In order: cancel a broken call, read, write,
// release a call that is over, and end the caller's writes after Close.
PipeCall::Operation PipeCall::Next() {
  if (is_released_) return Operation::kNone;
  // A caller that has ended its side may have stopped reading. A write of the callee would then
  // never end, so it is cancelled.
  const bool must_cancel = broken_.has_value() || (reads_ended_ && is_writing_ && !is_caller_);
  if (must_cancel && !is_cancelled_) {
    is_cancelled_ = true;
    return Operation::kCancel;
  }
  const bool is_over = is_cancelled_ || reads_ended_;
  if (!is_over && !is_reading_ && in_bytes_ < kReadAheadBytes) {
    is_reading_ = true;
    return Operation::kRead;
  }
  if (is_writing_) return Operation::kNone;  // all operations below wait for the open write
  if (!is_over && !writes_ended_ && FillMessage()) {
    is_writing_ = true;
    return Operation::kWrite;
  }
  // After Close the callee ends the call. The caller only ends its writes, and waits for that.
  const bool is_closed = closing_.has_value() && out_.empty();
  if (is_over || (is_closed && !is_caller_)) {
    is_released_ = true;
    return Operation::kRelease;
  }
  if (is_closed && !writes_ended_) {
    writes_ended_ = true;
    return Operation::kEndWrites;
  }
  return Operation::kNone;
}

// Starts operations until none is possible. Only one thread does so at a time. It looks at the
// state again after each operation, so other threads can leave their changes to it.
void PipeCall::Pump() {
  const std::shared_ptr<PipeCall> alive = shared_from_this();
  // `this_thread_pumps` is true from the second pass on, when this thread itself has set
  // is_pumping_.
  for (bool this_thread_pumps = false;; this_thread_pumps = true) {
    Operation operation = Operation::kNone;
    absl::Status status;
    bool has_new_room = false;
    {
      const MutexLock lock(&mutex_);
      if (is_pumping_ && !this_thread_pumps) return;
      const size_t unsent = out_bytes_;
      operation = Next();
      // The owner may have stopped writing because kPipeRoomBytes or more were unsent. It is woken
      // when such a queue shrinks.
      has_new_room = unsent >= kPipeRoomBytes && out_bytes_ < unsent;
      is_pumping_ = operation != Operation::kNone;
      if (operation == Operation::kRelease) status = closing_.value_or(absl::OkStatus());
    }
    if (has_new_room) Wake();
    switch (operation) {
      case Operation::kNone:
        return;
      case Operation::kRead:
        BeginRead(&reading_);
        break;
      case Operation::kWrite:
        BeginWrite(&writing_);
        break;
      case Operation::kEndWrites:
        EndWrites();
        break;
      case Operation::kCancel:
        Cancel();
        break;
      case Operation::kRelease:
        Release(status);
        break;
    }
  }
}

}  // namespace weightmesh
