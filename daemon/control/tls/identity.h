// Identity: whom a certificate stands for. Pure, any thread.
#pragma once

#include <string>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"

namespace weightmesh {

// The trust domain of the certificates that weightmesh makes, unless the user names another.
inline constexpr char kDomainDefault[] = "weightmesh";

enum class Role {
  kPeer,      // a daemon of the mesh
  kOperator,  // may also drain daemons
  kViewer,    // may only look
};

struct Identity {
  Role role = Role::kViewer;
  std::string name;    // of the node, or of whoever operates or looks
  std::string domain;  // the trust domain; empty if a common name gave the identity

  friend bool operator==(const Identity&, const Identity&) = default;
};

// "peer", "operator" or "viewer", as in certificates.
absl::string_view RoleWord(Role role);

// For people: "peer node-a".
std::string Describe(const Identity& identity);

// "spiffe://DOMAIN/peer/NAME". REQUIRES: the identity has a domain.
std::string SpiffeId(const Identity& identity);

// Reads "spiffe://DOMAIN/ROLE/NAME". InvalidArgument quotes the id and says what is wrong.
absl::StatusOr<Identity> ParseSpiffeId(absl::string_view id);

// Reads "ROLE:NAME", for certificates without a SPIFFE id. Errors as for ParseSpiffeId.
absl::StatusOr<Identity> ParseCommonName(absl::string_view common_name);

}  // namespace weightmesh
