// The thread that reads certificates and tries handshakes.
#include "daemon/runtime/tls_watch.h"

#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <thread>
#include <utility>

#include "absl/base/thread_annotations.h"
#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/base/address.h"
#include "daemon/control/tls/handshake.h"
#include "daemon/core/base/mutex.h"
#include "daemon/runtime/reach/lost_packets.h"

namespace weightmesh {
namespace {

constexpr std::chrono::milliseconds kRefreshInterval(500);
constexpr absl::Duration kStepTimeout = absl::Seconds(1);
constexpr absl::Duration kExaminedAgain = absl::Seconds(30);
// A new daemon at a closed port learns from the handshake that another mesh still calls there.
constexpr absl::Duration kClosedExaminedAgain = absl::Seconds(2);
// Beyond this number, those are forgotten that could be examined again.
constexpr size_t kAddressesMax = 4096;

}  // namespace

// Shared with the thread, which may outlive the TlsWatch.
class TlsWatch::Worker {
 public:
  Worker(std::shared_ptr<OwnCertificate> certificate, Report report)
      : certificate_(std::move(certificate)), report_(std::move(report)) {}

  void Run() {
    std::string address;
    absl::Time next_refresh = absl::InfinitePast();
    while (AwaitWork(&address)) {
      if (certificate_ != nullptr && absl::Now() >= next_refresh) {
        next_refresh = absl::Now() + absl::FromChrono(kRefreshInterval);
        certificate_->Refresh(absl::Now(), [this](bool is_warning, const std::string& text) {
          ReportUnlessEnded(is_warning, text);
        });
      }
      if (!address.empty()) TryDaemon(address);
    }
  }

  void Examine(const std::string& address) {
    MutexLock lock(&mutex_);
    const absl::Time now = absl::Now();
    if (faults_.size() >= kAddressesMax) {
      std::erase_if(faults_, [now](const auto& entry) { return entry.second.next_try <= now; });
    }
    Fault& fault = faults_[address];
    if (now < fault.next_try) return;
    fault.next_try = absl::InfiniteFuture();  // until it was examined
    waiting_.push_back(address);
    wake_.notify_one();
  }

  void End() {
    MutexLock lock(&mutex_);
    ended_ = true;
    wake_.notify_one();
  }

 private:
  struct Fault {
    absl::Time next_try = absl::InfinitePast();
    std::string reported;
  };

  // Waits for an address or until the next refresh; then `address` is empty. Returns false if the
  // watch has ended.
  bool AwaitWork(std::string* address) {
    const auto until = std::chrono::steady_clock::now() + kRefreshInterval;
    MutexLock lock(&mutex_);
    std::unique_lock<std::mutex> held(mutex_.native(), std::adopt_lock);
    while (!ended_ && waiting_.empty() &&
           wake_.wait_until(held, until) != std::cv_status::timeout) {
    }
    held.release();
    address->clear();
    if (!waiting_.empty()) {
      *address = std::move(waiting_.front());
      waiting_.pop_front();
    }
    return !ended_;
  }

  void TryDaemon(const std::string& address) {
    const absl::StatusOr<HostPort> parsed = ParseHostPort(address);
    if (!parsed.ok()) return;
    const std::shared_ptr<const TlsMaterial> own =
        certificate_ == nullptr ? nullptr : certificate_->Get();
    HandshakeResult result = TryHandshake(*parsed, own.get(), kStepTimeout);
    if (result.fault == HandshakeFault::kNone && !result.is_closed &&
        !IsLoopbackHost(parsed->host)) {
      const std::string lost = ExaminePort(*parsed, own != nullptr).packet_problem;
      if (!lost.empty()) result.text = absl::StrCat("gets only small messages: ", lost);
    }
    {
      MutexLock lock(&mutex_);
      Fault& fault = faults_[address];
      fault.next_try = absl::Now() + (result.is_closed ? kClosedExaminedAgain : kExaminedAgain);
      if (std::exchange(fault.reported, result.text) == result.text) return;
    }
    if (result.text.empty()) return;
    ReportUnlessEnded(true, absl::StrCat("the daemon at ", address, " ", result.text));
  }

  void ReportUnlessEnded(bool is_warning, const std::string& text) {
    MutexLock lock(&mutex_);
    if (!ended_) report_(is_warning, text);
  }

  const std::shared_ptr<OwnCertificate> certificate_;
  const Report report_;
  Mutex mutex_;
  std::condition_variable wake_;
  bool ended_ ABSL_GUARDED_BY(mutex_) = false;
  std::deque<std::string> waiting_ ABSL_GUARDED_BY(mutex_);
  std::map<std::string, Fault> faults_ ABSL_GUARDED_BY(mutex_);  // by address
};

TlsWatch::TlsWatch(std::shared_ptr<OwnCertificate> certificate, Report report)
    : worker_(std::make_shared<Worker>(std::move(certificate), std::move(report))) {
  std::thread([worker = worker_] { worker->Run(); }).detach();
}

TlsWatch::~TlsWatch() { Stop(); }
void TlsWatch::Stop() { worker_->End(); }
void TlsWatch::Examine(const std::string& address) { worker_->Examine(address); }

}  // namespace weightmesh
