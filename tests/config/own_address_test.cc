// Resolves host names in the daemon's own addresses.
#include "daemon/runtime/config/own_address.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <map>
#include <set>

#include "absl/status/status.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

// A machine at 10.0.0.7 with Debian's /etc/hosts, in a cluster with DNS.
class OwnAddressTest : public testing::Test {
 protected:
  absl::StatusOr<OwnAddresses> Find(const std::string& listen, const std::string& advertise = "") {
    v1::DaemonConfig config;
    config.set_listen_address(listen);
    config.set_advertise_address(advertise);
    HostNames names;
    names.look_up = [this](const std::string& host) -> absl::StatusOr<std::vector<std::string>> {
      const auto found = hosts_.find(host);
      if (found == hosts_.end()) return absl::UnavailableError("Name or service not known");
      return found->second;
    };
    names.is_own = [this](const std::string& ip) { return own_.count(ip) > 0; };
    return FindOwnAddresses(config, names);
  }

  std::map<std::string, std::vector<std::string>> hosts_ = {
      {"localhost", {"::1", "127.0.0.1"}},
      {"debian", {"127.0.1.1"}},
      {"pod-3", {"fd00::7", "10.0.0.7"}},
      {"gateway", {"203.0.113.7"}},
  };
  std::set<std::string> own_ = {"127.0.0.1", "127.0.1.1", "::1", "10.0.0.7", "fd00::7"};
};

TEST_F(OwnAddressTest, NumbersStayAsTheyAre) {
  const auto own = Find("10.0.0.7:7473", "192.0.2.1:80");
  ASSERT_TRUE(own.ok()) << own.status();
  EXPECT_EQ(own->listen, "10.0.0.7:7473");
  EXPECT_EQ(own->advertise, "192.0.2.1:80");
  EXPECT_TRUE(own->is_translated);
  EXPECT_EQ(own->data_ip, "10.0.0.7");
  EXPECT_EQ(own->warning, "");
  EXPECT_EQ(Find("0.0.0.0:1", "127.0.0.1:1")->data_ip, "127.0.0.1");
}

TEST_F(OwnAddressTest, LocalhostIsLoopback) {
  const auto own = Find("localhost:0");
  ASSERT_TRUE(own.ok()) << own.status();
  EXPECT_EQ(own->listen, "127.0.0.1:0");
  EXPECT_EQ(own->advertise, "");
  EXPECT_EQ(own->data_ip, "127.0.0.1");
  EXPECT_EQ(own->warning, "");
  own_ = {"::1"};
  EXPECT_EQ(Find("localhost:0")->listen, "[::1]:0");
}

TEST_F(OwnAddressTest, AHostNameIsTheAddressThatOthersReach) {
  const auto own = Find("0.0.0.0:7473", "pod-3:7473");
  ASSERT_TRUE(own.ok()) << own.status();
  EXPECT_EQ(own->listen, "0.0.0.0:7473");
  EXPECT_EQ(own->advertise, "10.0.0.7:7473");
  EXPECT_EQ(own->data_ip, "10.0.0.7");
  EXPECT_EQ(own->warning, "");
  EXPECT_EQ(Find("pod-3:7473")->listen, "10.0.0.7:7473");
}

TEST_F(OwnAddressTest, ANameThatIsLoopbackOnThisMachineStaysANameWithAWarning) {
  const auto own = Find("0.0.0.0:7473", "debian:7473");
  ASSERT_TRUE(own.ok()) << own.status();
  EXPECT_EQ(own->advertise, "debian:7473");
  EXPECT_EQ(own->data_ip, "");
  EXPECT_THAT(own->warning, AllOf(HasSubstr("advertise_address"), HasSubstr("127.0.1.1")));
  EXPECT_THAT(Find("debian:7473")->warning, HasSubstr("listen_address"));

  const auto known = Find("10.0.0.7:7473", "debian:7473");
  EXPECT_EQ(known->advertise, "10.0.0.7:7473") << "the address that it listens on is better";
  EXPECT_EQ(known->data_ip, "10.0.0.7");
  EXPECT_EQ(known->warning, "");
}

TEST_F(OwnAddressTest, AnotherMachinesNameStaysAName) {
  const auto own = Find("0.0.0.0:7473", "gateway:7473");
  ASSERT_TRUE(own.ok()) << own.status();
  EXPECT_EQ(own->advertise, "gateway:7473");
  EXPECT_TRUE(own->is_translated);
  EXPECT_EQ(own->data_ip, "") << "no interface has the advertised address";
}

TEST_F(OwnAddressTest, NamesTheFieldOfAnUnknownName) {
  const auto listen = Find("nowhere:7473");
  EXPECT_EQ(listen.status().code(), absl::StatusCode::kUnavailable);
  EXPECT_THAT(std::string(listen.status().message()),
              AllOf(HasSubstr("listen_address"), HasSubstr("nowhere"), HasSubstr("not known")));
  const auto advertise = Find("0.0.0.0:7473", "nowhere:7473");
  EXPECT_THAT(std::string(advertise.status().message()), HasSubstr("advertise_address"));
}

}  // namespace
}  // namespace weightmesh
