// Defaults and ranges of DaemonConfig.
#include "daemon/runtime/config/config.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <functional>

#include "daemon/runtime/config/config_file.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;

TEST(ConfigDefaults, AreThoseOfTheProtoComments) {
  const v1::DaemonConfig config = ApplyDefaults({}, 123456789);
  EXPECT_EQ(ToTextproto(config), R"(listen_address: "127.0.0.1:7473"
state_directory: "/var/lib/weightmesh"
attach_socket: "/run/weightmesh/attach.sock"
log {
  level: LEVEL_INFO
  format: FORMAT_TEXT
}
limits {
  runs_max: 64
  replicas_max: 64
  segments_max: 4096
  arena_bytes_max: 123456789
  nodes_max: 4096
  sends_per_peer_max: 2
  watchers_max: 256
  relay_mbit_max: 1000
}
membership {
  sync_interval_ms: 1000
  detection_target_ms: 3000
}
transport {
  kind: "ucx"
}
drain_deadline_ms: 10000
gpu_snapshots: GPU_SNAPSHOTS_OFF
drain_follows_progress: true
)");
  EXPECT_TRUE(ValidateConfig(config).ok()) << ValidateConfig(config);
  EXPECT_TRUE(ValidateConfig(ApplyDefaults({})).ok());
}

TEST(ConfigSite, IsANameThatKubernetesAllowsForAZone) {
  const auto check = [](const std::string& site) {
    v1::DaemonConfig config = ApplyDefaults({});
    config.set_site(site);
    return std::string(ValidateConfig(config).message());
  };
  for (const std::string& site :
       {std::string("eu-west-1a"), {"1"}, {"Rack_7.b"}, std::string(63, 'a')}) {
    EXPECT_EQ(check(site), "");
  }
  for (const std::string& site :
       {std::string("new york"), {"--tls"}, {"$(ZONE)"}, {"a\n"}, std::string(64, 'a')}) {
    EXPECT_THAT(check(site), HasSubstr("allowed: a letter or digit")) << site;
  }
}

TEST(ConfigDefaults, KeepValuesThatAreSet) {
  v1::DaemonConfig config;
  config.mutable_limits()->set_runs_max(3);
  config.mutable_limits()->set_arena_bytes_max(uint64_t{2} << 20);
  config.mutable_log()->set_level(v1::Log::LEVEL_ERROR);
  const v1::DaemonConfig effective = ApplyDefaults(config, 99);
  EXPECT_EQ(effective.limits().runs_max(), 3u);
  EXPECT_EQ(effective.limits().arena_bytes_max(), uint64_t{2} << 20);
  EXPECT_EQ(effective.log().level(), v1::Log::LEVEL_ERROR);
}

TEST(ConfigPrint, CanBeReadBack) {
  v1::DaemonConfig config = ApplyDefaults({});
  config.add_seeds("10.0.0.1:7473");
  config.mutable_log()->set_file("/var/log/\"wé\"\n");
  const auto read = ParseConfig("printed.textproto", ToTextproto(config));
  ASSERT_TRUE(read.ok()) << read.status();
  EXPECT_EQ(read->SerializeAsString(), config.SerializeAsString());
}

