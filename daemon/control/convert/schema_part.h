// SchemaQuery and SchemaPart: one daemon reads a run's schema from another, in parts; plain data.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/attach.h"

namespace weightmesh {

// Fields as in SchemaRequest of proto/weightmesh/v1/peer.proto.
struct SchemaQuery {
  NodeInfo self;
  std::string run_id;
  Digest digest;
  uint64_t first_tensor = 0;
  uint64_t first_bound = 0;
};

// Fields as in SchemaPart of peer.proto.
struct SchemaPart {
  std::vector<attach::Tensor> tensors;
  std::vector<uint64_t> bounds;
  uint64_t tensors_count = 0;
  uint64_t bounds_count = 0;
};

}  // namespace weightmesh
