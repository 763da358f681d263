// UcxTraits: what decides whether two UCX workers can work together. Pure, any thread.
//
// UCX does not check this itself. A worker that gets a message it cannot take ends its process.
#pragma once

#include <cstddef>
#include <string>

#include "absl/strings/string_view.h"

namespace weightmesh {

struct UcxTraits {
  size_t major = 0;  // of UCX's version
  size_t minor = 0;
  bool has_tcp = false;
  size_t tcp_receive_bytes = 0;  // the largest message that it takes: UCX_TCP_RX_SEG_SIZE
};

// "major=1 minor=13 ...". A later release may add words; an earlier one ignores them.
std::string FormatTraits(const UcxTraits& traits);

// As UcxTransport::WhyUnfit.
std::string WhyTraitsDoNotFit(const UcxTraits& ours, absl::string_view their_text);

}  // namespace weightmesh
