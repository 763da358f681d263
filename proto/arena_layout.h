// The layout of a replica's arena; the daemon and the client both compute it.
//
// control memory  = control page with its tables; always host memory
// snapshot memory = slot 0 | slot 1 | … | inbox buffer 0 | inbox buffer 1 | …, each 4096-aligned
// slot, inbox buffer = one SegmentPlace after another, 128-byte aligned:
//           wire data | zeros to a multiple of 1,024 | seal word | one checksum for every block
// So one transfer moves data and checksums together.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "proto/byte_ranges.h"

namespace weightmesh {

// How weights are written into a slot. Values are part of the contract.
enum class WireFormat : uint32_t { kFp32 = 1, kBf16 = 2, kInt8 = 3, kMod8 = 4, kMod4 = 5 };

// Whether the wire has only the low bits of each weight, which a reader completes from its own.
constexpr bool IsModulo(WireFormat wire) {
  return wire == WireFormat::kMod8 || wire == WireFormat::kMod4;
}

// Of a weight alone. In int8 the ranges of a block come on top. REQUIRES: !IsModulo(wire).
constexpr uint64_t WireBytesPerParameter(WireFormat wire) {
  return wire == WireFormat::kInt8 ? 1 : wire == WireFormat::kBf16 ? 2 : 4;
}

// The unit of checksums, in wire bytes.
constexpr uint64_t kBlockBytes = 64 * 1024;

// Number of parameters in a whole block.
constexpr uint64_t BlockParameters(WireFormat wire) {
  if (wire == WireFormat::kMod4) return 2 * uint64_t{kInt8BlockParameters};
  if (wire == WireFormat::kInt8 || wire == WireFormat::kMod8) return kInt8BlockParameters;
  return kBlockBytes / WireBytesPerParameter(wire);
}

// Wire data of `parameters` parameters. With 8 bits or fewer this includes the room for their
// ranges: 1 byte for 31 bytes of weights, so 64 KiB for a whole block.
constexpr uint64_t WireBytes(WireFormat wire, uint64_t parameters) {
  if (wire == WireFormat::kFp32 || wire == WireFormat::kBf16) {
    return parameters * WireBytesPerParameter(wire);
  }
  const uint64_t bytes = wire == WireFormat::kMod4 ? (parameters + 1) / 2 : parameters;
  return bytes + bytes / 31;
}
static_assert(WireBytes(WireFormat::kInt8, kInt8BlockParameters) == kBlockBytes);
static_assert(WireBytes(WireFormat::kMod4, BlockParameters(WireFormat::kMod4)) == kBlockBytes);

// The size of a block is a multiple of this: zeros pad a segment's data, and the checksum includes
// them. Within so many bytes XXH3 is a plain sum, so the threads of a GPU can share the work.
constexpr uint64_t kPaddingBytes = 1024;
constexpr uint64_t kSegmentAlignment = 128;  // a cache line of a GPU
constexpr uint64_t kRegionAlignment = 4096;

constexpr uint64_t AlignUp(uint64_t value, uint64_t alignment) {
  return (value + alignment - 1) / alignment * alignment;
}

// Where one segment lies inside a slot or an inbox buffer. Offsets and sizes in bytes from its
// start.
struct SegmentPlace {
  uint64_t first_parameter = 0;  // of the flattened model
  uint64_t parameters = 0;
  uint64_t offset = 0;        // of the wire data
  uint64_t data_bytes = 0;    // WireBytes(parameters)
  uint64_t padded_bytes = 0;  // data_bytes, up to a multiple of kPaddingBytes
  uint64_t seal_offset = 0;   // of the seal word; blocks × u64 checksums follow it
  uint64_t blocks = 0;        // ceil(padded_bytes / kBlockBytes)
  // Data, padding, seal word and checksums: the bytes from `offset` that a pull moves.
  uint64_t total_bytes = 0;

  // Size of block `block`, padding included; its checksum covers all of it.
  uint64_t BlockBytes(uint64_t block) const {
    const uint64_t left = padded_bytes - block * kBlockBytes;
    return left < kBlockBytes ? left : kBlockBytes;
  }
};

// The most replicas from which one segment is pulled in a round (RunConfig.peers).
constexpr uint32_t kPeersMax = 4;
// The pulls from the nth peer (from 0) land in inbox buffers 2n and 2n + 1.
constexpr uint32_t kBuffersPerPeer = 2;

// The whole arena. Sizes in bytes.
struct ArenaLayout {
  uint64_t control_bytes = 0;   // of the control memory
  uint64_t snapshot_bytes = 0;  // of one slot, and also of one inbox buffer
  uint32_t slots = 0;
  uint32_t peers = 1;
  uint64_t snapshot_memory_bytes = 0;
  std::vector<SegmentPlace> segments;

