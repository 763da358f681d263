// Finds out which network devices UCX should use, and whether it uses them.
#include "daemon/transport/ucx/wanted_devices.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <string>

#include "daemon/transport/ucx/network_choice.h"

namespace weightmesh {
namespace {

using testing::AllOf;
using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

UcxOptions OptionsOf(const std::string& devices, const std::string& control_ip = "127.0.0.1") {
  return {.network_devices = devices, .control_ip = control_ip};
}

UcxSettings Environment(const std::string& name, const std::string& value) {
  return {{name, {value, "environment"}}};
}

// A temporary /sys with lo, and mlx5_0 whose second port is down.
class WantedDevicesTest : public testing::Test {
 protected:
  WantedDevicesTest() {
    char name[] = "/tmp/weightmesh_sys_XXXXXX";
    root_ = mkdtemp(name);
    std::filesystem::create_directories(root_ + "/class/net/lo");
    for (const char* port : {"1", "2"}) {
      std::filesystem::create_directories(root_ + "/class/infiniband/mlx5_0/ports/" + port);
    }
    std::ofstream(root_ + "/class/infiniband/mlx5_0/ports/1/state") << "4: ACTIVE\n";
    std::ofstream(root_ + "/class/infiniband/mlx5_0/ports/2/state") << "1: DOWN\n";
  }
  ~WantedDevicesTest() override { std::filesystem::remove_all(root_); }

  NetworkReadiness ReadinessOfDevices(const std::string& devices) {
    return ReadinessOf(*FindWantedDevices(OptionsOf(devices), {}, root_), root_);
  }

  // The list for UCX, or the error.
  std::string ListFor(UcxNetwork network, const std::string& devices) {
    const auto wanted =
        DevicesFor(network, *FindWantedDevices(OptionsOf(devices), {}, root_), root_);
    return wanted.ok() ? wanted->list : wanted.status().ToString();
  }

