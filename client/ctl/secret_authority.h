// Derives a TLS certificate authority from a shared secret. Every machine that knows the secret,
// such as a job's token, gets the same authority, so no certificate has to be copied between them.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "daemon/control/tls/new_certificates.h"

namespace weightmesh::ctl {

// The file holds 64 hexadecimal digits, which are the authority's Ed25519 key. The authority's name
// follows from that key, so each such authority accepts the certificates of all others with the
// same secret. Errors never quote the file's content.
absl::StatusOr<Authority> AuthorityOfSecret(const std::string& secret_file, ValidTime valid);

}  // namespace weightmesh::ctl
