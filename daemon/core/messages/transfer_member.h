// TransferMember: one trainer's part in a transfer, the exact copy of state from one trainer to
// others. Its daemon reports it in each sync. Plain data.
#pragma once

#include <cstdint>
#include <string>

#include "daemon/core/base/ids.h"
#include "proto/transfer.h"

namespace weightmesh {

// core/transfer/local_transfer.h describes them.
enum class TransferStage : uint32_t { kWaiting = 1, kMet = 2, kCompared = 3, kPlanned = 4 };

// Fields as TransferMember of proto/weightmesh/v1/transfer.proto.
struct TransferMember {
  uint64_t key = 0;
  AttachId attach{};
  std::string name;
  uint64_t site = 0;
  uint64_t rank = 0;
  uint64_t transfer_id = 0;
  uint64_t invitee = 0;
  bool is_for_weights = false;
  TransferStage stage = TransferStage::kWaiting;
  uint64_t group = 0;
  transfer::Differences differences = {};
  // The process that reports it. These two are not sent.
  NodeId node = {};
  SessionId session = 0;

  bool Is(const TransferMember& other) const {
    return attach == other.attach && node == other.node && session == other.session;
  }
};

}  // namespace weightmesh
