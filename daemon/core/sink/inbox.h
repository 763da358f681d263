// Inbox: the two buffers of each row (round_plan.h) into which its pulls land. Core thread.
//
// The transport may still write into the buffer of a pull that is over for the core. Such a buffer
// is in quarantine until the transport lets go of it; the next pull takes the other one.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <set>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

class Inbox {
 public:
  explicit Inbox(size_t rows) : buffers_(rows) {}

  // Takes a free buffer of `row` for a pull from `peer`. Nothing if both are in use.
  std::optional<uint32_t> Open(uint32_t row, NodeId peer);
  // Whether the pull that opened the buffer is not over yet.
  bool IsOpen(uint32_t row, uint32_t buffer) const;
  // The pull is over, and its data may still come.
  void Quarantine(uint32_t row, uint32_t buffer, absl::Time now);
  // The transport has let go of the buffer. It holds data to be mixed if the pull was not over and
  // has `landed`; otherwise it is free.
  struct Closed {
    NodeId peer;
    bool was_open = false;  // the pull was not over
  };
  Closed Close(uint32_t row, uint32_t buffer, bool landed);
  // The data in the buffer is not needed any more.
  void Free(uint32_t row, uint32_t buffer);

  // Whether the transport writes into no buffer.
  bool IsIdle() const { return open_ == 0 && quarantined_ == 0; }

  using Patience = absl::FunctionRef<absl::Duration(NodeId)>;
  // The peers whose transfers have been in quarantine for `patience`. Names each again only after
  // the same time.
  std::set<NodeId> FindStuck(absl::Time now, Patience patience);
  // When the next transfer will have been in quarantine for `patience`.
  absl::Time NextStuck(Patience patience) const;

 private:
  enum class State : uint8_t {
    kFree,
    kOpen,
    kLanded,
    kQuarantine,
  };
  struct Buffer {
    State state = State::kFree;
    NodeId peer;
    absl::Time quarantined_at;
  };

  std::vector<std::array<Buffer, 2>> buffers_;
  size_t open_ = 0;
  size_t quarantined_ = 0;
};

}  // namespace weightmesh
