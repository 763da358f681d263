// UcxTraits: the properties that decide whether two UCX workers can work together. Daemons send
// each other theirs as text before they connect, and use another transport if they do not fit.
// Any thread may call these functions.
//
// UCX does not check this itself. A worker that gets a message it cannot take ends its process.
#pragma once

#include <cstddef>
#include <string>

#include "absl/strings/string_view.h"

namespace weightmesh {

struct UcxTraits {
  unsigned major = 0;  // of UCX's version
  unsigned minor = 0;
  // The largest messages over TCP that it takes and sends; 0 for a worker without TCP.
  size_t tcp_receive_bytes = 0;
  size_t tcp_send_bytes = 0;
  bool on_loopback = false;  // the loopback interface is its only device
};

// "major=1 minor=13 ...".
std::string FormatTraits(const UcxTraits& traits);

// Why the two workers cannot work together, and what the user can do. Empty if they can, or if the
// peer has sent no traits.
std::string WhyTraitsDoNotFit(const UcxTraits& ours, absl::string_view their_text);

}  // namespace weightmesh
