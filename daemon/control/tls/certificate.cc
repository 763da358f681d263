// Certificates by OpenSSL.
#include "daemon/control/tls/certificate.h"

#include <openssl/err.h>
#include <openssl/pem.h>

#include <ctime>
#include <utility>

#include "absl/container/flat_hash_map.h"
#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {
namespace {

constexpr size_t kSubjectBytesMax = 256;
// Debian's OpenSSL demands the same in a handshake: no keys and digests that are easy to break.
constexpr int kSecurityLevel = 2;

OpensslPtr<BIO> Reader(absl::string_view text) {
  return OpensslPtr<BIO>(BIO_new_mem_buf(text.data(), static_cast<int>(text.size())));
}

std::string Written(BIO* writer) {
  char* text = nullptr;
  const long size = BIO_get_mem_data(writer, &text);
  return std::string(text, static_cast<size_t>(size));
}

absl::Time ToTime(const ASN1_TIME* time) {
  std::tm fields{};
  if (ASN1_TIME_to_tm(time, &fields) != 1) return absl::InfinitePast();
  return absl::FromTM(fields, absl::UTCTimeZone());
}

std::string ToText(const ASN1_STRING* text) {
  return std::string(reinterpret_cast<const char*>(ASN1_STRING_get0_data(text)),
                     static_cast<size_t>(ASN1_STRING_length(text)));
}

std::vector<std::string> SpiffeIdsOf(const X509& certificate) {
  const OpensslPtr<GENERAL_NAMES> names(static_cast<GENERAL_NAMES*>(
      X509_get_ext_d2i(&certificate, NID_subject_alt_name, nullptr, nullptr)));
  std::vector<std::string> ids;
  for (int k = 0; names != nullptr && k < sk_GENERAL_NAME_num(names.get()); ++k) {
    const GENERAL_NAME* const name = sk_GENERAL_NAME_value(names.get(), k);
    if (name->type != GEN_URI) continue;
    std::string uri = ToText(name->d.uniformResourceIdentifier);
    if (absl::StartsWithIgnoreCase(uri, "spiffe:")) ids.push_back(std::move(uri));
  }
  return ids;
}

std::string CommonNameOf(const X509& certificate) {
  const X509_NAME* const subject = X509_get_subject_name(&certificate);
  const int index = X509_NAME_get_index_by_NID(subject, NID_commonName, -1);
  if (index < 0) return "";
  return ToText(X509_NAME_ENTRY_get_data(X509_NAME_get_entry(subject, index)));
}

std::string IssuerOf(const X509& certificate) {
  char text[kSubjectBytesMax];
  X509_NAME_oneline(X509_get_issuer_name(&certificate), text, sizeof text);
  return CleanText(text, sizeof text);
}

absl::StatusOr<CertificateList> ParseAnew(absl::string_view pem) {
  const OpensslPtr<BIO> reader = Reader(pem);
  CertificateList certificates;
  ERR_clear_error();
  while (X509* const read = PEM_read_bio_X509(reader.get(), nullptr, nullptr, nullptr)) {
    certificates.emplace_back(read);
  }
  const unsigned long error = ERR_peek_last_error();
  ERR_clear_error();
  const bool at_end =
      ERR_GET_LIB(error) == ERR_LIB_PEM && ERR_GET_REASON(error) == PEM_R_NO_START_LINE;
  if (!at_end) {
    return absl::InvalidArgumentError(
        absl::StrCat("certificate ", certificates.size() + 1, " in it is damaged or incomplete"));
  }
  if (certificates.empty()) {
    return absl::InvalidArgumentError(
        "it holds no certificate in PEM format (-----BEGIN CERTIFICATE-----)");
  }
  return certificates;
}

CertificateList Share(const CertificateList& certificates) {
  CertificateList shared;
  for (const CertificatePtr& one : certificates) {
    X509_up_ref(one.get());
    shared.emplace_back(one.get());
  }
  return shared;
}

// OpenSSL 3.0 needs longer to parse a certificate than to verify it, and each of a peer's
// connections shows the same one.
class ParsedCertificates {
 public:
  absl::StatusOr<CertificateList> Get(absl::string_view pem) {
    if (pem.size() > kPemBytesMax) return ParseAnew(pem);
    const MutexLock lock(&mutex_);
    if (const auto found = known_.find(pem); found != known_.end()) return Share(found->second);
    if (known_.size() >= kKnownMax) known_.clear();
    absl::StatusOr<CertificateList> parsed = ParseAnew(pem);
    if (parsed.ok()) known_.emplace(pem, Share(*parsed));
    return parsed;
  }

 private:
  static constexpr size_t kKnownMax = 256;
  static constexpr size_t kPemBytesMax = 8 << 10;

  Mutex mutex_;
  absl::flat_hash_map<std::string, CertificateList> known_ ABSL_GUARDED_BY(mutex_);
};

}  // namespace

absl::StatusOr<CertificateList> ParseCertificates(absl::string_view pem) {
  static auto* const parsed = new ParsedCertificates;
  return parsed->Get(pem);
}

