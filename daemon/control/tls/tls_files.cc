// Reads and checks the files with certificates and the private key.
#include "daemon/control/tls/tls_files.h"

#include <fcntl.h>
#include <openssl/crypto.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/tls/certificate.h"

namespace weightmesh {
namespace {

constexpr size_t kPemBytesMax = size_t{1} << 20;

// By default OpenSSL frees its state at exit. Nobody can join gRPC's threads, and one that ends
// during that cleanup can crash the process. Only OpenSSL's first call can turn the cleanup off,
// so this runs before main. It stands here because every program with TLS links this file.
[[gnu::constructor]] void KeepOpenSslAtExit() {
  OPENSSL_init_crypto(OPENSSL_INIT_NO_ATEXIT, nullptr);
}

absl::Status AboutFile(absl::string_view what, const std::string& path, absl::string_view why) {
  return absl::InvalidArgumentError(absl::StrCat(what, " ", path, ": ", why));
}

absl::StatusOr<std::string> ReadPem(absl::string_view what, const std::string& path) {
  const int file = open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK);
  std::string text(kPemBytesMax + 1, '\0');
  size_t size = 0;
  ssize_t got = file < 0 ? -1 : 1;
  while (got > 0 && size < text.size()) {
    got = read(file, text.data() + size, text.size() - size);
    if (got > 0) size += static_cast<size_t>(got);
  }
  const int error = errno;
  if (file >= 0) close(file);
  if (got < 0) {
    std::string why = absl::StrCat("it cannot be read: ", std::strerror(error));
    if (error == EACCES) {
      absl::StrAppend(&why, "; let user ", geteuid(), " read it, for example with chown");
    } else if (error == ENOENT) {
      absl::StrAppend(&why, "; `weightmeshctl certificates new` makes such files");
    }
    return AboutFile(what, path, why);
  }
  if (size > kPemBytesMax) return AboutFile(what, path, "it is larger than 1 MiB");
  text.resize(size);
  return text;
}

absl::StatusOr<CertificateList> ReadCertificates(absl::string_view what, const std::string& path) {
  const absl::StatusOr<std::string> text = ReadPem(what, path);
  if (!text.ok()) return text.status();
  absl::StatusOr<CertificateList> certificates = ParseCertificates(*text);
  if (!certificates.ok()) return AboutFile(what, path, certificates.status().message());
  return certificates;
}

// OpenSSL would ask for the password of an encrypted key on the terminal.
int RefusePassword(char*, int, int, void* is_encrypted) {
  *static_cast<bool*>(is_encrypted) = true;
  return -1;
}

absl::StatusOr<OpensslPtr<EVP_PKEY>> ReadPrivateKey(absl::string_view what,
                                                    const std::string& path) {
  const absl::StatusOr<std::string> text = ReadPem(what, path);
  if (!text.ok()) return text.status();
  const OpensslPtr<BIO> reader(BIO_new_mem_buf(text->data(), static_cast<int>(text->size())));
  bool is_encrypted = false;
  OpensslPtr<EVP_PKEY> key(
      PEM_read_bio_PrivateKey(reader.get(), nullptr, RefusePassword, &is_encrypted));
  ERR_clear_error();
  if (key != nullptr) return key;
  return AboutFile(what, path,
                   is_encrypted ? "the key is encrypted; `openssl pkey -in FILE -out NEW_FILE` "
                                  "writes it without a password"
                                : "it holds no whole private key in PEM format");
}

absl::Time FirstExpiry(const CertificateList& certificates) {
  absl::Time first = absl::InfiniteFuture();
  for (const CertificatePtr& one : certificates) first = std::min(first, ValidUntil(*one));
  return first;
}

}  // namespace

TlsFiles TlsFilesIn(const std::string& folder) {
  return {folder + "/certificate.pem", folder + "/private_key.pem", folder + "/authority.pem"};
}

bool EndsSoon(const TlsMaterial& material, absl::Time now) {
  return now >= material.valid_until - (material.valid_until - material.valid_from) / 10;
}

absl::StatusOr<TlsMaterial> ReadTlsFiles(const TlsFiles& files, absl::Time now) {
  constexpr absl::string_view kCertificate = "the certificate file";
  constexpr absl::string_view kPrivateKey = "the private key";
  const auto chain = ReadCertificates(kCertificate, files.certificate);
  if (!chain.ok()) return chain.status();
  const auto key = ReadPrivateKey(kPrivateKey, files.private_key);
  if (!key.ok()) return key.status();
  const auto authorities = ReadCertificates("the authority file", files.authority);
  if (!authorities.ok()) return authorities.status();

  const X509& own = *chain->front();
  const bool fits = X509_check_private_key(&own, key->get()) == 1;
  ERR_clear_error();
  if (!fits) {
    return AboutFile(kPrivateKey, files.private_key,
                     absl::StrCat("it does not fit the certificate ", files.certificate,
                                  "; copy both files of one pair"));
  }
  const absl::StatusOr<Identity> identity = IdentityOf(own);
  if (!identity.ok())
    return AboutFile(kCertificate, files.certificate, identity.status().message());
  // A daemon also accepts connections.
  for (const Use use : {Use::kOpenConnections, Use::kAcceptConnections}) {
    if (use == Use::kAcceptConnections && identity->role != Role::kPeer) continue;
    const absl::Status good = CheckChain(*chain, *authorities, use, now);
    if (!good.ok()) return AboutFile(kCertificate, files.certificate, good.message());
  }
  // Written anew, because gRPC understands fewer forms than OpenSSL.
  return TlsMaterial{ToPem(*chain), ToPem(**key),   ToPem(*authorities),
                     *identity,     ValidFrom(own), FirstExpiry(*chain)};
}

}  // namespace weightmesh
