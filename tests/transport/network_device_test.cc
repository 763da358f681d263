// Finds the UCX devices that belong to a control address.
#include "daemon/transport/ucx/network_device.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <string>
#include <vector>

namespace weightmesh {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

// A temporary /sys with interface eth7 on the second port of mlx5_3, and mlx5_0 without an
// interface.
class NetworkDeviceTest : public testing::Test {
 protected:
  NetworkDeviceTest() {
    char name[] = "/tmp/weightmesh_sys_XXXXXX";
    root_ = mkdtemp(name);
    std::filesystem::create_directories(root_ + "/class/net/eth7/device/infiniband/mlx5_3");
    std::filesystem::create_directories(root_ + "/class/net/lo");
    std::filesystem::create_directories(root_ + "/class/infiniband/mlx5_3/ports/1");
    std::filesystem::create_directories(root_ + "/class/infiniband/mlx5_3/ports/2");
    std::filesystem::create_directories(root_ + "/class/infiniband/mlx5_0/ports/1");
    std::ofstream(root_ + "/class/net/eth7/dev_port") << "1\n";
  }
  ~NetworkDeviceTest() override { std::filesystem::remove_all(root_); }

  // Writes a file below the root, with its folders.
  void Write(const std::string& file, const std::string& text = "") {
    std::filesystem::create_directories(std::filesystem::path(root_ + file).parent_path());
    std::ofstream(root_ + file) << text << "\n";
  }