  uint64_t arena_bytes() const { return control_bytes + snapshot_memory_bytes; }
  uint32_t inbox_buffers() const { return kBuffersPerPeer * peers; }
  // Rows of each table of the control page: one for each pull of a round.
  size_t rows() const { return peers * segments.size(); }
  // From the start of the snapshot memory.
  uint64_t SlotOffset(uint32_t slot) const { return slot * snapshot_bytes; }
  uint64_t InboxOffset(uint32_t buffer) const {
    return (slots + uint64_t{buffer}) * snapshot_bytes;
  }
};

// Bounds of `segments` slices of about equal size: bound k = floor(parameters × k / segments).
// REQUIRES: 1 <= segments <= parameters. Returns segments + 1 ascending numbers, 0 first.
inline std::vector<uint64_t> EqualSegmentBounds(uint64_t parameters, uint64_t segments) {
  std::vector<uint64_t> bounds(segments + 1);
  for (uint64_t k = 0; k <= segments; ++k) {
    bounds[k] = static_cast<uint64_t>(static_cast<unsigned __int128>(parameters) * k / segments);
  }
  return bounds;
}

// REQUIRES: `bounds` ascends strictly from 0 to the number of parameters, and control_bytes is
// control_page::ControlPageBytes(peers × segments).
inline ArenaLayout MakeArenaLayout(const std::vector<uint64_t>& bounds, WireFormat wire,
                                   uint32_t slots, uint64_t control_bytes, uint32_t peers = 1) {
  ArenaLayout layout;
  layout.control_bytes = AlignUp(control_bytes, kRegionAlignment);
  layout.slots = slots;
  layout.peers = peers;
  uint64_t offset = 0;
  for (size_t k = 0; k + 1 < bounds.size(); ++k) {
    SegmentPlace place;
    place.first_parameter = bounds[k];
    place.parameters = bounds[k + 1] - bounds[k];
    place.offset = offset;
    place.data_bytes = WireBytes(wire, place.parameters);
    place.padded_bytes = AlignUp(place.data_bytes, kPaddingBytes);
    place.seal_offset = offset + place.padded_bytes;
    place.blocks = (place.padded_bytes + kBlockBytes - 1) / kBlockBytes;
    place.total_bytes = place.seal_offset + 8 * (1 + place.blocks) - offset;
    offset = AlignUp(offset + place.total_bytes, kSegmentAlignment);
    layout.segments.push_back(place);
  }
  layout.snapshot_bytes = AlignUp(offset, kRegionAlignment);
  layout.snapshot_memory_bytes = (slots + layout.inbox_buffers()) * layout.snapshot_bytes;
  return layout;
}

// A run *streams* if a slot does not hold a copy of the model: it holds one of several fragments,
// or only low bits. Its segments are those of one fragment, and round r carries fragment r mod
// `fragments`. Exact weights go by transfers (transfer.h).
constexpr uint32_t kFragmentsMax = 256;
constexpr bool Streams(WireFormat wire, uint32_t fragments) {
  return fragments != 0 || IsModulo(wire);
}

// The size of the longest fragment, and the first parameter of a fragment. A fragment may be one
// parameter shorter than the longest. REQUIRES: fragments >= 1.
constexpr uint64_t FragmentParameters(uint64_t parameters, uint32_t fragments) {
  return (parameters + fragments - 1) / fragments;
}
constexpr uint64_t FragmentBegin(uint64_t parameters, uint32_t fragments, uint32_t fragment) {
  return parameters * fragment / fragments;
}

// Where the first weights of a run lie while they are copied: in fp32, whatever the wire is, as
// slot 0 of this layout. No round has begun then, and every arena has at least four snapshots of
// more than one byte a weight. So the copy fits into the snapshot memory. In a run that streams it
// does not: the copy is empty, and only tells the founders who has the first weights.
inline ArenaLayout FirstCopyLayout(const std::vector<uint64_t>& bounds, bool streams = false) {
  const uint64_t segments = bounds.size() - 1;
  return MakeArenaLayout(streams ? EqualSegmentBounds(segments, segments) : bounds,
                         WireFormat::kFp32, /*slots=*/1, /*control_bytes=*/0, /*peers=*/0);
}

}  // namespace weightmesh
