// Works around UCX 1.20 and newer, which use a network interface only for peers to which it has the
// best route. They read the routing table once, and skip routes with several next hops. So they
// refuse peers that the kernel can reach, and crash if such a peer connects first.
//
// The daemon defines UCX's function ucs_netlink_is_best_route itself, and the dynamic linker
// prefers that definition to the library's. It gives UCX's own answer, unless that would leave a
// worker without any interface for the peer. It then allows them all, and the kernel chooses the
// route.
#include "daemon/transport/ucx/guards/route_guard.h"

#include <dlfcn.h>
#include <net/if.h>
#include <sys/socket.h>

#include <set>
#include <utility>

#include "absl/algorithm/container.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {
namespace {

using InterfaceIndices = std::set<int>;

struct GuardedRoutes {
  Mutex mutex;
  std::set<InterfaceIndices> workers ABSL_GUARDED_BY(mutex);  // the interfaces of each
};

// Never destroyed, since UCX's own thread may outlive main.
GuardedRoutes& TheGuardedRoutes() {
  static auto* const routes = new GuardedRoutes;
  return *routes;
}

}  // namespace

// Registers the interfaces of one UCX worker.
void GuardRoutes(const std::vector<std::string>& interfaces) {
  InterfaceIndices indices;
  for (const std::string& name : interfaces) {
    indices.insert(static_cast<int>(if_nametoindex(name.c_str())));
  }
  GuardedRoutes& routes = TheGuardedRoutes();
  const MutexLock lock(&routes.mutex);
  routes.workers.insert(std::move(indices));
}

}  // namespace weightmesh

// NOLINTNEXTLINE(readability-identifier-naming): UCX's name
extern "C" int ucs_netlink_is_best_route(int interface, const sockaddr* peer) {
  static const auto original = reinterpret_cast<decltype(&ucs_netlink_is_best_route)>(
      dlsym(RTLD_NEXT, "ucs_netlink_is_best_route"));
  const auto is_best = [peer](int index) { return original(index, peer) != 0; };
  if (is_best(interface)) return 1;
  weightmesh::GuardedRoutes& routes = weightmesh::TheGuardedRoutes();
  const weightmesh::MutexLock lock(&routes.mutex);
  for (const weightmesh::InterfaceIndices& worker : routes.workers) {
    if (worker.contains(interface) && absl::c_none_of(worker, is_best)) return 1;
  }
  return 0;
}
