// Addresses, the plaintext guard, protocol versions and the cache of channels.
#include "daemon/control/base/address.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "absl/strings/str_cat.h"
#include "daemon/control/access/plaintext.h"
#include "daemon/control/convert/protocol_version.h"
#include "daemon/control/peer/lru_cache.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

std::string Said(const absl::Status& status) { return std::string(status.message()); }

TEST(Address, RoundTrips) {
  for (const char* text :
       {"127.0.0.1:7473", "node-1.example:0", "[::1]:65535", "[fe80::1%eth0]:1"}) {
    const absl::StatusOr<HostPort> parsed = ParseHostPort(text);
    ASSERT_TRUE(parsed.ok()) << parsed.status();
    EXPECT_EQ(FormatHostPort(*parsed), text);
  }
}

TEST(Address, RefusesInvalidAddressesWithTheReason) {
  const struct {
    const char* text;
    const char* why;
  } cases[] = {{"", "the port is missing"},        {"host", "the port is missing"},
               {":1", "the host is missing"},      {"host:", "must be a number"},
               {"host:65536", "must be a number"}, {"host:+1", "must be a number"},
               {"host:1x", "must be a number"},    {"::1:7473", "needs brackets"},
               {"[]:1", "wrong character"},        {"[host]:1", "no IPv6 address"},
               {"a b:1", "wrong character"},       {"unix:///tmp/x:1", "needs brackets"},
               {"a/b:1", "wrong character"}};
  for (const auto& c : cases) {
    const absl::StatusOr<HostPort> parsed = ParseHostPort(c.text);
    ASSERT_FALSE(parsed.ok()) << c.text;
    EXPECT_THAT(Said(parsed.status()), AllOf(HasSubstr(c.why), HasSubstr("10.0.0.1:7473")));
  }
}

TEST(Address, Loopback) {
  for (const char* host :
       {"localhost", "LOCALHOST", "127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1"}) {
    EXPECT_TRUE(IsLoopbackHost(host)) << host;
  }
  for (const char* host : {"0.0.0.0", "::", "10.0.0.1", "128.0.0.1", "localhost.evil.example",
                           "127.0.0.1.evil.example", "::ffff:10.0.0.1", ""}) {
    EXPECT_FALSE(IsLoopbackHost(host)) << host;
  }
}

TEST(Plaintext, IsAllowedOnLoopbackOrByConfiguration) {
  v1::DaemonConfig config;
  config.set_listen_address("127.0.0.1:0");
  EXPECT_TRUE(CheckPlaintext(config).ok());
  config.set_listen_address("[::1]:7473");
  EXPECT_TRUE(CheckPlaintext(config).ok());
  config.set_listen_address("0.0.0.0:7473");
  const absl::Status refused = CheckPlaintext(config);
  EXPECT_EQ(refused.code(), absl::StatusCode::kInvalidArgument);
  EXPECT_THAT(Said(refused),
              AllOf(HasSubstr("DaemonConfig.listen_address"), HasSubstr("0.0.0.0:7473"),
                    HasSubstr("insecure_plaintext: true")));
  config.set_insecure_plaintext(true);
  EXPECT_TRUE(CheckPlaintext(config).ok());
  config.set_insecure_plaintext(false);
  config.mutable_tls();
  EXPECT_TRUE(CheckPlaintext(config).ok());
  config.set_listen_address("nowhere");
  EXPECT_THAT(Said(CheckPlaintext(config)), HasSubstr("DaemonConfig.listen_address"));
}

TEST(ProtocolVersion, AnyOtherIsRefusedWithBothReleasesAndTheUpgradeStep) {
  EXPECT_TRUE(CheckPeerProtocolVersion(kProtocolVersion, "it").ok());
  for (const uint32_t other : {0, kProtocolVersion - 1, kProtocolVersion + 1}) {
    const absl::Status refused = CheckPeerProtocolVersion(other, "weightmeshd 9 at h:1");
    EXPECT_EQ(refused.code(), absl::StatusCode::kFailedPrecondition);
    EXPECT_THAT(Said(refused), testing::MatchesRegex(absl::StrCat(
                                   "weightmeshd 9 at h:1 has protocol version ", other,
                                   ", and weightmeshd [0-9.]+ has version ", kProtocolVersion,
                                   ". Stop the job, .* and resume")));
  }
}

}  // namespace
}  // namespace weightmesh
