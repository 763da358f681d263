// Attach policy: this daemon's own user, root and the members of one group may attach.
#pragma once

#include <sys/types.h>

#include <optional>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/status/statusor.h"

namespace weightmesh {

// A group whose members may attach.
struct AttachGroup {
  gid_t id = 0;
  std::string name;  // as it was configured
};

// The user and groups of the process at the other end of a Unix socket, from the kernel.
struct AttachPeer {
  uid_t user = 0;
  gid_t group = 0;
  std::vector<gid_t> groups;  // supplementary ones
};

// Finds a group by name or number. NotFound: the message names it and the configuration's `field`,
// and says what to do. May ask a server on the network (NSS), so it may block.
absl::StatusOr<AttachGroup> FindAttachGroup(const std::string& name,
                                            const char* field = "attach_group");

// The process that has connected to `socket`, as it was at the time of connect().
absl::StatusOr<AttachPeer> PeerOf(int socket);

// Checks that `peer` may attach to a daemon of user `self`. PermissionDenied: the message names the
// peer's user and groups and the allowed group, and says what to do.
absl::Status CheckPeer(const AttachPeer& peer, uid_t self, const std::optional<AttachGroup>& group);

}  // namespace weightmesh
