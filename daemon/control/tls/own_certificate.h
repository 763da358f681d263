// OwnCertificate: the certificate, key and authorities of this process, read again when the files
// change. Any thread.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "absl/base/thread_annotations.h"
#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {

class OwnCertificate {
 public:
  // Takes a message for the log.
  using Report = std::function<void(bool is_warning, const std::string& text)>;

  // Errors as for ReadTlsFiles.
  static absl::StatusOr<std::shared_ptr<OwnCertificate>> Open(TlsFiles files);
  // The certificate of the peer `name`, derived from a token. Errors as for CertificateOfToken.
  static absl::StatusOr<std::shared_ptr<OwnCertificate>> OfToken(const std::string& token_file,
                                                                 const std::string& name);
  // `first` is used until the files change.
  OwnCertificate(TlsFiles files, TlsMaterial first);
  OwnCertificate(const OwnCertificate&) = delete;
  OwnCertificate& operator=(const OwnCertificate&) = delete;

  // Never null. Another pointer means other certificates.
  std::shared_ptr<const TlsMaterial> Get() const;

  // Looks whether the files have changed; call it about once a second or more often, on one thread.
  // Takes over new files when they have not changed between two calls, and only if ReadTlsFiles
  // accepts them together: while somebody still copies them, the old ones stay in use. Reports new
  // certificates, files that stay wrong for 10 s, and an end of validity that comes near.
  void Refresh(absl::Time now, const Report& report);

 private:
  // Changes whenever one of the files does.
  struct Stamp {
    uint64_t device = 0;
    uint64_t inode = 0;
    int64_t size = 0;
    int64_t changed_ns = 0;
    friend bool operator==(const Stamp&, const Stamp&) = default;
  };
  using Stamps = std::vector<Stamp>;

  using Read = std::function<absl::StatusOr<TlsMaterial>(absl::Time now)>;

  OwnCertificate(std::vector<std::string> paths, Read read, TlsMaterial first);
  static Stamps StampsOf(const std::vector<std::string>& paths);
  void TakeOver(const Stamps& stamps, absl::Time now, const Report& report);
  void WarnBeforeEnd(absl::Time now, const Report& report);

  const std::vector<std::string> paths_;  // the certificate or the token comes first
  const Read read_;
  mutable Mutex mutex_;
  std::shared_ptr<const TlsMaterial> material_ ABSL_GUARDED_BY(mutex_);

  // Used by Refresh only.
  Stamps used_;  // of the files in use; empty if they are unknown
  Stamps seen_;  // of the last call
  std::optional<absl::Time> wrong_since_;
  Stamps reported_;  // of wrong files that were reported
  bool end_is_reported_ = false;
};

}  // namespace weightmesh
