// Gets a run's *schema* from another daemon: the names, shapes and types of its model's tensors,
// and the bounds of its segments. Daemons otherwise know only its digest. With it they can tell a
// refused trainer how its model differs from the run's. Executor's thread.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/convert/schema_part.h"
#include "daemon/core/base/ids.h"
#include "daemon/mem/schema.h"

namespace weightmesh {

// Limits the size of one part. The count of bytes is an upper bound of the protobuf message.
constexpr size_t kSchemaPartBytesMax = size_t{1} << 20;

// The part of `schema` that begins with `first_tensor`: as many tensors as fit, and after the last
// tensor the bounds from `first_bound`. Empty only if both are beyond the end.
SchemaPart SchemaPartOf(const Schema& schema, uint64_t first_tensor, uint64_t first_bound);

// Asks the daemon at `address`. `done` is called once, later, on the executor's thread.
using AskSchema =
    std::function<void(const std::string& address, SchemaQuery query, absl::Duration timeout,
                       std::function<void(absl::StatusOr<SchemaPart>)> done)>;

struct SchemaFetchOptions {
  AskSchema ask;
  std::function<absl::Time()> now;
  std::vector<std::string> addresses;  // tried in this order
  std::string run_id;
  Digest digest;
  SchemaLimits limits;
  absl::Duration timeout;  // for the whole schema
};

// Calls `done` once, with the schema of that digest or the last failure. DeadlineExceeded: the
// timeout has passed.
void FetchSchema(SchemaFetchOptions options, std::function<void(absl::StatusOr<Schema>)> done);

}  // namespace weightmesh
