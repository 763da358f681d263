// Schema: the tensors and segments of a model; equal for all replicas of a run. Pure, any thread.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "daemon/core/base/ids.h"
#include "proto/attach.h"

namespace weightmesh {

// Limits of one schema; MakeSchema returns ResourceExhausted beyond them.
struct SchemaLimits {
  uint32_t segments_max = 4096;
  uint64_t tensors_max = 1'000'000;
  uint64_t parameters_max = uint64_t{1} << 40;
  uint32_t name_bytes_max = 1024;
  uint32_t rank_max = 64;
};

// A checked schema. Tensors are row-major. The flattened model holds them in this order, without
// tied tensors, which do not count as parameters.
struct Schema {
  std::vector<attach::Tensor> tensors;
  std::vector<uint64_t>
      bounds;  // of the segments, in parameters: 0, …, all of the model or fragment
  uint64_t parameters = 0;
  Digest digest;  // XXH3-128 of tensors and bounds; the same on all machines

  uint32_t segments() const { return static_cast<uint32_t>(bounds.size() - 1); }
};

// Checks the request's tensors and segment bounds. InvalidArgument or ResourceExhausted: the
// message names the wrong tensor or bound, and says what to do.
absl::StatusOr<Schema> MakeSchema(const attach::AttachRequest& request, const SchemaLimits& limits);

// The first tensor or bound that differs, for people; empty if the schemas are equal. Example:
// "tensor 3 is 'fc1.weight' [64, 128] here and 'fc1.weight' [128, 64] in the run".
std::string DescribeSchemaDifference(const Schema& here, const Schema& in_the_run);

}  // namespace weightmesh
