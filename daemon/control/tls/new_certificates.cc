// Makes keys and certificates by OpenSSL.
#include "daemon/control/tls/new_certificates.h"

#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/pem.h>

#include <algorithm>
#include <cstring>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/string_view.h"
#include "daemon/control/tls/certificate.h"

namespace weightmesh {
namespace {

constexpr int kSerialBits = 127;            // random; a 128th bit would make it negative
constexpr size_t kCommonNameBytesMax = 64;  // of X.509

struct Extension {
  int kind;  // NID_…
  std::string value;
};

absl::Status OpensslFailed(absl::string_view what) {
  char reason[256];
  ERR_error_string_n(ERR_get_error(), reason, sizeof reason);
  ERR_clear_error();
  return absl::InternalError(absl::StrCat("OpenSSL cannot ", what, ": ", reason));
}

OpensslPtr<EVP_PKEY> KeyFromPem(const std::string& pem) {
  const OpensslPtr<BIO> reader(BIO_new_mem_buf(pem.data(), static_cast<int>(pem.size())));
  char no_password[] = "";
  return OpensslPtr<EVP_PKEY>(PEM_read_bio_PrivateKey(reader.get(), nullptr, nullptr, no_password));
}

// A certificate for `key`, without extensions and signature.
CertificatePtr Draft(EVP_PKEY* key, const std::string& common_name, ValidTime valid) {
  CertificatePtr draft(X509_new());
  X509_set_version(draft.get(), X509_VERSION_3);
  const OpensslPtr<BIGNUM> serial(BN_new());
  BN_rand(serial.get(), kSerialBits, BN_RAND_TOP_ONE, BN_RAND_BOTTOM_ANY);
  BN_to_ASN1_INTEGER(serial.get(), X509_get_serialNumber(draft.get()));
  ASN1_TIME_set(X509_getm_notBefore(draft.get()), absl::ToTimeT(valid.from));
  ASN1_TIME_set(X509_getm_notAfter(draft.get()), absl::ToTimeT(valid.until));
  X509_NAME_add_entry_by_txt(X509_get_subject_name(draft.get()), "CN", MBSTRING_UTF8,
                             reinterpret_cast<const unsigned char*>(common_name.data()),
                             static_cast<int>(common_name.size()), -1, 0);
  X509_set_pubkey(draft.get(), key);
  return draft;
}

// Adds the extensions, and signs `draft` with the key of `issuer`.
absl::Status Finish(const std::vector<Extension>& extensions, X509* issuer, EVP_PKEY* issuer_key,
                    X509* draft) {
  X509_set_issuer_name(draft, X509_get_subject_name(issuer));
  X509V3_CTX context;
  X509V3_set_ctx(&context, issuer, draft, nullptr, nullptr, 0);
  X509V3_set_ctx_nodb(&context);
  for (const Extension& one : extensions) {
    const OpensslPtr<X509_EXTENSION> extension(
        X509V3_EXT_conf_nid(nullptr, &context, one.kind, one.value.c_str()));
    if (extension == nullptr || X509_add_ext(draft, extension.get(), -1) != 1) {
      return OpensslFailed(absl::StrCat("write \"", one.value, "\" into a certificate"));
    }
  }
  // Ed25519 has a digest of its own.
  const EVP_MD* const digest = EVP_PKEY_is_a(issuer_key, "ED25519") == 1 ? nullptr : EVP_sha256();
  if (X509_sign(draft, issuer_key, digest) == 0) return OpensslFailed("sign a certificate");
  return absl::OkStatus();
}

KeyPair ToPair(CertificatePtr certificate, EVP_PKEY* key) {
  CertificateList list;
  list.push_back(std::move(certificate));
  return {ToPem(list), ToPem(*key)};
}

}  // namespace

absl::StatusOr<Authority> Authority::Make(ValidTime valid) {
  const OpensslPtr<EVP_PKEY> key(EVP_EC_gen("P-256"));
  if (key == nullptr) return OpensslFailed("make a key");
  CertificatePtr draft =
      Draft(key.get(),
            absl::StrCat("weightmesh authority ",
                         absl::FormatTime("%Y-%m-%d %H:%M:%S", valid.from, absl::UTCTimeZone())),
            valid);
  const absl::Status done = Finish({{NID_subject_key_identifier, "hash"},
                                    {NID_basic_constraints, "critical,CA:TRUE,pathlen:0"},
                                    {NID_key_usage, "critical,keyCertSign,cRLSign"}},
                                   draft.get(), key.get(), draft.get());
  if (!done.ok()) return done;
  return Authority(ToPair(std::move(draft), key.get()), valid.until);
}

absl::StatusOr<Authority> Authority::Load(KeyPair pair) {
  const absl::StatusOr<CertificateList> certificate = ParseCertificates(pair.certificate);
  if (!certificate.ok()) return certificate.status();
  const OpensslPtr<EVP_PKEY> key = KeyFromPem(pair.private_key);
  const bool fits =
      key != nullptr && X509_check_private_key(certificate->front().get(), key.get()) == 1;
  ERR_clear_error();
  if (!fits) return absl::InvalidArgumentError("the authority's key does not fit its certificate");
  return Authority(std::move(pair), ValidUntil(*certificate->front()));
}

absl::StatusOr<KeyPair> Authority::Sign(const Identity& identity, ValidTime valid) const {
  const absl::StatusOr<CertificateList> issuer = ParseCertificates(pair_.certificate);
  if (!issuer.ok()) return issuer.status();
  const OpensslPtr<EVP_PKEY> issuer_key = KeyFromPem(pair_.private_key);
  const OpensslPtr<EVP_PKEY> key(EVP_EC_gen("P-256"));
  if (key == nullptr) return OpensslFailed("make a key");
  valid.until = std::min(valid.until, valid_until_);
  CertificatePtr draft = Draft(key.get(), identity.name.substr(0, kCommonNameBytesMax), valid);
  const bool is_peer = identity.role == Role::kPeer;
  std::string names = absl::StrCat("URI:", SpiffeId(identity));
  if (is_peer) absl::StrAppend(&names, ",DNS:", kDaemonDnsName);
  const absl::Status done =
      Finish({{NID_subject_key_identifier, "hash"},
              {NID_authority_key_identifier, "keyid:always"},
              {NID_basic_constraints, "critical,CA:FALSE"},
              {NID_key_usage, "critical,digitalSignature"},
              {NID_ext_key_usage, is_peer ? "serverAuth,clientAuth" : "clientAuth"},
              {NID_subject_alt_name, names}},
             issuer->front().get(), issuer_key.get(), draft.get());
  if (!done.ok()) return done;
  return ToPair(std::move(draft), key.get());
}

}  // namespace weightmesh