  std::string root_;
};

TEST_F(NetworkDeviceTest, FindsTheInterfaceOfTheLoopbackAddresses) {
  EXPECT_EQ(*NetworkDevicesOf("127.0.0.1"), "lo");
  EXPECT_EQ(*NetworkDevicesOf("127.3.2.1"), "lo");
}

TEST_F(NetworkDeviceTest, LeavesTheChoiceToUcxWithoutAnAddress) {
  for (const char* any : {"", "0.0.0.0", "::"}) EXPECT_EQ(*NetworkDevicesOf(any), "");
}

TEST_F(NetworkDeviceTest, NamesTheCureForAWrongAddress) {
  const auto foreign = NetworkDevicesOf("203.0.113.7");
  EXPECT_EQ(foreign.status().code(), absl::StatusCode::kNotFound);
  EXPECT_THAT(std::string(foreign.status().message()), HasSubstr("203.0.113.7"));
  EXPECT_THAT(std::string(foreign.status().message()), HasSubstr("name the network devices"));
  const auto name = NetworkDevicesOf("node-a");
  EXPECT_EQ(name.status().code(), absl::StatusCode::kInvalidArgument);
  EXPECT_THAT(std::string(name.status().message()), HasSubstr("as numbers"));
}

TEST_F(NetworkDeviceTest, FindsTheRdmaPortOfAnInterface) {
  EXPECT_THAT(RdmaPortsOf("eth7", root_), ElementsAre("mlx5_3:2"));
  EXPECT_THAT(RdmaPortsOf("lo", root_), IsEmpty());
  EXPECT_THAT(RdmaDevices(root_), ElementsAre("mlx5_0", "mlx5_3"));
}

TEST_F(NetworkDeviceTest, KnowsTheSpeedOfRealDevices) {
  std::ofstream(root_ + "/class/infiniband/mlx5_3/ports/2/rate") << "100 Gb/sec (4X EDR)\n";
  EXPECT_EQ(SpeedOfDevice("mlx5_3:2", root_), 100'000u);
  std::ofstream(root_ + "/class/net/eth7/speed") << "25000\n";
  EXPECT_EQ(SpeedOfDevice("eth7", root_), 25'000u);
  std::ofstream(root_ + "/class/net/eth7/speed") << "-1\n";
  std::ofstream(root_ + "/class/net/lo/speed") << "10000\n";
  EXPECT_EQ(SpeedOfDevice("eth7", root_), 0u);
  EXPECT_EQ(SpeedOfDevice("lo", root_), 0u) << "virtual devices report any number";
}

TEST_F(NetworkDeviceTest, ChecksTheDevicesThatAUserNames) {
  EXPECT_TRUE(CheckNetworkDevices("mlx5_3:2,eth7", root_).ok());
  EXPECT_TRUE(CheckNetworkDevices("all", root_).ok());
  const absl::Status wrong = CheckNetworkDevices("eth7,eth8", root_);
  EXPECT_EQ(wrong.code(), absl::StatusCode::kNotFound);
  EXPECT_THAT(std::string(wrong.message()), HasSubstr("'eth8'"));
  EXPECT_THAT(std::string(wrong.message()), HasSubstr("mlx5_3"));
}

TEST_F(NetworkDeviceTest, FindsAnRdmaPortByItsAddresses) {
  Write("/class/infiniband/rxe0/ports/1/gid_attrs/ndevs/0", "eth1");
  Write("/class/infiniband/rxe0/ports/1/gid_attrs/ndevs/1");
  Write("/class/infiniband/rxe0/ports/1/gid_attrs/ndevs/2", "eth1.5");
  Write("/class/infiniband/mlx5_3/ports/2/gid_attrs/ndevs/0", "eth7");
  for (const char* interface : {"eth1", "eth1.5", "eth1:label"}) {
    EXPECT_THAT(RdmaPortsOf(interface, root_), ElementsAre("rxe0:1")) << interface;
  }
  EXPECT_THAT(RdmaPortsOf("eth7", root_), ElementsAre("mlx5_3:2")) << "only once";
  EXPECT_THAT(RdmaPortsOf("eth", root_), IsEmpty());
}

TEST_F(NetworkDeviceTest, FindsRdmaPortsBelowABridgeAVlanAndABond) {
  Write("/class/net/br0/lower_bond0.5");
  Write("/class/net/br0/lower_veth0");
  Write("/class/net/bond0.5/lower_bond0");
  Write("/class/net/bond0/lower_eth6");
  Write("/class/net/bond0/lower_eth7");
  Write("/class/net/eth6/device/infiniband/mlx5_0");
  EXPECT_THAT(RdmaPortsOf("br0", root_), ElementsAre("mlx5_0:1", "mlx5_3:2"));
  Write("/class/infiniband/mlx5_bond_0/ports/1/gid_attrs/ndevs/0", "bond0");
  EXPECT_THAT(RdmaPortsOf("br0", root_), ElementsAre("mlx5_bond_0:1")) << "the nearest one";
  Write("/class/net/loop/lower_loop");
  EXPECT_THAT(RdmaPortsOf("loop", root_), IsEmpty());
}

TEST_F(NetworkDeviceTest, AnRdmaDeviceWithoutAPortMeansItsPorts) {
  EXPECT_EQ(WithRdmaPorts("mlx5_0,eth7", root_), "mlx5_0:1,eth7");
  EXPECT_EQ(WithRdmaPorts("mlx5_3:2,mlx5_3", root_), "mlx5_3:2,mlx5_3:1");
  EXPECT_THAT(RdmaPorts(root_), ElementsAre("mlx5_0:1", "mlx5_3:1", "mlx5_3:2"));
}

TEST_F(NetworkDeviceTest, SaysWhyNoRdmaPortCanBeUsed) {
  const auto check = [this](const std::vector<std::string>& ports) {
    return CheckRdmaPorts(ports, root_, root_ + "/dev").ToString();
  };
  EXPECT_THAT(check({"mlx5_3:1"}), HasSubstr("ib_uverbs"));
  Write("/class/infiniband_verbs/uverbs4/ibdev", "mlx5_3");
  EXPECT_THAT(check({"mlx5_3:1"}), HasSubstr("/dev/infiniband/uverbs4: No such file"));
  Write("/dev/infiniband/uverbs4");
  Write("/class/infiniband/mlx5_3/ports/1/state", "1: DOWN");
  EXPECT_THAT(check({"mlx5_3:1"}), HasSubstr("mlx5_3:1 is not active"));
  EXPECT_EQ(check({"mlx5_3:1", "mlx5_3:2"}), "OK");
}

}  // namespace
}  // namespace weightmesh
