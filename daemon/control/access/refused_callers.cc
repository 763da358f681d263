// The one watch of the process.
#include "daemon/control/access/refused_callers.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <atomic>
#include <map>
#include <utility>

#include "absl/base/thread_annotations.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/string_view.h"
#include "absl/time/clock.h"
#include "absl/time/time.h"
#include "daemon/control/base/address.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kReportedAgain = absl::Minutes(10);
constexpr size_t kCausesMax = 256;  // remembered; further ones get one report for all
constexpr unsigned char kTlsHandshake = 22;

class RefusedCallers {
 public:
  void Watch(uint16_t port, bool speaks_tls, std::function<void(std::string)> report) {
    MutexLock lock(&mutex_);
    report_ = std::move(report);
    speaks_tls_ = speaks_tls;
    port_ = report_ == nullptr ? 0 : port;
  }

  uint16_t port() const { return port_; }
  bool speaks_tls() const { return speaks_tls_; }

  // `cause` is the same for all refusals that need only one report.
  void Report(const std::string& cause, std::string text) {
    MutexLock lock(&mutex_);
    const absl::Time now = absl::Now();
    if (report_ == nullptr) return;
    std::erase_if(reported_,
                  [&](const auto& entry) { return now - entry.second >= kReportedAgain; });
    if (reported_.size() > kCausesMax || !reported_.try_emplace(cause, now).second) return;
    if (reported_.size() > kCausesMax) {
      text =
          "callers were refused for more than 256 reasons; the others are not reported for 10 "
          "minutes";
    }
    report_(std::move(text));
  }

 private:
  std::atomic<uint16_t> port_{0};  // 0: nobody watches
  std::atomic<bool> speaks_tls_{false};
  Mutex mutex_;
  std::function<void(std::string)> report_ ABSL_GUARDED_BY(mutex_);
  std::map<std::string, absl::Time> reported_ ABSL_GUARDED_BY(mutex_);
};

// Never destroyed, because gRPC's threads may still accept when the process ends.
RefusedCallers& TheWatch() {
  static RefusedCallers& watch = *new RefusedCallers;
  return watch;
}

}  // namespace

void WatchRefusedCallers(uint16_t port, bool speaks_tls, std::function<void(std::string)> report) {
  TheWatch().Watch(port, speaks_tls, std::move(report));
}

void IgnoreRefusedCallers() { TheWatch().Watch(0, false, nullptr); }

void NoteAccepted(int listening, int connection) {
  RefusedCallers& watch = TheWatch();
  if (watch.port() == 0 || OwnEndOf(connection).port != watch.port()) return;
  // From now on the kernel holds a connection back until its first byte is there.
  const int seconds = 1;
  setsockopt(listening, IPPROTO_TCP, TCP_DEFER_ACCEPT, &seconds, sizeof seconds);
  unsigned char first = 0;
  if (recv(connection, &first, 1, MSG_PEEK | MSG_DONTWAIT) != 1) return;
  const bool caller_speaks_tls = first == kTlsHandshake;
  if (caller_speaks_tls == watch.speaks_tls()) return;
  const std::string host = OtherEndOf(connection).host;
  watch.Report(host, absl::StrCat("a caller at ", host, " speaks ",
                                  caller_speaks_tls ? "TLS, and this daemon plaintext"
                                                    : "plaintext, and this daemon TLS",
                                  "; all daemons of a mesh, and weightmeshctl, need certificates "
                                  "(--tls), or none"));
}

void NoteRefusedCertificate(X509_STORE_CTX* check) {
  TheWatch().Report(
      absl::StrCat(NameOf(*X509_STORE_CTX_get0_cert(check)), " ", X509_STORE_CTX_get_error(check)),
      absl::StrCat("a caller was refused: ", ExplainRefusal(check, absl::Now())));
}

}  // namespace weightmesh