std::string ToPem(const CertificateList& certificates) {
  const OpensslPtr<BIO> writer(BIO_new(BIO_s_mem()));
  for (const CertificatePtr& one : certificates) PEM_write_bio_X509(writer.get(), one.get());
  return Written(writer.get());
}

std::string ToPem(EVP_PKEY& private_key) {
  const OpensslPtr<BIO> writer(BIO_new(BIO_s_mem()));
  PEM_write_bio_PrivateKey(writer.get(), &private_key, nullptr, nullptr, 0, nullptr, nullptr);
  return Written(writer.get());
}

absl::Time ValidFrom(const X509& certificate) { return ToTime(X509_get0_notBefore(&certificate)); }
absl::Time ValidUntil(const X509& certificate) { return ToTime(X509_get0_notAfter(&certificate)); }

std::string FormatDate(absl::Time time) {
  return absl::FormatTime("%Y-%m-%d %H:%M UTC", time, absl::UTCTimeZone());
}

absl::StatusOr<Identity> IdentityOf(const X509& certificate) {
  const std::vector<std::string> ids = SpiffeIdsOf(certificate);
  if (ids.size() > 1) {
    return absl::InvalidArgumentError(
        absl::StrCat("the certificate has ", ids.size(), " SPIFFE ids; it must have one"));
  }
  return ids.empty() ? ParseCommonName(CommonNameOf(certificate)) : ParseSpiffeId(ids[0]);
}

std::string NameOf(const X509& certificate) {
  const absl::StatusOr<Identity> identity = IdentityOf(certificate);
  if (identity.ok()) return Describe(*identity);
  char text[kSubjectBytesMax];
  X509_NAME_oneline(X509_get_subject_name(&certificate), text, sizeof text);
  return CleanText(text, sizeof text);
}

std::string ExplainRefusal(X509_STORE_CTX* check, absl::Time now) {
  const int error = X509_STORE_CTX_get_error(check);
  const bool is_about_time =
      error == X509_V_ERR_CERT_HAS_EXPIRED || error == X509_V_ERR_CERT_NOT_YET_VALID;
  // The certificate with the fault. If no authority is found, that is the last one of the chain;
  // the first one says more.
  const X509* certificate = X509_STORE_CTX_get0_cert(check);
  const X509* const faulty = X509_STORE_CTX_get_current_cert(check);
  if (is_about_time && faulty != nullptr) certificate = faulty;
  const std::string name = absl::StrCat("the certificate of ", NameOf(*certificate));
  switch (error) {
    case X509_V_ERR_CERT_HAS_EXPIRED:
      return absl::StrCat(name, " expired on ", FormatDate(ValidUntil(*certificate)),
                          "; make a new one, or set this machine's clock, which says ",
                          FormatDate(now));
    case X509_V_ERR_CERT_NOT_YET_VALID:
      return absl::StrCat(name, " is valid only from ", FormatDate(ValidFrom(*certificate)),
                          ", and this machine's clock says ", FormatDate(now),
                          "; set the clock that is wrong");
    case X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT:
    case X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY:
    case X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE:
    case X509_V_ERR_CERT_SIGNATURE_FAILURE:
    case X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT:
    case X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN:
      return absl::StrCat(
          name, " was signed by ", IssuerOf(*certificate),
          ", which is not in this side's authority file; both sides need the same authority, and "
          "intermediate certificates belong into the certificate file, after the certificate");
    case X509_V_ERR_INVALID_PURPOSE:
      return absl::StrCat(name,
                          " may not be used for this: a peer's certificate must allow serverAuth "
                          "and clientAuth, any other one clientAuth");
    default:
      return absl::StrCat(name, " is refused: ", X509_verify_cert_error_string(error));
  }
}

absl::Status CheckChain(const CertificateList& chain, const CertificateList& authorities, Use use,
                        absl::Time now) {
  const OpensslPtr<X509_STORE> store(X509_STORE_new());
  for (const CertificatePtr& one : authorities) X509_STORE_add_cert(store.get(), one.get());
  const OpensslPtr<STACK_OF(X509)> others(sk_X509_new_null());
  for (size_t k = 1; k < chain.size(); ++k) sk_X509_push(others.get(), chain[k].get());
  const OpensslPtr<X509_STORE_CTX> check(X509_STORE_CTX_new());
  if (X509_STORE_CTX_init(check.get(), store.get(), chain[0].get(), others.get()) != 1) {
    return absl::InternalError("OpenSSL cannot check certificates: not enough memory");
  }
  X509_STORE_CTX_set_purpose(check.get(), use == Use::kAcceptConnections ? X509_PURPOSE_SSL_SERVER
                                                                         : X509_PURPOSE_SSL_CLIENT);
  X509_VERIFY_PARAM* const parameters = X509_STORE_CTX_get0_param(check.get());
  X509_VERIFY_PARAM_set_time(parameters, absl::ToTimeT(now));
  X509_VERIFY_PARAM_set_auth_level(parameters, kSecurityLevel);
  const bool good = X509_verify_cert(check.get()) == 1;
  ERR_clear_error();
  if (good) return absl::OkStatus();
  return absl::UnauthenticatedError(ExplainRefusal(check.get(), now));
}

}  // namespace weightmesh
