// Follows the files of the own certificate.
#include "daemon/control/tls/own_certificate.h"

#include <sys/stat.h>

#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/control/tls/token.h"

namespace weightmesh {
namespace {

// Whoever copies the files one after the other needs some seconds.
constexpr absl::Duration kPatience = absl::Seconds(10);

}  // namespace

absl::StatusOr<std::shared_ptr<OwnCertificate>> OwnCertificate::Open(TlsFiles files) {
  absl::StatusOr<TlsMaterial> first = ReadTlsFiles(files, absl::Now());
  if (!first.ok()) return first.status();
  return std::make_shared<OwnCertificate>(std::move(files), *std::move(first));
}

absl::StatusOr<std::shared_ptr<OwnCertificate>> OwnCertificate::OfToken(
    const std::string& token_file, const std::string& name) {
  const Read read = [=](absl::Time) { return CertificateOfToken(token_file, Role::kPeer, name); };
  Stamps stamps = StampsOf({token_file});
  absl::StatusOr<TlsMaterial> first = read(absl::Now());
  if (!first.ok()) return first.status();
  std::shared_ptr<OwnCertificate> own(new OwnCertificate({token_file}, read, *std::move(first)));
  own->used_ = std::move(stamps);  // each read makes another key, which would look like a change
  return own;
}

OwnCertificate::OwnCertificate(TlsFiles files, TlsMaterial first)
    : OwnCertificate(
          {files.certificate, files.private_key, files.authority},
          [files](absl::Time now) { return ReadTlsFiles(files, now); }, std::move(first)) {}

OwnCertificate::OwnCertificate(std::vector<std::string> paths, Read read, TlsMaterial first)
    : paths_(std::move(paths)),
      read_(std::move(read)),
      material_(std::make_shared<const TlsMaterial>(std::move(first))) {}

std::shared_ptr<const TlsMaterial> OwnCertificate::Get() const {
  MutexLock lock(&mutex_);
  return material_;
}

void OwnCertificate::Refresh(absl::Time now, const Report& report) {
  const Stamps stamps = StampsOf(paths_);
  const bool at_rest = std::exchange(seen_, stamps) == stamps;
  if (at_rest && stamps != used_) TakeOver(stamps, now, report);
  WarnBeforeEnd(now, report);
}

OwnCertificate::Stamps OwnCertificate::StampsOf(const std::vector<std::string>& paths) {
  Stamps stamps;
  for (const std::string& path : paths) {
    struct stat file {};
    stat(path.c_str(), &file);  // a missing file has zeros
    stamps.push_back({file.st_dev, file.st_ino, file.st_size,
                      absl::ToUnixNanos(absl::TimeFromTimespec(file.st_ctim))});
  }
  return stamps;
}

void OwnCertificate::TakeOver(const Stamps& stamps, absl::Time now, const Report& report) {
  absl::StatusOr<TlsMaterial> read = read_(now);
  if (StampsOf(paths_) != stamps) return;  // changed meanwhile
  const std::shared_ptr<const TlsMaterial> old = Get();
  if (!read.ok()) {
    if (!wrong_since_.has_value()) wrong_since_ = now;
    if (now - *wrong_since_ < kPatience || reported_ == stamps) return;
    reported_ = stamps;
    return report(true, absl::StrCat("the new TLS files are not used: ", read.status().message(),
                                     ". The former certificate stays in use; it is valid until ",
                                     FormatDate(old->valid_until)));
  }
  used_ = stamps;
  wrong_since_.reset();
  const bool is_same = read->certificate == old->certificate &&
                       read->private_key == old->private_key && read->authority == old->authority;
  if (is_same) return;
  end_is_reported_ = false;
  report(false, absl::StrCat("new TLS files: ", Describe(read->identity), ", valid until ",
                             FormatDate(read->valid_until)));
  MutexLock lock(&mutex_);
  material_ = std::make_shared<const TlsMaterial>(*std::move(read));
}

void OwnCertificate::WarnBeforeEnd(absl::Time now, const Report& report) {
  const std::shared_ptr<const TlsMaterial> material = Get();
  if (end_is_reported_ || !EndsSoon(*material, now)) return;
  end_is_reported_ = true;
  report(true, absl::StrCat("the certificate ", paths_.front(),
                            now < material->valid_until ? " expires on " : " has expired on ",
                            FormatDate(material->valid_until),
                            "; put a new one in its place, and the daemon takes it over without a "
                            "restart"));
}

}  // namespace weightmesh
