// The messages that daemons exchange for the collectives of `weightmesh run --ddp`; plain data.
// proto/collective.h introduces the terms, and core/collective has the logic. On the wire a
// MemberMessage is a v1::Letter, which may be lost, duplicated or reordered.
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

constexpr uint32_t PiecesOf(uint32_t bytes) { return (std::max(bytes, 1U) - 1) / kPieceBytes + 1; }

// An all-gather whose result a member still lacks.
struct Wait {
  Key key;
  uint64_t passed_barrier = 0;
  // Set when some value will not come. The member then accepts only this node rank's result.
  uint64_t arbiter = kNone;
  std::vector<uint32_t> lacks = {};  // the node ranks of the missing values, ascending
};

// The script's training loop. A late machine can enter a joinable one, makes a restartable one
// restart, and is refused by a plain one.
enum class Loop : uint32_t { kNotBegun = 0, kPlain = 1, kJoinable = 2, kRestartable = 3 };

// Every message carries its sender's whole status, so a lost message needs no special repair.
struct MemberStatus {
  MemberPosition position = {};
  uint64_t version = 0;  // rises with each change, within one of position.connections
  std::string name = {};
  Loop loop = Loop::kNotBegun;
  uint64_t step_us = 0;
  uint64_t awaited_barrier = 0;  // it waits until the others have reached this one; 0: none
  bool hangs = false;            // its script has made the others wait beyond its own timeout
  bool has_finished = false;
  bool has_left = false;
  std::vector<Wait> waits = {};
  uint64_t saved_step = 0;  // as in RequestOptions
  // It asked for no node rank, and now offers to take rank 0, because no other machine does.
  bool volunteers = false;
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
  uint64_t tenure = 0;
  bool is_late = false;
  std::vector<uint32_t> present = {};
  std::string join_info = {};
};

using Note = std::variant<Piece, Skip, Decision, Grant>;

struct MemberMessage {
  NodeInfo self;
  NodeId meant_for;  // the receiving daemon
  uint64_t to = 0;   // a MemberPosition::id; 0: all members of the world on that daemon
  MemberStatus status;
  std::vector<Note> notes = {};
};

}  // namespace weightmesh::collective
