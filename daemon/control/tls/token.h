// Derives certificates from a *token*, the secret that the machines of a mesh share. Everybody who
// has the token gets the same authority, so no certificate has to be copied between them. Any
// thread; blocks while it reads the file.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/tls/identity.h"
#include "daemon/control/tls/new_certificates.h"
#include "daemon/control/tls/tls_files.h"

namespace weightmesh {

// From 1970 to the end of 9999, which RFC 5280 names for a certificate without an end.
inline constexpr ValidTime kAnyDate{absl::UnixEpoch(), absl::FromUnixSeconds(253402300799)};

// The file holds 64 hexadecimal digits, which are the authority's Ed25519 key. The authority's name
// follows from that key, so each such authority accepts the certificates of all others with the
// same token. Errors never quote the file's content.
absl::StatusOr<Authority> AuthorityOfToken(const std::string& token_file, ValidTime valid);

// A new certificate from that authority, which is valid at any date and is stored nowhere.
// REQUIRES: `name` is valid in a SPIFFE id.
absl::StatusOr<TlsMaterial> CertificateOfToken(const std::string& token_file, Role role,
                                               const std::string& name);

}  // namespace weightmesh
