// The token is the authority's Ed25519 private key, and the authority's name is derived from the
// public key. So each machine can create the same authority by itself and issue its own
// certificate, which all others accept.
#include "daemon/control/tls/token.h"

#include <openssl/crypto.h>
#include <openssl/err.h>

#include <array>
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <fstream>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/escaping.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/control/tls/openssl_ptr.h"

namespace weightmesh {
namespace {

constexpr size_t kTokenFileBytesMax = 4096;  // in case the user names a wrong, huge file
// What editors and shells leave around a token: spaces, quotes and the bytes of a byte order mark.
constexpr char kAroundToken[] = " \t\r\n'\"\xef\xbb\xbf\xfe\xff";
constexpr size_t kSecretBytes = 32;
// How many bytes of the public key appear in the authority's name.
constexpr size_t kKeyBytesInName = 8;

const unsigned char* BytesOf(const std::string& text) {
  return reinterpret_cast<const unsigned char*>(text.data());
}

// Reads the 32 bytes of the secret from a file that holds TOKEN or TOKEN@HOST:PORT.
absl::StatusOr<std::string> ReadSecret(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  std::string digits(kTokenFileBytesMax, '\0');
  file.read(digits.data(), static_cast<std::streamsize>(digits.size()));
  if (!file.is_open() || file.bad()) {
    return absl::InvalidArgumentError(
        absl::StrCat("cannot read the token in ", path, ": ", std::strerror(errno),
                     ". For a new mesh, make the file with `weightmesh token FILE`"));
  }
  std::erase(digits, '\0');  // the unused rest, and every second byte of PowerShell's UTF-16
  digits = digits.substr(0, digits.find('@'));
  digits.erase(digits.find_last_not_of(kAroundToken) + 1);
  digits.erase(0, digits.find_first_not_of(kAroundToken));
  std::string secret(kSecretBytes, '\0');
  if (digits.size() != 2 * kSecretBytes ||
      OPENSSL_hexstr2buf_ex(reinterpret_cast<unsigned char*>(secret.data()), secret.size(), nullptr,
                            digits.c_str(), '\0') != 1) {
    ERR_clear_error();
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

absl::StatusOr<Authority> AuthorityOfToken(const std::string& token_file, ValidTime valid) {
  const absl::StatusOr<std::string> secret = ReadSecret(token_file);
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

absl::StatusOr<TlsMaterial> CertificateOfToken(const std::string& token_file, Role role,
                                               const std::string& name) {
  const absl::StatusOr<Authority> authority = AuthorityOfToken(token_file, kAnyDate);
  if (!authority.ok()) return authority.status();
  const Identity identity{role, name, kDomainDefault};
  const absl::StatusOr<KeyPair> pair = authority->Sign(identity, kAnyDate);
  if (!pair.ok()) return pair.status();
  return TlsMaterial{pair->certificate, pair->private_key, authority->pair().certificate,
                     identity,          kAnyDate.from,     kAnyDate.until};
}

}  // namespace weightmesh
