// Gatekeeper: decides by certificates who may call what. Any thread.
#pragma once

#include <memory>
#include <string>
#include <utility>

#include "absl/base/thread_annotations.h"
#include "absl/container/flat_hash_map.h"
#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/control/tls/own_certificate.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {

// The certificate of the other side of a connection, as gRPC gives it.
struct ShownCertificate {
  std::string certificate;  // PEM
  std::string others;       // PEM: the intermediate ones, perhaps with the certificate itself
};

class Gatekeeper {
 public:
  explicit Gatekeeper(std::shared_ptr<const OwnCertificate> own) : own_(std::move(own)) {}

  std::shared_ptr<const TlsMaterial> own() const { return own_->Get(); }

  // Who shows this certificate. The handshake has checked it already. This checks it again, because
  // a connection may live longer than its certificate or the trust in its authority.
  // Unauthenticated says what is wrong.
  absl::StatusOr<Identity> Identify(const ShownCertificate& shown, absl::Time now);

  // Whether the caller may call the method at `path`. PermissionDenied names the role that may.
  absl::Status CheckCall(const ShownCertificate& caller, absl::string_view path, absl::Time now);

  // Checks that a message of `node` comes with the certificate of that node. A node has the name in
  // its certificate. Nobody with another name can speak for it until it is dead or has left.
  // PermissionDenied names both.
  absl::Status CheckNode(const ShownCertificate& sender, NodeId node, absl::Time now);
  // The node is dead or has left.
  void ReleaseName(NodeId node);

 private:
  struct Known {
    Identity identity;
    absl::Time valid_until;
  };
  struct NodeName {
    Identity identity;
    absl::Time heard_at;
  };

  const std::shared_ptr<const OwnCertificate> own_;
  Mutex mutex_;
  // The certificates whose chains were checked against the authorities in `checked_by_`.
  std::shared_ptr<const TlsMaterial> checked_by_ ABSL_GUARDED_BY(mutex_);
  absl::flat_hash_map<std::string, Known> known_ ABSL_GUARDED_BY(mutex_);
  absl::flat_hash_map<NodeId, NodeName> nodes_ ABSL_GUARDED_BY(mutex_);
};

}  // namespace weightmesh
