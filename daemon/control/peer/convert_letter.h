// Converts the letters between seats. Pure, any thread.
#pragma once

#include <memory>

#include "absl/status/statusor.h"
#include "daemon/core/messages/letter.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

v1::Letter ToProto(const collective::Letter& letter);
// InvalidArgument names the part that no daemon would send.
absl::StatusOr<std::shared_ptr<const collective::Letter>> LetterFromProto(const v1::Letter& proto);

}  // namespace weightmesh
