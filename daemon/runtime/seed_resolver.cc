// Looks up the names one after another.
#include "daemon/runtime/seed_resolver.h"

#include <arpa/inet.h>
#include <netdb.h>
#include <spdlog/spdlog.h>
#include <sys/socket.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <thread>
#include <utility>

#include "absl/base/thread_annotations.h"
#include "absl/status/status.h"
#include "absl/strings/match.h"
#include "absl/strings/str_join.h"
#include "daemon/control/base/address.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {
namespace {

constexpr size_t kAddressesShown = 8;

}  // namespace

absl::StatusOr<std::vector<std::string>> LookUpHost(const std::string& host) {
  const absl::StatusOr<AddressList> list = ResolveAddress({host});
  if (!list.ok()) {
    // The name means loopback even where /etc/hosts lacks it (RFC 6761, section 6.3).
    if (absl::EqualsIgnoreCase(host, "localhost")) return std::vector<std::string>{"127.0.0.1"};
    return list.status();
  }
  std::vector<std::string> addresses;
  for (const addrinfo* one = list->get(); one != nullptr; one = one->ai_next) {
    char text[NI_MAXHOST];
    if (getnameinfo(one->ai_addr, one->ai_addrlen, text, sizeof text, nullptr, 0, NI_NUMERICHOST) ==
        0) {
      addresses.emplace_back(text);
    }
  }
  return addresses;
}

bool IsNamedSeed(absl::string_view seed) {
  const absl::StatusOr<HostPort> address = ParseHostPort(seed);
  return address.ok() && !IsNumericHost(address->host);
}

// Shared with the thread, which may outlive the SeedResolver.
class SeedResolver::Worker {
 public:
  Worker(SeedResolverOptions options, std::function<void(std::vector<std::string>)> found)
      : options_(std::move(options)), found_(std::move(found)) {}

  void Run() {
    absl::Duration pause = options_.pause_first;
    while (true) {
      bool changed = false;
      for (const std::string& seed : options_.seeds) {
        const auto hosts = options_.look_up(ParseHostPort(seed)->host);
        MutexLock lock(&mutex_);
        if (ended_) return;  // the logger may no longer exist
        if (UpdateAddresses(seed, hosts)) changed = true;
      }
      pause = changed ? options_.pause_first : std::min(2 * pause, options_.pause_last);
      if (!Sleep(pause)) return;
    }
  }

  void End() {
    MutexLock lock(&mutex_);
    ended_ = true;
    end_.notify_one();
  }

 private:
  // Returns whether the addresses have changed.
  bool UpdateAddresses(const std::string& seed,
                       const absl::StatusOr<std::vector<std::string>>& hosts)
      ABSL_EXCLUSIVE_LOCKS_REQUIRED(mutex_) {
    const std::string failure(hosts.status().message());
    if (std::exchange(failures_[seed], failure) != failure && !hosts.ok()) {
      spdlog::log(options_.proxy.Serves(seed) ? spdlog::level::info : spdlog::level::warn,
                  "seed {} is not found: {}", seed, failure);
    }
    if (!hosts.ok()) return false;
    const uint16_t port = ParseHostPort(seed)->port;
    std::set<std::string> addresses;
    for (const std::string& host : *hosts) addresses.insert(FormatHostPort(HostPort{host, port}));
    if (addresses == addresses_[seed]) return false;
    LogAddresses(seed, addresses);
    addresses_[seed] = std::move(addresses);
    ReportAddresses();
    return true;
  }

  static void LogAddresses(const std::string& seed, const std::set<std::string>& addresses) {
    std::vector<std::string> shown(addresses.begin(), addresses.end());
    if (shown.size() > kAddressesShown) shown.resize(kAddressesShown);
    spdlog::info("seed {} has {} {}: {}{}", seed, addresses.size(),
                 addresses.size() == 1 ? "address" : "addresses", absl::StrJoin(shown, ", "),
                 addresses.size() > shown.size() ? ", ..." : "");
  }

  // Calls `found_` with the addresses of all names.
  void ReportAddresses() ABSL_EXCLUSIVE_LOCKS_REQUIRED(mutex_) {
    std::set<std::string> all;
    for (const auto& [seed, addresses] : addresses_) all.insert(addresses.begin(), addresses.end());
    std::vector<std::string> told(all.begin(), all.end());
    if (told.size() > kFoundSeedsMax) {
      spdlog::warn("the seeds have {} addresses; the first {} are asked", told.size(),
                   kFoundSeedsMax);
      told.resize(kFoundSeedsMax);
    }
    found_(std::move(told));
  }

  // Returns false if the resolver has ended.
  bool Sleep(absl::Duration pause) {
    const auto until = std::chrono::steady_clock::now() + absl::ToChronoNanoseconds(pause);
    MutexLock lock(&mutex_);
    std::unique_lock<std::mutex> held(mutex_.native(), std::adopt_lock);
    while (!ended_ && end_.wait_until(held, until) != std::cv_status::timeout) {
    }
    held.release();
    return !ended_;
  }

  const SeedResolverOptions options_;
  const std::function<void(std::vector<std::string>)> found_;
  Mutex mutex_;
  std::condition_variable end_;
  bool ended_ ABSL_GUARDED_BY(mutex_) = false;
  // For each seed its current addresses, and the error of its last look-up.
  std::map<std::string, std::set<std::string>> addresses_ ABSL_GUARDED_BY(mutex_);
  std::map<std::string, std::string> failures_ ABSL_GUARDED_BY(mutex_);
};

SeedResolver::SeedResolver(SeedResolverOptions options,
                           std::function<void(std::vector<std::string>)> found)
    : worker_(std::make_shared<Worker>(std::move(options), std::move(found))) {
  std::thread([worker = worker_] { worker->Run(); }).detach();
}

SeedResolver::~SeedResolver() { worker_->End(); }

}  // namespace weightmesh
