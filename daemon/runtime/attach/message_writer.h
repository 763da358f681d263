// MessageWriter: sends messages and descriptors over an attach socket, and keeps them while the
// socket is full. Used on the executor's thread; one for each connection.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/mem/file_descriptor.h"
#include "proto/attach.h"

namespace weightmesh {

class MessageWriter {
 public:
  // Most bytes that wait until the peer reads.
  static constexpr size_t kUnsentBytesMax = 256 * 1024;

  // For a connection with larger messages.
  void RaiseLimitBy(size_t bytes) { unsent_bytes_max_ = kUnsentBytesMax + bytes; }

  // Queues one message, with duplicates of `descriptors`. ResourceExhausted, and nothing is queued,
  // if more than kUnsentBytesMax would wait or descriptors run out.
  absl::Status Add(attach::MessageType type, absl::string_view payload,
                   absl::Span<const int> descriptors);

  // Sends as much as `socket` takes without waiting. Does not raise SIGPIPE. Unavailable: the peer
  // is gone. ResourceExhausted: the kernel passes no descriptors; the writer is empty then.
  absl::Status Flush(int socket);

  bool empty() const { return messages_.empty(); }

 private:
  struct Message {
    std::string bytes;
    size_t sent = 0;
    std::vector<FileDescriptor> descriptors;
  };

  std::deque<Message> messages_;
  size_t unsent_bytes_ = 0;
  size_t unsent_bytes_max_ = kUnsentBytesMax;
};

}  // namespace weightmesh
