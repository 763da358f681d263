// Authority: makes certificates, for meshes that have no authority yet. Any thread.
#pragma once

#include <string>
#include <utility>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/control/tls/identity.h"

namespace weightmesh {

// Every peer's certificate has this name, because standard TLS clients verify a server by a DNS
// name. Daemons ignore it, so certificates without it stay valid.
inline constexpr absl::string_view kDaemonDnsName = "weightmeshd";

// A certificate and its private key, both as PEM.
struct KeyPair {
  std::string certificate;
  std::string private_key;
};

struct ValidTime {
  absl::Time from;
  absl::Time until;
};

class Authority {
 public:
  // Makes a new authority with a key of its own.
  static absl::StatusOr<Authority> Make(ValidTime valid);
  // InvalidArgument: the key does not belong to the certificate, or one of them is damaged.
  static absl::StatusOr<Authority> Load(KeyPair pair);

  const KeyPair& pair() const { return pair_; }
  absl::Time valid_until() const { return valid_until_; }

  // Makes a certificate with a new key. It ends before `valid` does if the authority ends earlier.
  // REQUIRES: ParseSpiffeId accepts SpiffeId(identity).
  absl::StatusOr<KeyPair> Sign(const Identity& identity, ValidTime valid) const;

 private:
  Authority(KeyPair pair, absl::Time valid_until)
      : pair_(std::move(pair)), valid_until_(valid_until) {}

  KeyPair pair_;
  absl::Time valid_until_;
};

}  // namespace weightmesh
