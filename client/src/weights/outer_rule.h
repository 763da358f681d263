// What the outer step depends on.
#pragma once

#include <cstdint>
#include <optional>

namespace weightmesh::client {

struct OuterTerms {
  bool has_begun = false;    // the start is over
  uint64_t local_steps = 1;  // from one exchange of a weight to its next, at present; 0: unknown
  // The user's, if any.
  std::optional<double> rate;
  std::optional<double> momentum;
};

}  // namespace weightmesh::client
