// Builds a TLS certificate authority from a secret that all machines of a job share, such as its
// token. The secret is the authority's Ed25519 private key, and the authority's name is derived
// from the public key. So each machine can create the same authority by itself and issue its own
// certificate, which all others accept. No certificate has to be copied between machines.
#include "client/ctl/secret_authority.h"

#include <openssl/crypto.h>
#include <openssl/err.h>

#include <array>
#include <cerrno>
#include <cstddef>
#include <fstream>
#include <iomanip>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/escaping.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/control/tls/openssl_ptr.h"

namespace weightmesh::ctl {
namespace {

constexpr size_t kSecretBytes = 32;
// How many bytes of the public key appear in the authority's name.
constexpr size_t kKeyBytesInName = 8;

const unsigned char* BytesOf(const std::string& text) {
  return reinterpret_cast<const unsigned char*>(text.data());
}

// Reads the 32 bytes of the secret, which the file holds as hexadecimal digits. Errors never quote
// the file's content.
absl::StatusOr<std::string> ReadSecret(const std::string& path) {
  std::ifstream file(path);
  if (!file) return absl::ErrnoToStatus(errno, absl::StrCat("cannot read ", path));
  std::string digits;
  char more = 0;
  file >> std::setw(2 * kSecretBytes) >> digits;
  std::string secret(kSecretBytes, '\0');
  size_t size = 0;
  const bool has_more_text = static_cast<bool>(file >> more);
  const bool is_hexadecimal =
      !has_more_text && OPENSSL_hexstr2buf_ex(reinterpret_cast<unsigned char*>(secret.data()),
                                              secret.size(), &size, digits.c_str(), '\0') == 1;
  if (!is_hexadecimal || size != kSecretBytes) {
    return absl::InvalidArgumentError(absl::StrCat(
        path, " must hold 64 hexadecimal digits and nothing else; `weightmesh token` prints such"));
  }
  return secret;
}

// Names the authority after its public key, as subject and as issuer.
bool NameAfterKey(const EVP_PKEY& key, X509* certificate) {
  std::array<char, kSecretBytes> bytes{};
  size_t size = bytes.size();
  if (EVP_PKEY_get_raw_public_key(&key, reinterpret_cast<unsigned char*>(bytes.data()), &size) !=
      1) {
    return false;
  }
  const std::string name = absl::StrCat("weightmesh authority ",
                                        absl::BytesToHexString({bytes.data(), kKeyBytesInName}));
  X509_NAME* const subject = X509_get_subject_name(certificate);
  return X509_NAME_add_entry_by_txt(subject, "CN", MBSTRING_UTF8, BytesOf(name), -1, -1, 0) == 1 &&
         X509_set_issuer_name(certificate, subject) == 1;
}

bool AddExtension(int kind, const char* value, X509* certificate) {
  X509V3_CTX context;
  X509V3_set_ctx(&context, certificate, certificate, nullptr, nullptr, 0);
  X509V3_set_ctx_nodb(&context);
  const OpensslPtr<X509_EXTENSION> extension(X509V3_EXT_conf_nid(nullptr, &context, kind, value));
  return extension != nullptr && X509_add_ext(certificate, extension.get(), -1) == 1;
}

// Fills in and signs the authority's own certificate. It may sign certificates, but not further
// authorities (pathlen:0). Returns false at the first call of OpenSSL that fails.
bool SignItself(EVP_PKEY* key, ValidTime valid, X509* draft) {
  return X509_set_version(draft, X509_VERSION_3) == 1 &&
         ASN1_INTEGER_set_int64(X509_get_serialNumber(draft), 1) == 1 &&
         ASN1_TIME_set(X509_getm_notBefore(draft), absl::ToTimeT(valid.from)) != nullptr &&
         ASN1_TIME_set(X509_getm_notAfter(draft), absl::ToTimeT(valid.until)) != nullptr &&
         X509_set_pubkey(draft, key) == 1 && NameAfterKey(*key, draft) &&
         AddExtension(NID_subject_key_identifier, "hash", draft) &&
         AddExtension(NID_basic_constraints, "critical,CA:TRUE,pathlen:0", draft) &&
         AddExtension(NID_key_usage, "critical,keyCertSign,cRLSign", draft) &&
         X509_sign(draft, key, nullptr) != 0;
}

}  // namespace

absl::StatusOr<Authority> AuthorityOfSecret(const std::string& secret_file, ValidTime valid) {
  const absl::StatusOr<std::string> secret = ReadSecret(secret_file);
  if (!secret.ok()) return secret.status();
  const OpensslPtr<EVP_PKEY> key(
      EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, nullptr, BytesOf(*secret), secret->size()));
  CertificatePtr draft(X509_new());
  if (key == nullptr || draft == nullptr || !SignItself(key.get(), valid, draft.get())) {
    std::array<char, 256> reason{};
    ERR_error_string_n(ERR_get_error(), reason.data(), reason.size());
    ERR_clear_error();
    return absl::InternalError(
        absl::StrCat("OpenSSL cannot make an authority with an Ed25519 key: ", reason.data()));
  }
  CertificateList list;
  list.push_back(std::move(draft));
  return Authority::Load({ToPem(list), ToPem(*key)});
}

}  // namespace weightmesh::ctl
