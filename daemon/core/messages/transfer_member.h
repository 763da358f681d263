// TransferMember: one trainer's part in a transfer. A *transfer* copies bytes exactly from one
// trainer to others, such as the optimizer's state for a replica that joins. The bytes are divided
// into numbered *parts*. The member with the highest priority is the *winner*, whose bytes the
// others get.
//
// A daemon reports its members in each status message to the other daemons, so that all agree on
// the members and on who needs which part. Plain data, which mirrors transfer.proto.
#pragma once

#include <cstdint>
#include <string>

#include "daemon/core/base/ids.h"
#include "proto/transfer.h"

namespace weightmesh {

// A member's stage only rises (core/transfer/local_transfer.h).
enum class TransferStage : uint32_t {
  kWaiting = 1,   // not all members are known yet
  kMet = 2,       // the members and the winner are fixed
  kCompared = 3,  // the trainer has said which of its parts differ from the winner's
  kPlanned = 4,   // all members' differences are known, and the parts move
};

struct TransferMember {
  uint64_t key = 0;   // identifies the transfer: a hash of the run, `transfer_id` and the counts
  AttachId attach{};  // identifies the trainer's connection within its daemon
  std::string name;   // of the replica
  uint64_t site = 0;  // a hash of the name of its site, the machines that share an uplink
  uint64_t rank = 0;  // the priority, and no process rank
  uint64_t transfer_id = 0;  // chosen by the trainers
  // The low half of the id of a replica that is asked to take part; 0: none.
  uint64_t invitee = 0;
  bool is_for_weights = false;  // the invitee is asked for its weights, and not for other state
  TransferStage stage = TransferStage::kWaiting;
  uint64_t group = 0;                      // from kMet on: a hash of all members
  transfer::Differences differences = {};  // from kCompared on
  // The daemon process that reports this member. These two are not sent.
  NodeId node = {};
  SessionId session = 0;

  // Whether both describe the same trainer, at whatever stage.
  bool Is(const TransferMember& other) const {
    return attach == other.attach && node == other.node && session == other.session;
  }
};

}  // namespace weightmesh
