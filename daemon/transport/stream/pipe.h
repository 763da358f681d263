// Pipe: frames in order, in both directions, between this daemon and one other.
//
// No method blocks. One thread at a time owns a pipe; the pipe itself works on other threads.
// Destroying it breaks it at once.
#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <string>

#include "absl/status/status.h"

namespace weightmesh {

// As in proto/weightmesh/v1/peer.proto.
struct PipeFrame {
  std::string head;
  std::string data;
};

class Pipe {
 public:
  virtual ~Pipe() = default;

  // `wake` is called whenever Read, unsent_bytes or end may give something new. It runs on any
  // thread, must not block or call the pipe, and is not called after the pipe's destruction.
  virtual void SetWake(std::function<void()> wake) = 0;

  // The next frame that has come. If the owner does not read, the other side soon cannot write.
  virtual std::optional<PipeFrame> Read() = 0;

  // Queues a frame; after Close, drops it. The owner keeps the queue short by unsent_bytes.
  virtual void Write(PipeFrame frame) = 0;
  virtual size_t unsent_bytes() const = 0;

  // Ends the pipe when the queued frames have left. The other side may learn the `reason`.
  virtual void Close(const absl::Status& reason) = 0;

  // Why the pipe has ended, for people. Set only when all frames have been read.
  virtual std::optional<std::string> end() const = 0;

  // Whether the certificate that the other side has shown is still good.
  virtual bool is_trusted() const = 0;
  // Whether new work should go over a new pipe, because a certificate has changed or the connection
  // nears its greatest age.
  virtual bool is_outdated() const = 0;
};

}  // namespace weightmesh
