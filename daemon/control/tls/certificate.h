// Reads and checks X.509 certificates. Any thread.
#pragma once

#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/control/tls/identity.h"
#include "daemon/control/tls/openssl_ptr.h"

namespace weightmesh {

using CertificatePtr = OpensslPtr<X509>;
// A certificate, then the intermediate ones that lead to its authority; or several authorities.
using CertificateList = std::vector<CertificatePtr>;

// All certificates of a PEM text, in order. InvalidArgument: there is none, or one is damaged.
// They are shared between callers, and must not be changed.
absl::StatusOr<CertificateList> ParseCertificates(absl::string_view pem);
std::string ToPem(const CertificateList& certificates);
std::string ToPem(EVP_PKEY& private_key);

absl::Time ValidFrom(const X509& certificate);
absl::Time ValidUntil(const X509& certificate);

// "2026-12-24 18:00 UTC".
std::string FormatDate(absl::Time time);

// From the SPIFFE id, or else from the common name. InvalidArgument says what is wrong with them.
absl::StatusOr<Identity> IdentityOf(const X509& certificate);

// Names a certificate in messages: its identity, or else its subject.
std::string NameOf(const X509& certificate);

// What the owner of a certificate does with it in a connection.
enum class Use { kAcceptConnections, kOpenConnections };

// Checks that the first certificate of `chain` is valid at `now`, and that one of `authorities` has
// signed it, perhaps by way of the others in `chain`. Unauthenticated names the certificate, the
// cause and the cure. REQUIRES: `chain` is not empty.
absl::Status CheckChain(const CertificateList& chain, const CertificateList& authorities, Use use,
                        absl::Time now);

// The message of CheckChain for a check by OpenSSL that has failed.
std::string ExplainRefusal(X509_STORE_CTX* check, absl::Time now);

}  // namespace weightmesh
