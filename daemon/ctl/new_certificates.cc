// Writes certificates and keys, so that a reader finds either the old or the new content of a file.
#include "daemon/ctl/new_certificates.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <system_error>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/tls/new_certificates.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/control/tls/token.h"

namespace weightmesh::ctl {
namespace {

constexpr absl::Duration kDay = absl::Hours(24);
constexpr absl::Duration kAuthorityLife = absl::Hours(24 * 3650);
// Certificates are valid at once on machines whose clock is late.
constexpr absl::Duration kClocksDiffer = kDay;
constexpr mode_t kPrivate = 0600;
constexpr mode_t kPublic = 0644;

absl::Status FileError(const std::string& path, int error) {
  return absl::ErrnoToStatus(error, absl::StrCat("cannot write ", path));
}

// Writes a new file beside `path`, and gives it that name. With `replaces` false it is an error if
// there is a file of that name.
absl::Status WriteFile(const std::string& path, const std::string& text, mode_t mode,
                       bool replaces) {
  const std::string draft = path + ".new";
  unlink(draft.c_str());
  const int file = open(draft.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, mode);
  if (file < 0) return FileError(path, errno);
  const bool written = fchmod(file, mode) == 0 &&
                       write(file, text.data(), text.size()) == static_cast<ssize_t>(text.size()) &&
                       fsync(file) == 0;
  const int write_error = errno;
  close(file);
  const bool named = written && (replaces ? rename(draft.c_str(), path.c_str()) == 0
                                          : link(draft.c_str(), path.c_str()) == 0);
  const int error = written ? errno : write_error;
  unlink(draft.c_str());
  return named ? absl::OkStatus() : FileError(path, error);
}

absl::Status MakeFolder(const std::string& path) {
  std::error_code error;
  std::filesystem::create_directories(path, error);
  if (error) return FileError(path, error.value());
  return absl::OkStatus();
}

std::string ReadWhole(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  return {std::istreambuf_iterator<char>(file), {}};
}

// The authority in `folder`, or a new one if there is none.
absl::StatusOr<Authority> LoadOrMakeAuthority(const std::string& folder, absl::Time now,
                                              std::string* report) {
  const TlsFiles files = TlsFilesIn(folder);
  const bool has_certificate = std::filesystem::exists(files.certificate);
  const bool has_key = std::filesystem::exists(files.private_key);
  if (has_certificate || has_key) {
    absl::StatusOr<Authority> loaded =
        Authority::Load({ReadWhole(files.certificate), ReadWhole(files.private_key)});
    if (loaded.ok() && now < loaded->valid_until()) return loaded;
    return absl::FailedPreconditionError(absl::StrCat(
        "the authority in ", folder,
        " cannot sign: ", loaded.ok() ? "it has expired" : loaded.status().message(),
        "; bring back its certificate.pem and private_key.pem, or choose another folder"));
  }
  absl::StatusOr<Authority> made = Authority::Make({now - kClocksDiffer, now + kAuthorityLife});
  if (!made.ok()) return made;
  absl::Status done = MakeFolder(folder);
  if (done.ok()) done = WriteFile(files.private_key, made->pair().private_key, kPrivate, false);
  if (done.ok()) done = WriteFile(files.certificate, made->pair().certificate, kPublic, false);
  if (!done.ok()) return done;
  absl::StrAppend(report, folder, ": a new authority; keep its private key off the nodes\n");
  return made;
}

absl::Status MakeOne(const Authority& authority, const Identity& identity, const std::string& root,
                     ValidTime valid, std::string* report) {
  const std::string folder = absl::StrCat(root, "/", RoleWord(identity.role), "/", identity.name);
  const TlsFiles files = TlsFilesIn(folder);
  const bool is_renewed = std::filesystem::exists(files.certificate);
  const absl::StatusOr<KeyPair> pair = authority.Sign(identity, valid);
  if (!pair.ok()) return pair.status();
  absl::Status done = MakeFolder(folder);
  if (done.ok()) done = WriteFile(files.private_key, pair->private_key, kPrivate, true);
  if (done.ok()) done = WriteFile(files.certificate, pair->certificate, kPublic, true);
  if (done.ok()) {
    done = WriteFile(files.authority, authority.pair().certificate, kPublic, true);
  }
  if (!done.ok()) return done;
  absl::StrAppend(report, folder, ": ", SpiffeId(identity), is_renewed ? ", renewed" : "", "\n");
  return absl::OkStatus();
}

}  // namespace

absl::StatusOr<std::string> MakeCertificates(const NewCertificates& wanted, absl::Time now) {
  std::vector<Identity> identities;
  const auto add = [&](Role role, const std::vector<std::string>& names) {
    for (const std::string& name : names) identities.push_back({role, name, wanted.domain});
  };
  add(Role::kPeer, wanted.peers);
  add(Role::kOperator, wanted.operators);
  add(Role::kViewer, wanted.viewers);
  if (identities.empty()) {
    return absl::InvalidArgumentError(
        "nobody to make a certificate for; name a daemon with --peer, and yourself with "
        "--operator");
  }
  for (const Identity& identity : identities) {
    const absl::StatusOr<Identity> valid = ParseSpiffeId(SpiffeId(identity));
    if (!valid.ok()) return valid.status();
    if (*valid != identity) return absl::InvalidArgumentError("--domain must not hold a \"/\"");
  }
  if (wanted.any_date && wanted.secret_file.empty()) {
    return absl::InvalidArgumentError("--any-date needs --secret-file; otherwise give --days");
  }
  const auto valid_for = [&](absl::Duration life) {
    return wanted.any_date ? kAnyDate : ValidTime{now - kClocksDiffer, now + life};
  };
  std::string report;
  const absl::StatusOr<Authority> authority =
      wanted.secret_file.empty() ? LoadOrMakeAuthority(wanted.folder + "/authority", now, &report)
                                 : AuthorityOfToken(wanted.secret_file, valid_for(kAuthorityLife));
  if (!authority.ok()) return authority.status();
  for (const Identity& identity : identities) {
    const absl::Status made =
        MakeOne(*authority, identity, wanted.folder, valid_for(wanted.days * kDay), &report);
    if (!made.ok()) return made;
  }
  return report;
}

}  // namespace weightmesh::ctl
