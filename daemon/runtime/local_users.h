// LocalUsers: the users of this machine who may use one of the daemon's TCP ports. Every user can
// connect to loopback, so a caller is judged by its user id, as a trainer is at the attach socket.
// Any thread.
#pragma once

#include <sys/types.h>

#include <string>
#include <utility>
#include <vector>

#include "absl/status/statusor.h"
#include "daemon/runtime/attach/attach_policy.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

class LocalUsers {
 public:
  // Those who may attach a trainer: the daemon's user, root, and the members of attach_group.
  // NotFound if the group does not exist.
  static absl::StatusOr<LocalUsers> OfTrainers(const v1::DaemonConfig& config);
  // Those, and the members of http_group.
  static absl::StatusOr<LocalUsers> OfPage(const v1::DaemonConfig& config);

  // The kernel tells only the user of a TCP socket, so the groups are those of the user database.
  // Reading that may block, but never for the daemon's user and root.
  bool Include(uid_t user) const;

  // For people: "user 998, root and the members of the group weightmesh".
  std::string Describe() const;

 private:
  LocalUsers() = default;
  // Adds the group `name`, unless that is empty. Errors begin with `field`.
  absl::Status Add(const char* field, const std::string& name);

  std::vector<AttachGroup> groups_;
};

}  // namespace weightmesh
