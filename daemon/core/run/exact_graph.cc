// Finds the two halves that a step joins, and pairs their replicas.
#include "daemon/core/run/exact_graph.h"

#include <bit>

namespace weightmesh {
namespace {

struct RankRange {
  uint32_t first = 0;
  uint32_t size = 0;

  RankRange LargerHalf() const { return {first, size - size / 2}; }
  RankRange SmallerHalf() const { return {first + size - size / 2, size / 2}; }
  bool Contains(uint32_t rank) const { return rank >= first && rank < first + size; }
};

}  // namespace

uint32_t ExactSteps(uint32_t replicas) { return std::bit_width(replicas - 1); }

ExactPartners ExactPartnersOf(uint32_t replicas, uint32_t step, SegmentId segment, uint32_t rank) {
  RankRange joined{0, replicas};
  for (uint32_t later = step + 1; later < ExactSteps(replicas); ++later) {
    joined = joined.LargerHalf().Contains(rank) ? joined.LargerHalf() : joined.SmallerHalf();
  }
  const RankRange larger = joined.LargerHalf();
  const RankRange smaller = joined.SmallerHalf();
  if (smaller.size == 0) return {rank, {rank, rank}, 0};

  // Equal places in the two halves form a pair. The places of the larger half rotate with the
  // segment. Its last place may have no partner; that replica pulls from `read_twice`.
  const uint32_t rotation = Value(segment) % larger.size;
  const uint32_t read_twice = smaller.first + Value(segment) % smaller.size;
  if (larger.Contains(rank)) {
    const double alpha = static_cast<double>(smaller.size) / joined.size;
    const uint32_t place = (rank - larger.first + larger.size - rotation) % larger.size;
    if (place == smaller.size) return {read_twice, {rank, rank}, alpha};
    return {smaller.first + place, {smaller.first + place, rank}, alpha};
  }
  const auto at = [&](uint32_t place) { return larger.first + (place + rotation) % larger.size; };
  const uint32_t partner = at(rank - smaller.first);
  const bool has_two_sinks = larger.size > smaller.size && rank == read_twice;
  return {partner,
          {partner, has_two_sinks ? at(smaller.size) : rank},
          static_cast<double>(larger.size) / joined.size};
}

}  // namespace weightmesh