TEST(ConfigPrint, NamesDerivedTimesInWhatCanBeReadBack) {
  v1::DaemonConfig config = ApplyDefaults({});
  config.mutable_membership()->set_sync_interval_ms(30'000);
  const std::string derived = DerivedAsComments(config);
  EXPECT_THAT(derived, HasSubstr("within 1m is silent"));
  EXPECT_TRUE(ParseConfig("printed.textproto", ToTextproto(config) + derived).ok());
}

TEST(ConfigHttp, AnyAddressIsValidSinceEachRequestIsJudged) {
  v1::DaemonConfig config = ApplyDefaults({});
  EXPECT_FALSE(config.has_http_address()) << "so that a taken default port is no error";
  EXPECT_THAT(DerivedAsComments(config), HasSubstr("127.0.0.1:7475"));
  for (const char* address : {"", "127.0.0.1:80", "localhost:80", "[::1]:0", "0.0.0.0:7475"}) {
    config.set_http_address(address);
    EXPECT_TRUE(ValidateConfig(config).ok()) << address;
  }
  config.set_insecure_http(true);
  EXPECT_TRUE(ValidateConfig(config).ok());
}

struct BadConfig {
  const char* name;
  std::function<void(v1::DaemonConfig*)> spoil;
  std::vector<const char*> expected;  // the message must contain all of them
};

class ConfigRanges : public ::testing::TestWithParam<BadConfig> {};

TEST_P(ConfigRanges, NameFieldValueAndWhatIsAllowed) {
  v1::DaemonConfig config = ApplyDefaults({});
  GetParam().spoil(&config);
  const absl::Status status = ValidateConfig(config);
  EXPECT_EQ(status.code(), absl::StatusCode::kInvalidArgument);
  for (const char* part : GetParam().expected) {
    EXPECT_THAT(std::string(status.message()), HasSubstr(part));
  }
}

INSTANTIATE_TEST_SUITE_P(
    All, ConfigRanges,
    ::testing::Values(
        BadConfig{
            "Http", [](auto* c) { c->set_http_address("7475"); }, {"http_address", "host:port"}},
        BadConfig{"HttpOpenWithoutAddress",
                  [](auto* c) { c->set_insecure_http(true); },
                  {"insecure_http", "http_address", "0.0.0.0:7475"}},
        BadConfig{"HttpOnTheControlPort",
                  [](auto* c) { c->set_http_address("127.0.0.1:7473"); },
                  {"http_address", "another port"}},
        BadConfig{"Listen",
                  [](auto* c) { c->set_listen_address("nowhere"); },
                  {"listen_address", "nowhere", "host:port"}},
        BadConfig{"Advertise",
                  [](auto* c) { c->set_advertise_address("a b:1"); },
                  {"advertise_address", "a b:1"}},
        BadConfig{"AdvertisePort",
                  [](auto* c) { c->set_advertise_address("host:0"); },
                  {"advertise_address", "host:0", "1 to 65535"}},
        BadConfig{"AdvertiseWildcard",
                  [](auto* c) { c->set_advertise_address("0.0.0.0:7473"); },
                  {"advertise_address", "own address"}},
        BadConfig{"ListenWildcard",
                  [](auto* c) {
                    c->set_listen_address("[::]:7473");
                    c->set_insecure_plaintext(true);
                  },
                  {"listen_address", "[::]:7473", "set advertise_address"}},
        BadConfig{"Seed",
                  [](auto* c) {
                    c->add_seeds("good:1");
                    c->add_seeds("bad");
                  },
                  {"seeds[1]", "bad"}},
        BadConfig{"Plaintext",
                  [](auto* c) { c->set_listen_address("10.0.0.1:7473"); },
                  {"listen_address", "insecure_plaintext: true"}},
        BadConfig{"TlsWithoutAKey",
                  [](auto* c) { c->mutable_tls()->set_certificate_file("/c"); },
                  {"tls.private_key_file", "missing"}},
        BadConfig{"TlsAndPlaintext",
                  [](auto* c) {
                    c->mutable_tls();
                    c->set_insecure_plaintext(true);
                  },
                  {"insecure_plaintext", "tls", "remove one"}},
        BadConfig{"SocketTooLong",
                  [](auto* c) { c->set_attach_socket("/" + std::string(107, 'a')); },
                  {"attach_socket", "108", "107"}},
        BadConfig{"DataPorts",
                  [](auto* c) { c->mutable_transport()->set_data_ports("7483-7474"); },
                  {"transport.data_ports", "7483-7474", "1 to 65535"}},
        BadConfig{"DataPortOfControl",
                  [](auto* c) { c->mutable_transport()->set_data_ports("7473"); },
                  {"transport.data_ports", "7473", "listen_address"}},
        BadConfig{"Paths",
                  [](auto* c) { c->mutable_transport()->add_paths("udp"); },
                  {"transport.paths[0]", "udp", "rdma, tcp, stream"}},
        BadConfig{"EncryptionWithoutCertificate",
                  [](auto* c) { c->mutable_transport()->set_require_encryption(true); },
                  {"transport.require_encryption", "no certificate", "--tls"}},
        BadConfig{"EncryptionAndRdma",
                  [](auto* c) {
                    c->mutable_tls()->set_token_file("/t");
                    c->mutable_transport()->set_require_encryption(true);
                    c->mutable_transport()->set_trusted_fabric(true);
                  },
                  {"transport.trusted_fabric", "require_encryption", "remove one"}},
        BadConfig{"TokenAndCertificate",
                  [](auto* c) {
                    c->mutable_tls()->set_token_file("/t");
                    c->mutable_tls()->set_certificate_file("/c");
                  },
                  {"tls.token_file", "tls.certificate_file", "either"}},
        BadConfig{"Relay",
                  [](auto* c) { c->mutable_limits()->set_relay_mbit_max(1'000'001); },
                  {"limits.relay_mbit_max", "1000001", "0 to 1000000"}},
        BadConfig{"Runs",
                  [](auto* c) { c->mutable_limits()->set_runs_max(1025); },
                  {"limits.runs_max", "1025", "1 to 1024"}},
        BadConfig{"Replicas",
                  [](auto* c) { c->mutable_limits()->set_replicas_max(2000); },
                  {"limits.replicas_max", "2000", "1 to 1024"}},
        BadConfig{"Segments",
                  [](auto* c) { c->mutable_limits()->set_segments_max(65537); },
                  {"limits.segments_max", "65537", "1 to 65536"}},
        BadConfig{"Arena",
                  [](auto* c) { c->mutable_limits()->set_arena_bytes_max(4096); },
                  {"limits.arena_bytes_max", "4096", "1 MiB"}},
        BadConfig{"Nodes",
                  [](auto* c) { c->mutable_limits()->set_nodes_max(4097); },
                  {"limits.nodes_max", "4097", "1 to 4096"}},
        BadConfig{"Sends",
                  [](auto* c) { c->mutable_limits()->set_sends_per_peer_max(65); },
                  {"limits.sends_per_peer_max", "65", "1 to 64"}},
        BadConfig{"Watchers",
                  [](auto* c) { c->mutable_limits()->set_watchers_max(4097); },
                  {"limits.watchers_max", "4097", "1 to 4096", "default 256"}},
        BadConfig{"SyncShort",
                  [](auto* c) { c->mutable_membership()->set_sync_interval_ms(49); },
                  {"membership.sync_interval_ms", "49", "50 to 60000"}},
        BadConfig{"SyncLong",
                  [](auto* c) { c->mutable_membership()->set_sync_interval_ms(60001); },
                  {"membership.sync_interval_ms", "60001"}},
        BadConfig{"DrainTooLong",
                  [](auto* c) { c->set_drain_deadline_ms(3'600'001); },
                  {"drain_deadline_ms", "3600001", "100 to 3600000"}},
        BadConfig{"GpuSnapshots",
                  [](auto* c) { c->set_gpu_snapshots(static_cast<v1::GpuSnapshots>(9)); },
                  {"gpu_snapshots", "9", "GPU_SNAPSHOTS_RDMA"}},
        BadConfig{"DetectionTargetTooShort",
                  [](auto* c) { c->mutable_membership()->set_detection_target_ms(499); },
                  {"membership.detection_target_ms", "499", "500 to 60000"}},
        BadConfig{"Transport",
                  [](auto* c) { c->mutable_transport()->set_kind("tcp"); },
                  {"transport.kind", "tcp", "ucx, loopback"}},
        BadConfig{"Device",
                  [](auto* c) { c->mutable_transport()->add_devices("eth0,eth1"); },
                  {"transport.devices[0]", "eth0,eth1"}},
        BadConfig{"Level",
                  [](auto* c) { c->mutable_log()->set_level(static_cast<v1::Log::Level>(9)); },
                  {"log.level", "9", "LEVEL_WARNING"}},
        BadConfig{"Format",
                  [](auto* c) { c->mutable_log()->set_format(static_cast<v1::Log::Format>(7)); },
                  {"log.format", "7", "FORMAT_JSON"}},
        BadConfig{"ZeroByte",
                  [](auto* c) { c->set_state_directory(std::string("/a\0b", 4)); },
                  {"state_directory", "zero byte"}}),
    [](const auto& info) { return info.param.name; });

TEST(ConfigLimits, EndsAreAllowed) {
  v1::DaemonConfig config = ApplyDefaults({});
  config.mutable_limits()->set_runs_max(1024);
  config.mutable_limits()->set_segments_max(65536);
  config.mutable_limits()->set_arena_bytes_max(uint64_t{1} << 20);
  config.mutable_membership()->set_sync_interval_ms(50);
  config.set_attach_socket("/" + std::string(106, 'a'));
  config.set_listen_address("10.0.0.1:0");
  config.set_insecure_plaintext(true);
  EXPECT_TRUE(ValidateConfig(config).ok()) << ValidateConfig(config);
}

}  // namespace
}  // namespace weightmesh
