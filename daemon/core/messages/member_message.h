// What the members of a world tell each other (proto/collective.h); plain data. Messages may be
// lost, repeated or reordered.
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

// A larger value travels in pieces, so that it never holds up the daemons' other calls.
constexpr uint32_t kPieceBytes = 8 << 10;
constexpr size_t kWaitsMax = 64;

constexpr uint32_t PiecesOf(uint32_t bytes) { return (std::max(bytes, 1U) - 1) / kPieceBytes + 1; }

// A gather whose result a member lacks.
struct Wait {
  Key key;
  uint64_t passed_barrier = 0;
  // Some value will not come, and the member promises to take the result from this one alone.
  uint64_t arbiter = kNone;
  std::vector<uint32_t> lacks = {};  // the members of those values, ascending
};

enum class Loop : uint32_t { kNotBegun = 0, kPlain = 1, kJoinable = 2, kRestartable = 3 };

// Each message has its sender's.
struct MemberStatus {
  MemberPosition position = {};
  uint64_t version = 0;  // counts the changes within one of place.connections
  std::string name = {};
  Loop loop = Loop::kNotBegun;
  uint64_t step_us = 0;
  uint64_t awaited_barrier = 0;  // it waits until the others have reached this one
  bool hangs = false;            // its script has outlasted its own timeout
  bool has_finished = false;
  bool has_left = false;
  std::vector<Wait> waits = {};
  uint64_t saved_step = 0;  // as in RequestOptions
  bool volunteers =
      false;  // it has entered without a wish, and wishes for node rank 0 as nobody else does
};

struct Piece {
  Key key;
  uint32_t node_rank = 0;
  uint32_t value_bytes = 0;
  uint32_t index = 0;
  std::shared_ptr<const std::string> bytes;
};

// The sender will give no value.
struct Skip {
  Key key;
};

// The members whose values are the sender's result, ascending.
struct Decision {
  Key key;
  std::vector<uint32_t> node_ranks;
};

// The receiver gets a member in the sender's world.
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
  NodeId meant_for;
  uint64_t to = 0;  // a MemberPosition::id; 0: all members of the world on that node
  MemberStatus status;
  std::vector<Note> notes = {};
};

}  // namespace weightmesh::collective
