// Refuses daemons that speak an unknown version.
#include "daemon/control/convert/protocol_version.h"

#include "absl/strings/str_cat.h"

namespace weightmesh {

absl::Status CheckPeerProtocolVersion(uint32_t theirs, absl::string_view sender) {
  if (theirs == kProtocolVersion) return absl::OkStatus();
  return absl::FailedPreconditionError(absl::StrCat(sender, " has protocol version ", theirs,
                                                    ", and weightmeshd " WEIGHTMESH_VERSION
                                                    " has version ",
                                                    kProtocolVersion, ". ", kUpgradeAdvice));
}

}  // namespace weightmesh
