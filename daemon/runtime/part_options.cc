// One function for each part.
#include "daemon/runtime/part_options.h"

#include <spdlog/spdlog.h>
#include <sys/utsname.h>

#include <utility>

#include "daemon/control/base/address.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/runtime/seed_resolver.h"

namespace weightmesh {

SchemaLimits SchemaLimitsOf(const v1::Limits& limits) {
  SchemaLimits schema_limits;
  schema_limits.segments_max = limits.segments_max();
  return schema_limits;
}

ArenaLimit ArenaLimitOf(const v1::Limits& limits) {
  // The configuration holds the default as a number. A refusal must name the limit behind it.
  ArenaLimit standard = DefaultArenaLimit();
  if (limits.arena_bytes_max() == 0 || limits.arena_bytes_max() == standard.bytes) return standard;
  return ArenaLimit{limits.arena_bytes_max(), "limits.arena_bytes_max"};
}

ServerOptions ServerOptionsOf(const v1::Limits& limits, std::shared_ptr<Gatekeeper> gatekeeper) {
  ServerOptions options;
  options.watches.watchers_max = limits.watchers_max();
  options.gatekeeper = std::move(gatekeeper);
  return options;
}

std::vector<std::string> SeedsOf(const v1::DaemonConfig& config, bool named) {
  std::vector<std::string> seeds;
  for (const std::string& seed : config.seeds()) {
    if (IsNamedSeed(seed) == named) seeds.push_back(seed);
  }
  return seeds;
}

NodeCoreOptions CoreOptions(const v1::DaemonConfig& config, const NodeInfo& self) {
  NodeCoreOptions options;
  options.self = self;
  if (utsname system{}; uname(&system) == 0) {
    options.host_name = CleanText(system.nodename, kHostNameBytesMax);
  }
  options.site = config.site();
  options.equal_shares = config.equal_shares();
  options.seeds = SeedsOf(config, /*named=*/false);
  options.sync_interval = absl::Milliseconds(config.membership().sync_interval_ms());
  options.detection_target = absl::Milliseconds(config.membership().detection_target_ms());
  options.runs_max = config.limits().runs_max();
  options.replicas_max = config.limits().replicas_max();
  options.segments_max = config.limits().segments_max();
  options.nodes_max = config.limits().nodes_max();
  options.sends_per_peer_max = config.limits().sends_per_peer_max();
  return options;
}

StreamOptions StreamOptionsOf(const NodeInfo& self, PeerClient* peers, bool encrypted) {
  StreamOptions options;
  options.dial = [self, peers](NodeId node, const std::string& target) {
    return peers->OpenPipe(target, PipeRequest{self, node});
  };
  options.address = self.control_address;
  options.encrypted = encrypted;
  options.on_copy_failed = [](const std::string& reason) {
    spdlog::error("{}; if this goes on, look at nvidia-smi and restart weightmeshd", reason);
  };
  return options;
}

std::string InnerAddress(const std::string& listen_address,
                         const std::vector<std::string>& data_listeners) {
  HostPort inner = *ParseHostPort(listen_address);
  for (const std::string& listener : data_listeners) {
    const absl::StatusOr<HostPort> data = ParseHostPort(listener);
    if (IsWildcardHost(inner.host) && data.ok() && !IsLoopbackHost(data->host))
      inner.host = data->host;
  }
  return FormatHostPort(inner);
}

}  // namespace weightmesh
