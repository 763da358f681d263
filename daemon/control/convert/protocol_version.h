// Refuses a daemon of another release; pure, any thread.
#pragma once

#include <cstdint>

#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "proto/protocol_version.h"

namespace weightmesh {

// `sender` describes the other daemon for people, with its release if that is known. The error is a
// FailedPrecondition.
absl::Status CheckPeerProtocolVersion(uint32_t theirs, absl::string_view sender);

}  // namespace weightmesh
