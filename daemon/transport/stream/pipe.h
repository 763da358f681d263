// Pipe: an ordered stream of *frames* in both directions, between this daemon and one other. The
// usual one is a bidirectional gRPC call. It carries weights where RDMA and plain TCP cannot be
// used, or a tunnel to a daemon that cannot be dialed.
//
// No method blocks. One thread at a time owns a pipe, and the pipe itself works on other threads.
// Destroying it breaks it at once.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "absl/types/span.h"

namespace weightmesh {

// A pipe's connection ends when nothing has been acknowledged for this long.
constexpr int kPipeTimeoutMs = 15'000;

// The data of a received frame. It stays in the buffers in which it has arrived, to avoid a copy.
class PipeData {
 public:
  PipeData() = default;
  // `owner` keeps the memory of the parts alive.
  PipeData(std::vector<absl::string_view> parts, std::shared_ptr<const void> owner)
      : parts_(std::move(parts)), owner_(std::move(owner)) {
    for (const absl::string_view part : parts_) size_ += part.size();
  }
  explicit PipeData(std::string bytes) : size_(bytes.size()) {
    if (bytes.empty()) return;
    auto owner = std::make_shared<const std::string>(std::move(bytes));
    parts_.emplace_back(*owner);
    owner_ = std::move(owner);
  }

  absl::Span<const absl::string_view> parts() const { return parts_; }
  size_t size() const { return size_; }

 private:
  std::vector<absl::string_view> parts_;
  std::shared_ptr<const void> owner_;
  size_t size_ = 0;
};

inline std::string JoinParts(absl::Span<const absl::string_view> parts) {
  std::string bytes;
  for (const absl::string_view part : parts) bytes.append(part.data(), part.size());
  return bytes;
}

// One unit of a pipe. The head is a small message of proto/wire.h, and is empty in a tunnel.
struct PipeFrame {
  std::string head;
  PipeData data;
};

// A pipe with fewer unsent bytes counts as having room, so its owner is not woken when they leave.
constexpr size_t kPipeRoomBytes = size_t{64} << 10;

class Pipe {
 public:
  virtual ~Pipe() = default;

  // `wake` is called whenever Read or end may give something new, and when unsent_bytes falls from
  // kPipeRoomBytes or more. It runs on any thread, must not block or call the pipe, and is not
  // called after the pipe's destruction.
  virtual void SetWake(std::function<void()> wake) = 0;

  // The next frame that has come. If the owner does not read, the other side soon cannot write.
  virtual std::optional<PipeFrame> Read() = 0;

  // Queues a copy of a frame, whose data is the concatenation of `data`. After Close it drops the
  // frame. The owner must watch unsent_bytes, to keep the queue short.
  virtual void Write(absl::string_view head, absl::Span<const absl::string_view> data) = 0;
  // Sends the queued frames. They may be held back until then, because one large message costs much
  // less than many small ones.
  virtual void Flush() = 0;
  virtual size_t unsent_bytes() const = 0;

  // Ends the pipe when the queued frames have left. The other side may learn the `reason`.
  virtual void Close(const absl::Status& reason) = 0;

  // Why the pipe has ended, for people. Set only when all frames have been read.
  virtual std::optional<std::string> end() const = 0;

  // Whether the TLS certificate that the other side has shown is still valid.
  virtual bool is_trusted() const = 0;
  // Whether new work should go over a new pipe, because a certificate has changed, or the server
  // will soon close this one for its age.
  virtual bool is_outdated() const = 0;
};

}  // namespace weightmesh
