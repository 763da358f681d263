// The access of every method, checked by the compiler against the generated services.
#include "daemon/control/access/access.h"

#include "proto/weightmesh/v1/mesh.grpc.pb.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"

namespace weightmesh {
namespace {

// What a method demands. It is defined below, once for each method. So a new method of a service
// does not compile until it has a line there.
template <template <typename> class Method>
struct Demand;

#define WEIGHTMESH_DEMAND(access, service, method)                          \
  template <>                                                               \
  struct Demand<v1::service::WithCallbackMethod_##method> {                 \
    static constexpr Access kAccess = access;                               \
    static constexpr char kPath[] = "/weightmesh.v1." #service "/" #method; \
  }

WEIGHTMESH_DEMAND(Access::kView, MeshService, GetTopology);
WEIGHTMESH_DEMAND(Access::kView, MeshService, GetStats);
WEIGHTMESH_DEMAND(Access::kView, MeshService, GetSchedule);
WEIGHTMESH_DEMAND(Access::kView, MeshService, GetConfig);
WEIGHTMESH_DEMAND(Access::kView, MeshService, GetProgress);
WEIGHTMESH_DEMAND(Access::kView, MeshService, ListRuns);
WEIGHTMESH_DEMAND(Access::kView, MeshService, ListLinks);
WEIGHTMESH_DEMAND(Access::kView, MeshService, ListEvents);
WEIGHTMESH_DEMAND(Access::kView, MeshService, Trace);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Drain);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Checkpoint);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Stop);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Evict);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Admit);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Undrain);
WEIGHTMESH_DEMAND(Access::kOperate, MeshService, Examine);
WEIGHTMESH_DEMAND(Access::kView, MeshService, WatchTopology);
WEIGHTMESH_DEMAND(Access::kView, MeshService, WatchStats);

WEIGHTMESH_DEMAND(Access::kMesh, PeerService, Sync);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, Gossip);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, IndirectProbe);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, Probe);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, Connect);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, GetSchema);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, GetBlob);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, TryBack);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, OpenPipe);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, AwaitTunnels);
WEIGHTMESH_DEMAND(Access::kMesh, PeerService, PassMemberMessage);

#undef WEIGHTMESH_DEMAND

using Methods = std::map<std::string, Access, std::less<>>;

// A generated CallbackService is a chain of templates, one for each method of the service:
// WithCallbackMethod_A<WithCallbackMethod_B<Service>>.
template <typename EndOfChain>
struct MethodsOf {
  static void AddTo(Methods*) {}
};
template <template <typename> class Method, typename Rest>
struct MethodsOf<Method<Rest>> {
  static void AddTo(Methods* methods) {
    methods->emplace(Demand<Method>::kPath, Demand<Method>::kAccess);
    MethodsOf<Rest>::AddTo(methods);
  }
};

}  // namespace

bool Allows(Role role, Access access) {
  switch (access) {
    case Access::kView:
      return true;
    case Access::kOperate:
      return role == Role::kOperator;
    case Access::kMesh:
      return role == Role::kPeer;
  }
  return false;
}

const Methods& AccessByMethod() {
  static const Methods& methods = *[] {
    auto* const all = new Methods{
        {"/grpc.health.v1.Health/Check", Access::kView},
        {"/grpc.health.v1.Health/Watch", Access::kView},
        {"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Access::kView}};
    MethodsOf<v1::MeshService::CallbackService>::AddTo(all);
    MethodsOf<v1::PeerService::CallbackService>::AddTo(all);
    return all;
  }();
  return methods;
}

}  // namespace weightmesh
