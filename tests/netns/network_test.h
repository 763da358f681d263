// NetworkTest: real daemons in a star of network namespaces. All tests of a program share the
// network.
//
// The test itself runs in the hub. From there it reaches every daemon, even if the daemons cannot
// reach each other. It is skipped if namespaces cannot be created.
#pragma once

#include <gtest/gtest.h>

#include <memory>
#include <string>
#include <vector>

#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/machine.h"
#include "tests/testing/star_network.h"

namespace weightmesh {

class NetworkTest : public ::testing::Test {
 public:
  static constexpr int kNodes = 4;
  // The namespaces from this one on are on the other side of the trunk.
  static constexpr int kFarFrom = kNodes / 2;

 protected:
  void SetUp() override;
  // Repairs the network.
  void TearDown() override { Heal(); }

  // One daemon in each namespace. The caller sets the seeds and all other options.
  static DaemonMeshOptions MeshOf(int daemons, const std::string& config = "");
  // The trainers do not learn, so all weights must stay the same, whatever is mixed.
  static GossipOptions EndlessRun(int replicas);

  // The command that runs `program` in namespace k.
  static std::vector<std::string> InNamespace(int k, const std::string& program = kWeightmeshd) {
    return {"/usr/bin/env", "ip", "netns", "exec", network().NamespaceOf(k), program};
  }

  static const StarNetwork& network() { return *network_; }
  // Runs iptables in namespace k. The test needs "iptables" then.
  static bool Filter(int k, const std::string& rule);
  // Applies `target` ("DROP") to all packets from node `from` to node `to`.
  static bool Block(int from, int to, const std::string& target);
  static void Heal();

  static bool AwaitOneMesh(const DaemonMesh& mesh, const std::vector<int>& daemons);
  // Waits until daemon k has `size` replicas in its view.
  static bool AwaitView(const DaemonMesh& mesh, const GossipRun& run, int k, int size);
  // Waits until the replicas differ by one or two rounds only.
  static bool AwaitCoupled(const GossipRun& run);
  // Number of segments that replica k has pulled from replica `source`.
  static uint64_t ArrivedFrom(const GossipRun& run, int k, int source);

 private:
  static std::unique_ptr<StarNetwork> network_;  // lives until the program ends
};

}  // namespace weightmesh
