// The protocol between a rank of `weightmesh run --ddp` and its daemon for the data of large
// collectives. The rank has a connection of its own to the daemon's Unix socket. A star marks a
// message that may come any number of times.
//
//   rank   -> daemon  kBulkRequest   without a payload
//   daemon -> rank    kArena         the *window*, shared memory: its size, and one descriptor
//   daemon -> rank    kBulkNotes     kOpened
//   both ways         kBulkNotes *
//   daemon -> rank    kAttachReply   the window has failed, and the text says why
//
// The window is a row of *slots*, each for one *chunk*. A chunk moves when its sender has *offered*
// it to a window, and that window *fetches* it under the same tag. The daemons never interpret the
// bytes, and repeat nothing: the first fault ends the window, and with it those that wait for it.
// The ranks learn each other's addresses, and whether all have succeeded, by all-gathers
// (collective.h).
#pragma once

#include <compare>
#include <cstdint>

namespace weightmesh::bulk {

// Larger chunks cost fewer messages, and smaller ones pass through a chain of machines sooner.
constexpr uint32_t kChunkBytesMax = 256 << 10;
constexpr uint32_t kChecksumBytes = 8;  // they follow the chunk
constexpr uint32_t kSlotBytes = kChunkBytesMax + 64;
// With fewer slots a fast and distant link would idle. A daemon that is short of memory gives
// fewer, but at least the minimum, which the largest step of a collective needs.
constexpr uint32_t kSlotsMax = 128;
constexpr uint32_t kSlotsMin = 40;
// Of the offers and fetches that one window has open, and of the notes in one message.
constexpr uint32_t kOpenNotesMax = 1024;

// Names a window among all daemons.
struct Address {
  uint64_t node_high = 0;
  uint64_t node_low = 0;
  uint64_t session = 0;  // the process of that daemon
  uint64_t window = 0;   // unique within that process

  friend auto operator<=>(const Address&, const Address&) = default;
};

// It is sent as it lies in memory.
struct Note {
  enum class Kind : uint32_t {
    kOpened = 1,   // from the daemon: `peer` is this window's own address
    kOffer = 2,    // from the rank: the slot holds a chunk for `peer`, and stays unchanged
    kSent = 3,     // from the daemon: `peer` has that chunk
    kFetch = 4,    // from the rank: the slot is free for a chunk from `peer`
    kArrived = 5,  // from the daemon: the slot holds that chunk
  };
  Address peer = {};
  uint64_t tag = 0;  // not 0; it tells the open chunks between two windows apart
  Kind kind{};
  uint32_t slot = 0;
  uint32_t bytes = 0;  // with the checksum; equal on both sides
  uint32_t reserved = 0;
};

}  // namespace weightmesh::bulk
