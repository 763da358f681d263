// SeedResolver: looks up seeds that are host names, again and again, since a name may have many
// addresses (a Kubernetes headless service), and they may change. It has its own thread, because
// the system's resolver may block for many seconds.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/control/channel/proxy.h"

namespace weightmesh {

// Most addresses of all names together; further ones are left out, with a log line.
constexpr size_t kFoundSeedsMax = 4096;

// The addresses of `host` as numbers, from the system's resolver (hosts file, DNS). Blocks.
// Unavailable, with the reason, if there are none.
absl::StatusOr<std::vector<std::string>> LookUpHost(const std::string& host);

// Whether the host of `seed` ("host:port") is a name, which must be looked up.
bool IsNamedSeed(absl::string_view seed);

struct SeedResolverOptions {
  std::vector<std::string> seeds;  // "host:port", well-formed, with names for hosts
  std::function<absl::StatusOr<std::vector<std::string>>(const std::string& host)> look_up =
      LookUpHost;
  Proxy proxy;  // it may know a name that this machine does not, so that is no warning
  // Pause between two look-ups. It doubles from pause_first to pause_last, and returns to
  // pause_first when an answer changes.
  absl::Duration pause_first = absl::Seconds(1);
  absl::Duration pause_last = absl::Seconds(10);
};

class SeedResolver {
 public:
  // Calls `found` on the resolver's thread with the addresses of all names ("1.2.3.4:port",
  // sorted), whenever they change. If a look-up fails, the name keeps its old addresses, and the
  // reason is logged when it changes. `found` must not block, and must not destroy the resolver.
  SeedResolver(SeedResolverOptions options, std::function<void(std::vector<std::string>)> found);
  // Afterwards `found` is not called any more. Does not wait for a look-up.
  ~SeedResolver();
  SeedResolver(const SeedResolver&) = delete;
  SeedResolver& operator=(const SeedResolver&) = delete;

 private:
  class Worker;
  const std::shared_ptr<Worker> worker_;
};

}  // namespace weightmesh
