// The protocol between a trainer and its daemon for a *mailbox*. Trainers that keep a global model
// (in the manner of DiLoCo) send each other their updates as *datagrams*, and the daemons carry
// those. A mailbox has its own connection to the daemon's Unix socket. A star marks a message that
// may come any number of times.
//
//   trainer -> daemon   kMailRequest
//   daemon  -> trainer  kArena              the shared memory: its size, and one descriptor
//   daemon  -> trainer  kMailMembership *   the run's replicas, whenever they change
//   both ways           kMailNotes *        hand a slot to the other side
//   trainer -> daemon   kMailReport *       statistics for operators
//
// The shared memory, or *window*, has `slots` slots for outgoing datagrams, and then as many for
// incoming ones. The daemons never interpret the bytes. A datagram may be lost, duplicated or
// reordered.
#pragma once

#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

namespace weightmesh::mail {

// Three slots for each of 4096 replicas. With the next limit, this bounds a mailbox's memory.
constexpr uint32_t kSlotsMax = 3 * 4096;
constexpr uint32_t kSlotBytesMax = 1 << 20;
constexpr uint32_t kNotesMax = 1024;  // in one message

// All the structs below are sent as they lie in memory.

// Opens a mailbox.
struct Request {
  uint64_t replica_high = 0;  // the two halves of the id of a replica on this daemon
  uint64_t replica_low = 0;
  uint32_t slots = 0;
  uint32_t slot_bytes = 0;

  bool IsValid() const {
    return slots >= 1 && slots <= kSlotsMax && slot_bytes >= 1 && slot_bytes <= kSlotBytesMax;
  }
  uint64_t window_bytes() const { return uint64_t{2} * slots * slot_bytes; }
};

// Hands one slot to the other side.
struct Note {
  enum class Kind : uint32_t {
    kSend = 1,     // from the trainer: the slot holds `bytes` for `peer`
    kSent = 2,     // from the daemon: it is free again; `bytes`: a good size for `peer`
    kArrived = 3,  // from the daemon: the slot holds `bytes` from `peer`
    kRead = 4,     // from the trainer: that slot is free again
  };
  uint64_t peer = 0;  // the low half of a replica's id
  Kind kind{};
  uint32_t slot = 0;
  uint32_t bytes = 0;
  uint32_t reserved = 0;
};

// One replica of the run. The list includes the mailbox's own replica.
struct Member {
  uint64_t id = 0;  // as Note::peer
  // A hash of the name of its site (machines that share an uplink), or else of its machine.
  uint64_t site = 0;
  uint32_t round_trip_ms = 0;  // for the own replica: the delay that overload adds to each message
  uint16_t is_joining = 0;     // it is still fetching the run's weights
  uint16_t is_ahead = 0;       // it has trained on while the run waited, so its step does not count

  friend bool operator==(const Member&, const Member&) = default;
};

// What the replica does for the global model. It mirrors weightmesh/v1/global_part.proto.
struct Report {
  uint64_t parameters = 0;        // of the whole model; 0: there is no report
  uint64_t owned_parameters = 0;  // for which this replica computes the outer steps
  uint64_t updates = 0;           // its updates that have entered the model
  uint64_t late_updates = 0;      // those of them that have missed an exchange
  uint64_t repairs = 0;           // slices that it has had to copy from another replica
  uint32_t local_steps = 0;       // between two updates of a slice
  uint16_t bits = 0;              // of a weight in an update
  uint16_t is_left_out = 0;       // it is too slow to own a slice, and no exchange waits for it
  uint64_t regime = 0;            // a v1::Regime: which outer steps are orthogonalized

  friend bool operator==(const Report&, const Report&) = default;
};

// The payload of a message is an array of one of these structs.
template <typename Row>
std::string Encode(const std::vector<Row>& rows) {
  static_assert(std::has_unique_object_representations_v<Row>);
  return {reinterpret_cast<const char*>(rows.data()), rows.size() * sizeof(Row)};
}

// Empty if `payload` is no whole number of rows.
template <typename Row>
std::vector<Row> Decode(std::string_view payload) {
  std::vector<Row> rows(payload.size() % sizeof(Row) == 0 ? payload.size() / sizeof(Row) : 0);
  if (!rows.empty()) std::memcpy(rows.data(), payload.data(), payload.size());
  return rows;
}

}  // namespace weightmesh::mail
