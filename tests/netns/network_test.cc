// Creates the network, and checks daemons in it.
#include "tests/netns/network_test.h"

#include <algorithm>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

constexpr int kPort = 7473;
constexpr uint64_t kCoupledWithin = 2;

}  // namespace

std::unique_ptr<StarNetwork> NetworkTest::network_;

void NetworkTest::SetUp() {
  WEIGHTMESH_NEEDS("networks");
  if (network_ == nullptr) {
    network_ = std::make_unique<StarNetwork>(std::vector<int>(kNodes, 0), kFarFrom);
    // Do this before gRPC starts threads.
    if (network_->made()) EnterNetwork(network_->hub());
  }
  ASSERT_TRUE(network_->made());
}

DaemonMeshOptions NetworkTest::MeshOf(int daemons, const std::string& config) {
  DaemonMeshOptions options;
  options.config = "insecure_plaintext: true\n" + config;
  for (int k = 0; k < daemons; ++k) {
    options.sites.push_back({network().NamespaceOf(k), StarNetwork::IpOf(k), kPort});
  }
  return options;
}

GossipOptions NetworkTest::EndlessRun(int replicas) {
  GossipOptions options;
  options.run_id = "run";
  options.replicas = replicas;
  options.steps = 0;
  options.parameters = 20'000;
  options.learning = 0;
  options.deadline_ms = 1000;
  options.step_ms = {20};
  return options;
}

bool NetworkTest::Filter(int k, const std::string& rule) {
  return network().RunIn(k, "iptables -w " + rule);
}

bool NetworkTest::Block(int from, int to, const std::string& target) {
  return Filter(to, absl::StrCat("-A INPUT -p tcp -s ", StarNetwork::IpOf(from), " -j ", target));
}

void NetworkTest::Heal() {
  if (network_ == nullptr || !network_->made()) return;
  network().SetTrunk(true);
  for (int k = 0; k < kNodes; ++k) Filter(k, "-F INPUT");
}

bool NetworkTest::AwaitOneMesh(const DaemonMesh& mesh, const std::vector<int>& daemons) {
  return std::all_of(daemons.begin(), daemons.end(), [&](int k) {
    return Await([&] { return mesh.Reachable(k) == static_cast<int>(daemons.size()); });
  });
}

bool NetworkTest::AwaitView(const DaemonMesh& mesh, const GossipRun& run, int k, int size) {
  return Await([&] { return mesh.ViewSize(k, run.options().run_id) == size; });
}

bool NetworkTest::AwaitCoupled(const GossipRun& run) {
  return Await([&] {
    std::vector<uint64_t> rounds;
    for (int k = 0; k < run.options().replicas; ++k) rounds.push_back(run.Stats(k).round());
    const auto [least, most] = std::minmax_element(rounds.begin(), rounds.end());
    return *least > 0 && *most - *least <= kCoupledWithin;
  });
}

uint64_t NetworkTest::ArrivedFrom(const GossipRun& run, int k, int source) {
  const v1::ReplicaStats stats = run.Stats(k);
  for (const v1::SourceStats& row : stats.sources()) {
    if (row.name() == ReplicaName(source)) return row.arrived();
  }
  return 0;
}

}  // namespace weightmesh
