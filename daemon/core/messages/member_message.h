// The messages that daemons exchange for the collectives of `weightmesh run --ddp`; plain data.
// core/collective has the logic.
//
// On each machine an *agent* takes the place of torchrun, and asks its daemon for collectives
// across machines. The machines of a job form a *world*, in which each is a *member* with a node
// rank. The only collective is an all-gather of bytes, which a `Key` identifies. Members also wait
// for each other at numbered *barriers* between training steps.
//
// A MemberMessage may be lost, duplicated or reordered.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <string>
#include <variant>
#include <vector>

#include "daemon/core/messages/sync_message.h"
#include "proto/collective.h"

namespace weightmesh::collective {

// A larger value travels in pieces of this size, so that it never delays the daemons' other calls.
constexpr uint32_t kPieceBytes = 8 << 10;
// An agent has one request at a time, so it waits for few gathers. This bounds what a peer can
// claim.
constexpr size_t kWaitsMax = 64;
// Bounds the members that one knows. It leaves room for the absent ones of a few restarts.
constexpr size_t kOthersMax = 4 * kMachinesMax;

// How many pieces a value of `bytes` needs. An empty value still takes one.
constexpr uint32_t PiecesOf(uint32_t bytes) { return (std::max(bytes, 1U) - 1) / kPieceBytes + 1; }

// An all-gather whose result a member still lacks.
struct Wait {
  Key key;
  uint64_t passed_barrier = 0;  // the last barrier that the member has passed before it
  // Set when some value will not come, as after a machine's death. All members must still get the
  // same result, so this one then accepts only the Decision of the member with this node rank.
  uint64_t arbiter = kNone;
  std::vector<uint32_t> lacks = {};  // the node ranks of the missing values, ascending
};

// The kind of the script's training loop, which decides what happens to a machine that comes late.
// It can enter a joinable loop, makes a restartable one restart, and gets no place in a plain one.
enum class Loop : uint32_t { kNotBegun = 0, kPlain = 1, kJoinable = 2, kRestartable = 3 };

// Every message carries its sender's whole status, so a lost message needs no special repair.
struct MemberStatus {
  MemberPosition position = {};  // who the member is, and how far it has come
  // Rises with each change, so that a receiver can ignore an older status. It starts anew when the
  // agent reconnects, which position.connections counts.
  uint64_t version = 0;
  std::string name = {};  // of the machine
  Loop loop = Loop::kNotBegun;
  uint64_t step_us = 0;          // the usual duration of its training step
  uint64_t awaited_barrier = 0;  // it waits until the others have reached this one; 0: none
  bool hangs = false;            // its script has made the others wait beyond its own timeout
  bool has_finished = false;
  bool has_left = false;
  std::vector<Wait> waits = {};
  // These seven are as in its agent's RequestOptions.
  uint64_t first_rank = 0;
  uint64_t ranks = 0;
  uint64_t saved_step = 0;
  uint64_t stored_step = 0;
  uint64_t offered_step = 0;
  bool was_signalled = false;
  bool has_succeeded = false;
  bool keeps_going = false;    // its loop trains on without a lost machine
  uint64_t lost_rank = kNone;  // its script is ending, because that node rank is lost
  bool deals = false;          // its loop lets the others take over a machine's work
  DealtWork work = {};
  std::vector<uint64_t> dropped = {};  // the ids of the members whose work has been taken over
};

// A part of one member's value in an all-gather.
struct Piece {
  Key key;
  uint32_t node_rank = 0;
  uint32_t value_bytes = 0;
  uint32_t index = 0;
  std::shared_ptr<const std::string> bytes;
};

// The sender will contribute no value to that all-gather.
struct Skip {
  Key key;
};

// The sender's result of an all-gather: the node ranks whose values count, ascending.
struct Decision {
  Key key;
  std::vector<uint32_t> node_ranks;
};

// Gives the receiver a node rank in the sender's world.
struct Grant {
  uint32_t node_rank = 0;
  uint64_t tenure = 0;   // tells successive holders of one node rank apart; a later one is higher
  bool is_late = false;  // the world has begun without the receiver
  std::vector<uint32_t> present = {};  // the node ranks of the members that are there
  std::string join_info = {};  // opaque bytes that the sender's agent has left for late machines
};

// What a message may carry besides the status.
using Note = std::variant<Piece, Skip, Decision, Grant>;

struct MemberMessage {
  NodeInfo self;     // the sending daemon
  NodeId meant_for;  // the receiving daemon
  uint64_t to = 0;   // a MemberPosition::id; 0: all members of the world on that daemon
  MemberStatus status;
  std::vector<Note> notes = {};
};

}  // namespace weightmesh::collective
