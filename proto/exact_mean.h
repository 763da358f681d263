// How a trainer and its daemon coordinate the exact mean of a consensus
// (daemon/core/consensus/exact_agreement.h). Each struct here is packed into one word of the
// control page in shared memory. A *meeting* is the trainer's command kMeet, by which it asks
// before each round whether the replicas have agreed.
#pragma once

#include <cstdint>

#include "proto/census.h"

namespace weightmesh {

// How a trainer wants to agree with the others.
enum class ConsensusWay : uint8_t {
  kGossip = 0,   // by rounds of the run's schedule. Older trainers know nothing else.
  kTree = 1,     // by the exact tree, if all others can
  kBarrier = 2,  // it only needs to know that all have begun, because its slots are not exact
  kReceive = 3,  // as kTree, but its weights are outdated. Only for daemons that have said so.
};

// Command::distance_bits of kMeet. `digest` is that of the weights if the last delivery has asked
// for it, otherwise 0. The first meeting of a consensus has the step in its place. Only its low 62
// bits count.
constexpr uint64_t ConsensusRequestWord(ConsensusWay way, uint64_t digest) {
  return digest << 2 | static_cast<uint64_t>(way);
}
constexpr ConsensusWay WayOfRequest(uint64_t word) { return static_cast<ConsensusWay>(word & 3); }
constexpr uint64_t DigestOfRequest(uint64_t word) { return word >> 2; }

// ControlPage::meeting_terms: how the trainer's present call waits
// (daemon/core/run/consensus_decision.h).
struct ConsensusWait {
  uint32_t patience_ms = 0;   // below 2^28. 0: the call needs all replicas, as in older trainers
  bool is_hard = false;       // the user has given that time
  bool is_repeat = false;     // the weights are still the result of the last call
  bool is_untrained = false;  // the step is 0, which the first meeting gives as 1
};
constexpr uint32_t ConsensusWaitWord(const ConsensusWait& terms) {
  return terms.patience_ms << 4 | (terms.is_untrained ? 4U : 0U) | (terms.is_repeat ? 2U : 0U) |
         (terms.is_hard ? 1U : 0U);
}
constexpr ConsensusWait ConsensusWaitOfWord(uint32_t word) {
  return {word >> 4, (word & 1) != 0, (word & 2) != 0, (word & 4) != 0};
}

enum class ConsensusState : uint8_t {
  kUnknown = 0,   // the daemon is of an earlier release
  kOfAll = 1,     // the consensus is one of all replicas
  kOfSome = 2,    // the daemon will end the wait, or has ended it without some replicas
  kAllEqual = 3,  // all members repeat their last call, so no weights move
  // These end the call without a further round.
  kNobodyCame = 4,
  kMissed = 5,     // the run has had this consensus
  kUnchanged = 6,  // the result of the last call still holds
};

// ControlPage::meeting_result. The census is valid at the end of a call, and its counts are below
// 2^14.
struct ConsensusOutcome {
  ConsensusState state = ConsensusState::kUnknown;
  Census census = {};
};
constexpr uint32_t ConsensusOutcomeWord(const ConsensusOutcome& result) {
  return result.census.replicas << 18 | result.census.holders << 4 |
         static_cast<uint32_t>(result.state);
}
constexpr ConsensusOutcome ConsensusOutcomeOfWord(uint32_t word) {
  return {static_cast<ConsensusState>(word & 15), {word >> 4 & 0x3fff, word >> 18}};
}

// What is special about a delivery of the tree. All is 0 for any other delivery.
struct TreeDelivery {
  bool copies = false;        // the segments replace the weights, bit for bit
  bool wants_digest = false;  // the tree ends with this round
  uint8_t repeats_left = 0;   // how often the trainer may still post kPullAgain
};
constexpr uint64_t TreeDeliveryWord(const TreeDelivery& delivery) {
  return uint64_t{delivery.repeats_left} << 8 | (delivery.wants_digest ? 2U : 0U) |
         (delivery.copies ? 1U : 0U);
}
constexpr TreeDelivery TreeDeliveryOfWord(uint64_t word) {
  return {(word & 1) != 0, (word & 2) != 0, static_cast<uint8_t>(word >> 8)};
}

}  // namespace weightmesh
