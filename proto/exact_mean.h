// How a trainer and its daemon coordinate a *consensus*, the exact average of the replicas' weights
// (daemon/core/consensus/exact_agreement.h). They talk through the *control page* in shared memory.
// Each struct here is packed into one word of it, with a function for each direction.
//
// The average is computed in several rounds along a reduction *tree*. Before each round the trainer
// posts the command kMeet, which asks whether the replicas have agreed. That is a *meeting*. In a
// round the daemon fetches other replicas' weights, and hands them to the trainer as a *delivery*.
// At the end all trainers compare a *digest*, a hash of their weights.
#pragma once

#include <cstdint>

#include "proto/census.h"

namespace weightmesh {

// How a trainer wants to agree with the others.
enum class ConsensusWay : uint8_t {
  kGossip = 0,   // by ordinary gossip, until they are close.
  kTree = 1,     // by the tree, if all others can
  kBarrier = 2,  // it only needs to know that all have begun, and averages by other means
  kReceive = 3,  // as kTree, but its weights are too old to count.
};

// The argument of kMeet, in Command::distance_bits: the way in bits 0 and 1, and the low 62 bits of
// `digest` above. `digest` is 0 unless the last delivery has asked for it. The first meeting of a
// consensus has the trainer's step in its place.
constexpr uint64_t ConsensusRequestWord(ConsensusWay way, uint64_t digest) {
  return digest << 2 | static_cast<uint64_t>(way);
}
constexpr ConsensusWay WayOfRequest(uint64_t word) { return static_cast<ConsensusWay>(word & 3); }
constexpr uint64_t DigestOfRequest(uint64_t word) { return word >> 2; }

// How long the trainer's present call waits for the other replicas. In ControlPage::meeting_terms,
// the three flags are bits 0 to 2, and the time begins at bit 4.
struct ConsensusWait {
  uint32_t patience_ms = 0;   // below 2^28. 0: the call needs all replicas
  bool is_hard = false;       // the user has given that time, so the daemon must not extend it
  bool is_repeat = false;     // the weights are still the result of the last call
  bool is_untrained = false;  // the step is 0, which the first meeting gives as 1
};
constexpr uint32_t ConsensusWaitWord(const ConsensusWait& wait) {
  return wait.patience_ms << 4 | (wait.is_untrained ? 4U : 0U) | (wait.is_repeat ? 2U : 0U) |
         (wait.is_hard ? 1U : 0U);
}
constexpr ConsensusWait ConsensusWaitOfWord(uint32_t word) {
  return {.patience_ms = word >> 4,
          .is_hard = (word & 1) != 0,
          .is_repeat = (word & 2) != 0,
          .is_untrained = (word & 4) != 0};
}

// What the daemon tells the trainer about its call.
enum class ConsensusState : uint8_t {
  kUnknown = 0,   // the daemon has not answered
  kOfAll = 1,     // the consensus is one of all replicas
  kOfSome = 2,    // the daemon will end the wait, or has ended it without some replicas
  kAllEqual = 3,  // all members repeat their last call, so no weights move
  // These end the call without a further round.
  kNobodyCame = 4,  // no other replica has called in time
  kMissed = 5,      // the run has had this consensus without this replica
  kUnchanged = 6,   // the result of the last call still holds
};

// The answer to a meeting. In ControlPage::meeting_result, the state is in bits 0 to 3, and then
// come the census's holders and replicas, with 14 bits each.
struct ConsensusOutcome {
  ConsensusState state = ConsensusState::kUnknown;
  Census census = {};  // how much of the run shares the result; valid at the end of a call
};
constexpr uint32_t ConsensusOutcomeWord(const ConsensusOutcome& result) {
  return result.census.replicas << 18 | result.census.holders << 4 |
         static_cast<uint32_t>(result.state);
}
constexpr ConsensusOutcome ConsensusOutcomeOfWord(uint32_t word) {
  return {.state = static_cast<ConsensusState>(word & 15),
          .census = {.holders = word >> 4 & 0x3fff, .replicas = word >> 18}};
}

// What is special about a delivery of the tree. All is 0 for any other delivery. In its word, the
// two flags are bits 0 and 1, and the count begins at bit 8.
struct TreeDelivery {
  bool copies = false;        // the delivered weights replace the own ones, bit for bit
  bool wants_digest = false;  // the tree ends with this round
  uint8_t repeats_left = 0;   // how often the trainer may still ask for corrupt data again
};
constexpr uint64_t TreeDeliveryWord(const TreeDelivery& delivery) {
  return uint64_t{delivery.repeats_left} << 8 | (delivery.wants_digest ? 2U : 0U) |
         (delivery.copies ? 1U : 0U);
}
constexpr TreeDelivery TreeDeliveryOfWord(uint64_t word) {
  return {.copies = (word & 1) != 0,
          .wants_digest = (word & 2) != 0,
          .repeats_left = static_cast<uint8_t>(word >> 8)};
}

}  // namespace weightmesh
