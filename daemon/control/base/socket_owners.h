// SocketOwners: asks the kernel which user owns a TCP socket of this machine. TCP has no
// credentials of its own, as a Unix socket has. Any thread.
#pragma once

#include <sys/types.h>

#include "absl/base/thread_annotations.h"
#include "absl/status/statusor.h"
#include "daemon/control/base/address.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {

// All hosts must be IP addresses. Only the sockets of this network namespace are visible.
class SocketOwners {
 public:
  // Keeps a descriptor, so that the answers need none when descriptors have run out.
  SocketOwners();
  ~SocketOwners();
  SocketOwners(const SocketOwners&) = delete;
  SocketOwners& operator=(const SocketOwners&) = delete;

  // The user who has connected from `caller` to `callee`. NotFound: the caller is on another
  // machine, or has closed its socket already.
  absl::StatusOr<uid_t> OfCaller(const HostPort& caller, const HostPort& callee) const;

  // The user who would accept a connection to `address`. NotFound: nobody listens there.
  absl::StatusOr<uid_t> OfListener(const HostPort& address) const;

 private:
  // The owner of the socket at `own` that is connected to `other`, or that listens if that is null.
  absl::StatusOr<uid_t> Find(const HostPort& own, const HostPort* other) const
      ABSL_LOCKS_EXCLUDED(mutex_);

  mutable Mutex mutex_;  // keeps each question together with its answer
  const int netlink_;
};

}  // namespace weightmesh
