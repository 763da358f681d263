// MakeCertificates: an authority and certificates in files, for meshes without an authority.
#pragma once

#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/tls/identity.h"

namespace weightmesh::ctl {

struct NewCertificates {
  std::string folder;
  std::vector<std::string> peers;
  std::vector<std::string> operators;
  std::vector<std::string> viewers;
  std::string domain = kDomainDefault;
  int days = 365;
  std::string secret_file;  // if not empty, the authority is that of this secret, and is not stored
  bool any_date = false;    // with a secret: instead of `days`
};

// Writes folder/ROLE/NAME with certificate.pem, private_key.pem and authority.pem for each name,
// and folder/authority before, if that does not exist. Only the user can read private keys. Returns
// a text for people that names the new folders. Errors name the file or the name, and the cure.
absl::StatusOr<std::string> MakeCertificates(const NewCertificates& wanted, absl::Time now);

}  // namespace weightmesh::ctl
