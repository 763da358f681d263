// PinnedSegments: lets the trainer read *segments* (slices) of the shared model without the lock.
// While a segment is pinned, everything that would change it is deferred here. The caller holds the
// protocol's lock for each call.
#pragma once

#include <cstdint>
#include <utility>
#include <variant>
#include <vector>

#include "client/src/sync/global/format/message.h"
#include "client/src/sync/global/optimizer/outer_step.h"

namespace weightmesh::client::global {

class PinnedSegments {
 public:
  struct Deferred {
    std::vector<std::pair<PeerId, Message>> messages;  // with their senders, in order of arrival
    std::vector<Reduction> reductions;                 // results that this replica has computed
  };

  explicit PinnedSegments(uint32_t segments) : is_pinned_(segments) {}

  void Pin(uint32_t segment) {
    is_pinned_[segment] = true;
    pinned_.push_back(segment);
  }
  bool IsPinned(uint32_t segment) const { return is_pinned_[segment]; }
  // Returns the work that the caller must now catch up on.
  Deferred UnpinAll() {
    for (const uint32_t segment : std::exchange(pinned_, {})) is_pinned_[segment] = false;
    return std::exchange(deferred_, {});
  }

  // Outer steps and copies change their segment. A VersionMessage may mark the end of a series of
  // steps, and must not overtake them.
  bool MustDefer(const Message& message) const {
    const bool is_ordered = std::holds_alternative<StepMessage>(message) ||
                            std::holds_alternative<CopyMessage>(message) ||
                            std::holds_alternative<VersionMessage>(message);
    return is_ordered && IsPinned(SegmentOf(message));
  }
  void Defer(PeerId from, const Message& message) {
    if (deferred_.messages.size() < kMessagesPerSegmentMax * pinned_.size())
      deferred_.messages.emplace_back(from, message);
  }
  void Defer(Reduction reduction) { deferred_.reductions.push_back(std::move(reduction)); }
  // Drops the messages of a peer that has left.
  void Forget(PeerId peer) {
    std::erase_if(deferred_.messages, [peer](const auto& each) { return each.first == peer; });
  }

 private:
  // Bounds the memory of deferred messages. Further ones are dropped, and repaired like lost ones.
  static constexpr size_t kMessagesPerSegmentMax = 32;

  std::vector<bool> is_pinned_;
  std::vector<uint32_t> pinned_;  // the same as a list, so that UnpinAll visits only these
  Deferred deferred_;
};

}  // namespace weightmesh::client::global
