// What a trainer and its daemon tell each other about the exact mean of a consensus
// (daemon/core/replica/exact_agreement.h), as words of the control page.
#pragma once

#include <cstdint>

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
constexpr uint64_t MeetingWord(ConsensusWay way, uint64_t digest) {
  return digest << 2 | static_cast<uint64_t>(way);
}
constexpr ConsensusWay WayOfMeeting(uint64_t word) { return static_cast<ConsensusWay>(word & 3); }
constexpr uint64_t DigestOfMeeting(uint64_t word) { return word >> 2; }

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
