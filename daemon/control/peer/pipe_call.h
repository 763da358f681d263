// PipeCall: a Pipe over one call of PeerService.OpenPipe. A *pipe* carries *frames* (byte strings)
// in both directions between two daemons, for weights or for a tunnel. Its *owner* reads and writes
// without blocking, and this class queues the frames and drives gRPC.
//
// This part is the same on both sides. The gRPC *reactors* of the caller (dialed_pipe.cc) and the
// callee (served_pipes.cc) derive from it. Thread-safe.
//
// States:
//   greeting  Until each side has sent its *hello*, the first message. Frames are only queued.
//   open      Frames flow, with at most one read and one write in gRPC.
//   ending    After Close (closing_), which sends the queue first, or Break (broken_).
//   released  is_released_. No operation begins any more, and Done follows.
#pragma once

#include <grpcpp/support/byte_buffer.h>
#include <grpcpp/support/slice.h>

#include <cstddef>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "daemon/core/base/mutex.h"
#include "daemon/transport/stream/pipe.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

class PipeCall : public Pipe, public std::enable_shared_from_this<PipeCall> {
 public:
  // Returns the pipe for its owner. When the last copy is gone, the call is broken off. Call it
  // once.
  std::shared_ptr<Pipe> MakeOwnerHandle();
  // Breaks the call off.
  void Break(std::string reason);

  void SetWake(std::function<void()> wake) override;
  std::optional<PipeFrame> Read() override;
  void Write(absl::string_view head, absl::Span<const absl::string_view> data) override;
  void Flush() override;
  size_t unsent_bytes() const override;
  void Close(const absl::Status& reason) override;
  std::optional<std::string> end() const override;

 protected:
  // `is_caller`: this side has dialed. It closes by ending its writes, and the callee then ends the
  // call.
  explicit PipeCall(bool is_caller) : is_caller_(is_caller) {}

  // gRPC's operations. They are called one at a time, without a lock, and none after Release.
  virtual void BeginRead(grpc::ByteBuffer* message) = 0;
  virtual void BeginWrite(const grpc::ByteBuffer* message) = 0;
  virtual void EndWrites() = 0;  // only for the caller
  virtual void Cancel() = 0;
  // This class is done with the call. The callee finishes it with `status`.
  virtual void Release(const absl::Status& status) = 0;
  // Judges the other side's hello. An error ends the call.
  virtual absl::Status OnHello(const v1::PipeHello& hello) = 0;

  // The rest is for the reactor. From Begin until Done the call keeps itself alive.
  void Begin();
  // Instead of Begin: the pipe ends at once.
  void FailToBegin(std::string reason);
  void SendHello(v1::PipeHello hello);
  // gRPC's callbacks.
  void ReadDone(bool ok);
  void WriteDone(bool ok);
  void Done(std::string reason);

 private:
  enum class Operation { kNone, kRead, kWrite, kEndWrites, kCancel, kRelease };

  // Starts all operations that are possible now, without holding the lock.
  void Pump();
  // Chooses the next operation, and records it as begun.
  Operation Next() ABSL_EXCLUSIVE_LOCKS_REQUIRED(mutex_);
  // Moves the hello or some frames into writing_. Returns false if there is nothing to send.
  bool FillMessage() ABSL_EXCLUSIVE_LOCKS_REQUIRED(mutex_);
  // Tells the owner that there is something to read, room to write, or an end.
  void Wake() ABSL_LOCKS_EXCLUDED(mutex_);

  const bool is_caller_;
  grpc::ByteBuffer reading_;        // gRPC's while is_reading_
  grpc::ByteBuffer writing_;        // gRPC's while is_writing_
  std::shared_ptr<PipeCall> self_;  // from Begin until Done

  // A lock of its own, or the woken owner would at once wait for mutex_.
  Mutex wake_mutex_;
  std::function<void()> wake_ ABSL_GUARDED_BY(wake_mutex_);

  mutable Mutex mutex_;
  std::deque<PipeFrame> in_ ABSL_GUARDED_BY(mutex_);
  std::deque<grpc::Slice> out_ ABSL_GUARDED_BY(mutex_);  // one for each frame
  size_t in_bytes_ ABSL_GUARDED_BY(mutex_) = 0;
  size_t out_bytes_ ABSL_GUARDED_BY(mutex_) = 0;
  std::optional<v1::PipeHello> hello_ ABSL_GUARDED_BY(mutex_);   // still to be sent
  std::optional<absl::Status> closing_ ABSL_GUARDED_BY(mutex_);  // Close was called
  std::optional<std::string> broken_ ABSL_GUARDED_BY(mutex_);    // Break was called
  std::optional<std::string> ended_ ABSL_GUARDED_BY(mutex_);
  bool is_flushed_ ABSL_GUARDED_BY(mutex_) = false;  // out_ is to be sent, until it is empty
  bool has_sent_hello_ ABSL_GUARDED_BY(mutex_) = false;
  bool has_received_hello_ ABSL_GUARDED_BY(mutex_) = false;
  bool is_pumping_ ABSL_GUARDED_BY(mutex_) = false;
  bool is_reading_ ABSL_GUARDED_BY(mutex_) = false;
  bool is_writing_ ABSL_GUARDED_BY(mutex_) = false;
  bool reads_ended_ ABSL_GUARDED_BY(mutex_) = false;
  bool writes_ended_ ABSL_GUARDED_BY(mutex_) = false;
  bool is_cancelled_ ABSL_GUARDED_BY(mutex_) = false;
  bool is_released_ ABSL_GUARDED_BY(mutex_) = false;
};

}  // namespace weightmesh
