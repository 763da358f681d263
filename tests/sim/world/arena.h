// SimArena: the memory that a trainer and its daemon share, as plain values: slot words, snapshots,
// inbox and control page.
#pragma once

#include <array>
#include <bit>
#include <cstdint>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/actions.h"
#include "proto/control_page.h"

namespace weightmesh::sim {

// A block of a segment: one number, and a seal that depends on the replica and the round.
struct SimBlock {
  double value = 0;
  bool non_finite = false;  // NaN or infinity is in the segment
  uint64_t seal = 0;        // 0: the trainer is writing it

  static uint64_t SealOf(ReplicaId replica, Round round, uint32_t segment, uint32_t block,
                         double value, bool non_finite) {
    return Hash64({replica.high, replica.low, Value(round), segment, block,
                   std::bit_cast<uint64_t>(value), non_finite}) |
           1;
  }
  bool IsOf(ReplicaId replica, Round round, uint32_t segment, uint32_t block) const {
    return seal == SealOf(replica, round, segment, block, value, non_finite);
  }
  bool operator==(const SimBlock& other) const {
    return std::bit_cast<uint64_t>(value) == std::bit_cast<uint64_t>(other.value) &&
           non_finite == other.non_finite && seal == other.seal;
  }
};

// Two halves with the same number. A torn segment has halves of different rounds.
using SimSegment = std::array<SimBlock, 2>;

struct SimArena {
  struct InboxBuffer {
    SimSegment blocks;
    // A fault has changed these blocks. Only the checks may read this, not the trainer.
    bool damaged = false;
    bool operator==(const InboxBuffer& other) const {
      return blocks == other.blocks && damaged == other.damaged;
    }
  };

  SimArena(ReplicaId replica_id, uint32_t slot_count, uint32_t segments)
      : replica(replica_id),
        words(slot_count, control_page::SlotWord(0, control_page::SlotState::kReadable)),
        snapshots(slot_count, std::vector<SimSegment>(segments)),
        inbox(segments),
        first_copy(segments) {}

  // Whether the trainer leaves `slot` alone. Its first publish overwrites the first copy.
  bool IsHeld(SlotId slot, Round round) const {
    if (!window.empty()) return true;
    if (slot == kFirstCopySlot) return control_page::SlotWordRound(words[0]) == 0;
    return words[Value(slot)] ==
           control_page::SlotWord(Value(round), control_page::SlotState::kHeld);
  }
  const SimSegment& Snapshot(SlotId slot, uint32_t segment) const {
    if (!window.empty()) return window.at(Value(slot)).blocks;
    return slot == kFirstCopySlot ? first_copy[segment].blocks : snapshots[Value(slot)][segment];
  }
  InboxBuffer& Landing(const PullRequest& request, uint32_t buffer) {
    if (!window.empty()) return window.at(buffer);
    const uint32_t segment = Value(request.segment);
    return CopiesFirstWeights(request) ? first_copy[segment] : inbox[segment][buffer];
  }

  bool IsWhole(SlotId slot, Round round, uint32_t segment) const {
    const SimSegment& blocks = snapshots[Value(slot)][segment];
    return blocks[0].IsOf(replica, round, segment, 0) && blocks[1].IsOf(replica, round, segment, 1);
  }

  const ReplicaId replica;
  std::vector<uint64_t> words;
  std::vector<std::vector<SimSegment>> snapshots;                           // by slot and segment
  std::vector<std::array<InboxBuffer, kBuffersPerPeer * kPeersMax>> inbox;  // by segment
  std::vector<InboxBuffer> first_copy;                                      // by segment
  std::vector<InboxBuffer> window;  // by slot; not empty: this is the memory of a transfer
  bool freed = false;               // the daemon's transport must not use it any more

  // The daemon's words of the control page.
  Round next_round{};
  Round newest_round{};
  Round active_from{};
  absl::Duration publish_wait;
  absl::Duration collect_wait;
  Round leaves_at{};
  Round agreed_at{};
  double agreed_distance = 0;
  UpdatePage page;  // the last one, with all other words
  Round collected_round{};
  std::vector<FrozenSegment> collected;
  double alpha = 0;
  TreeDelivery tree;
};

}  // namespace weightmesh::sim