  std::string root_;
};

TEST_F(WantedDevicesTest, TheUserDecidesThenTheConfigurationThenTheAddress) {
  const auto by_address = FindWantedDevices(OptionsOf(""), {}, root_);
  ASSERT_TRUE(by_address.ok()) << by_address.status();
  EXPECT_EQ(by_address->list, "lo");
  EXPECT_THAT(by_address->setting, HasSubstr("127.0.0.1"));
  const auto by_configuration = FindWantedDevices(OptionsOf("mlx5_0:1,lo"), {}, root_);
  ASSERT_TRUE(by_configuration.ok()) << by_configuration.status();
  EXPECT_THAT(by_configuration->names, ElementsAre("mlx5_0:1", "lo"));
  EXPECT_THAT(by_configuration->setting, HasSubstr("transport.devices"));
  const auto by_user =
      FindWantedDevices(OptionsOf("lo"), Environment("UCX_NET_DEVICES", "mlx5_0:1"), root_);
  ASSERT_TRUE(by_user.ok()) << by_user.status();
  EXPECT_EQ(by_user->list, "mlx5_0:1");
}

TEST_F(WantedDevicesTest, AMissingDeviceIsReportedWithTheSettingThatNamesIt) {
  const auto by_user =
      FindWantedDevices(OptionsOf(""), Environment("UCX_NET_DEVICES", "mlx5_7:1"), root_);
  EXPECT_EQ(by_user.status().code(), absl::StatusCode::kNotFound);
  EXPECT_THAT(std::string(by_user.status().message()),
              AllOf(HasSubstr("UCX_NET_DEVICES=mlx5_7:1 (environment)"), HasSubstr("lo")));
  const auto by_configuration = FindWantedDevices(OptionsOf("eth7"), {}, root_);
  EXPECT_THAT(std::string(by_configuration.status().message()),
              AllOf(HasSubstr("transport.devices"), HasSubstr("'eth7'")));
}

TEST_F(WantedDevicesTest, OfAllDevicesTheOneBehindTheAddressIsNeeded) {
  const auto all = FindWantedDevices(OptionsOf(""), Environment("UCX_NET_DEVICES", "all"), root_);
  ASSERT_TRUE(all.ok()) << all.status();
  EXPECT_EQ(all->list, "all");
  EXPECT_THAT(all->names, ElementsAre("lo"));
  const auto pattern =
      FindWantedDevices(OptionsOf(""), Environment("UCX_NET_DEVICES", "^docker0"), root_);
  ASSERT_TRUE(pattern.ok()) << pattern.status();
  EXPECT_THAT(pattern->names, IsEmpty()) << "UCX knows best";
}

TEST_F(WantedDevicesTest, SaysWhatADeviceLacks) {
  EXPECT_EQ(ReadinessOfDevices("mlx5_0:1,lo").lacks, "");
  const NetworkReadiness one_of_two = ReadinessOfDevices("mlx5_0:2,lo");
  EXPECT_TRUE(one_of_two.any_ready);
  EXPECT_THAT(one_of_two.lacks, AllOf(HasSubstr("mlx5_0:2"), HasSubstr("DOWN")));
  EXPECT_FALSE(ReadinessOfDevices("mlx5_0:2").any_ready);
}

TEST_F(WantedDevicesTest, ReadsWhatUcxUsesOfTheNetwork) {
  const std::vector<UcxLane> lanes = NetworkLanes(
      "#     component 1  :  tcp\n#            md 1  :  component 1  tcp \n#\n"
      "#      resource 0  :  md 0  dev 0  flags -- self/memory0\n"
      "#      resource 1  :  md 1  dev 1  flags -- tcp/eth0.100\n"
      "#      resource 2  :  md 4  dev 2  flags a- ud_mlx5/mlx5_0:1\n"
      "#      resource 3  :  md 2  dev 3  flags -- sysv/memory\n");
  ASSERT_EQ(lanes.size(), 2u);
  EXPECT_EQ(lanes[0].transport, "tcp");
  EXPECT_EQ(lanes[0].device, "eth0.100");
  EXPECT_EQ(lanes[1].device, "mlx5_0:1");
}

TEST_F(WantedDevicesTest, IsRefusedWhenUcxUsesNoneOfThem) {
  const WantedDevices wanted{"mlx5_0,eth0", {"mlx5_0", "eth0"}, "transport.devices"};
  EXPECT_TRUE(CheckInUse(wanted, {{"rc_mlx5", "mlx5_0:1"}}, {}).ok()) << "a port of it";
  EXPECT_TRUE(CheckInUse(wanted, {{"tcp", "eth0"}}, {}).ok()) << "one will do";
  const absl::Status other = CheckInUse(wanted, {{"tcp", "lo"}}, {});
  EXPECT_EQ(other.code(), absl::StatusCode::kFailedPrecondition);
  EXPECT_THAT(
      std::string(other.message()),
      AllOf(HasSubstr("mlx5_0,eth0"), HasSubstr("transport.devices"), HasSubstr("lo (tcp)")));
  const absl::Status none = CheckInUse({}, {}, Environment("UCX_TLS", "sm,self"));
  EXPECT_THAT(std::string(none.message()),
              AllOf(HasSubstr("no network"), HasSubstr("UCX_TLS=sm,self (environment)")));
}

TEST_F(WantedDevicesTest, EachNetworkTakesItsOwnDevices) {
  EXPECT_EQ(ListFor(UcxNetwork::kAny, "mlx5_0:1,lo"), "mlx5_0:1,lo");
  EXPECT_EQ(ListFor(UcxNetwork::kTcp, "mlx5_0,lo"), "lo");
  EXPECT_EQ(ListFor(UcxNetwork::kRdma, "mlx5_0,lo"), "mlx5_0:1,mlx5_0:2");
  EXPECT_EQ(ListFor(UcxNetwork::kRdma, "all"), "all");
  EXPECT_EQ(ListFor(UcxNetwork::kTcp, "mlx5_0:1"),
            "UNIMPLEMENTED: transport.devices (--device) names only RDMA devices");
  EXPECT_THAT(ListFor(UcxNetwork::kRdma, ""),
              AllOf(HasSubstr("UNIMPLEMENTED"), HasSubstr("127.0.0.1"), HasSubstr("mlx5_0:1")));
  std::filesystem::remove_all(root_ + "/class/infiniband");
  EXPECT_EQ(ListFor(UcxNetwork::kRdma, "all"), "UNIMPLEMENTED: no RDMA device on this host");
}

TEST(NetworkChoiceTest, NarrowsTheTransportsThatTheUserAllows) {
  struct Case {
    const char* users;
    const char* for_tcp;
    const char* for_rdma;
  };
  for (const Case& one :
       {Case{"", "^sm,ib", "^sm,tcp"}, Case{"all", "^sm,ib", "^sm,tcp"},
        Case{"^ud", "^ud,sm,ib", "^ud,sm,tcp"}, Case{"^ib", "^ib,sm,ib", "none"},
        Case{"^tcp", "none", "^tcp,sm,tcp"},
        Case{"rc_x,ud:aux,\\tcp,sm,gdr_copy", "\\tcp,gdr_copy", "rc_x,ud:aux,gdr_copy"},
        Case{"ib,cuda", "none", "ib,cuda"}, Case{"tcp", "tcp", "none"},
        Case{"posix", "self", "none"}}) {
    const auto narrowed = [&](UcxNetwork network) -> std::string {
      const auto transports = TransportsFor(network, Environment("UCX_TLS", one.users));
      return absl::IsUnimplemented(transports.status()) ? "none" : transports.value();
    };
    EXPECT_EQ(narrowed(UcxNetwork::kTcp), one.for_tcp) << one.users;
    EXPECT_EQ(narrowed(UcxNetwork::kRdma), one.for_rdma) << one.users;
  }
}

}  // namespace
}  // namespace weightmesh
