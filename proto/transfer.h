// A transfer copies any bytes exactly from one replica to others, such as the optimizer's state for
// a joiner. Each replica bids a priority. The highest is the *winner*, and the others get its
// bytes.
//
// These are the messages between one trainer and its daemon, on a connection of their own to the
// daemon's Unix socket (attach.h). A star marks a message that may come any number of times.
//
//   trainer -> daemon   kTransferRequest
//   daemon  -> trainer  kArena             the window: its size, and one descriptor
//   daemon  -> trainer  kTransferTask *
//   daemon  -> trainer  kAttachProgress *  heartbeats
//   trainer -> daemon   kTransferReport *  one for each task, in order; the comparison; heartbeats
//   daemon  -> trainer  kAttachReply       the transfer has ended for this trainer
//
// The bytes are numbered *parts*, cut into *chunks*. Part 0 is the *manifest*, with the size and
// the checksum of each of the winner's parts. The others compare their own parts with it, and get
// only those that differ.
//
// The *window* is shared memory with a row of slots. Each holds one chunk, and then its checksum.
// The daemon gives the trainer a *task* for each chunk: to write it into its slot, or to verify and
// take it. Only trainers read the bytes.
//
// So the winner first writes the manifest. Each other trainer takes it, and reports kCompared, as
// the winner does. The tasks for the parts follow.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "proto/byte_codec.h"

namespace weightmesh::transfer {

constexpr uint32_t kPartsMax = 4096;  // besides the manifest
constexpr uint64_t kPartBytesMax = uint64_t{1} << 48;
// A chunk is the unit of verification and repetition. Smaller ones cost more messages, and larger
// ones lose more when a link breaks.
constexpr uint32_t kChunkBytes = 128 << 10;
constexpr uint32_t kChunkChecksumBytes = 8;
constexpr uint64_t kSlotBytes = kChunkBytes + 64;  // the chunk, its checksum and padding
constexpr uint32_t kWindowSlots = 256;             // fewer if the daemon is short of memory
constexpr uint32_t kMessageBytesMax = 128 << 10;   // of one message on this connection
constexpr size_t kTextBytesMax = 255;              // of a name in a request

struct ManifestEntry {
  uint64_t bytes = 0;
  uint64_t checksum = 0;

  friend bool operator==(const ManifestEntry&, const ManifestEntry&) = default;
};
static_assert(kPartsMax * sizeof(ManifestEntry) <= kChunkBytes);

// Begins a transfer. Replicas with the same run_id, transfer_id and counts take part in the same
// one.
struct Request {
  std::string run_id = {};  // the name of the training run
  std::string replica_name = {};
  uint64_t transfer_id = 0;  // tells several transfers of one run apart
  uint32_t replicas = 2;     // how many take part
  uint32_t parts = 1;
  uint64_t rank = 0;         // the priority, and no process rank
  uint64_t patience_ms = 0;  // how long to wait for the other replicas
  // The low half of the id of a replica that is asked to take part; 0: none. Its daemon shows it
  // `transfer_id`, as a request for its weights if `is_for_weights`, and otherwise for its state.
  uint64_t invitee = 0;
  uint32_t is_for_weights = 0;

  void Fields(this auto& self, auto& io) {
    io(self.run_id, self.replica_name, self.replicas, self.parts, self.is_for_weights,
       self.transfer_id, self.rank, self.patience_ms, self.invitee);
  }
};

// What the trainer must do with one chunk. It is sent as it lies in memory.
struct Task {
  uint64_t offset = 0;  // of the chunk in its part
  // 0: write the chunk into the slot. Otherwise the chunk has arrived there, and this numbers such
  // chunks from 1 on. The trainer takes them only in that order.
  uint64_t arrival = 0;
  uint32_t part = 0;
  uint32_t bytes = 0;
  uint32_t slot = 0;
  uint32_t reserved = 0;
};
static_assert(sizeof(Task) == 32);

// The parts in which a replica differs from the winner, in ascending order. It already has the
// winner's bytes in all others.
struct Differences {
  std::vector<uint32_t> wanted;   // it needs the winner's bytes of these
  std::vector<uint32_t> ignored;  // the trainer has declined these

  bool Wants(uint32_t part) const { return std::ranges::binary_search(wanted, part); }
  bool Ignores(uint32_t part) const { return std::ranges::binary_search(ignored, part); }
  bool IsValid() const {
    const auto ascends = [](const std::vector<uint32_t>& parts) {
      return std::ranges::adjacent_find(parts, std::greater_equal()) == parts.end() &&
             (parts.empty() || parts.back() <= kPartsMax);
    };
    return ascends(wanted) && ascends(ignored);
  }
};

// From the trainer to its daemon.
struct Report {
  enum class Kind : uint32_t {
    kHeartbeat = 1,  // the trainer is busy with its parts
    kDone = 2,       // it has done its oldest open task
    kRejected = 3,   // the chunk of its oldest open task is damaged, or out of order
    kCompared = 4,   // it has compared its own parts with the manifest
  };
  Kind kind = Kind::kHeartbeat;
  // With kCompared.
  std::vector<uint64_t> sizes = {};  // the winner's, from part 1 on
  Differences differences = {};

  void Fields(this auto& self, auto& io) {
    io(self.kind, self.sizes, self.differences.wanted, self.differences.ignored);
  }
};

inline std::string Encode(const Request& request) { return ToBytes(request); }
inline std::string Encode(const Report& report) { return ToBytes(report); }

// Both return false if `payload` is too short, or a value is out of range.
inline bool Decode(std::string_view payload, Request* to) {
  return ByteReader(payload)(*to) &&
         std::max(to->run_id.size(), to->replica_name.size()) <= kTextBytesMax &&
         to->replicas >= 2 && to->parts >= 1 && to->parts <= kPartsMax;
}

inline bool Decode(std::string_view payload, Report* to) {
  return ByteReader(payload)(*to) && to->kind >= Report::Kind::kHeartbeat &&
         to->kind <= Report::Kind::kCompared && to->differences.IsValid() &&
         std::ranges::all_of(to->sizes, [](uint64_t size) { return size <= kPartBytesMax; });
}

}  // namespace weightmesh::transfer
