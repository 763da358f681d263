// Finds the setting that names the devices, and checks that UCX uses them.
#include "daemon/transport/ucx/wanted_devices.h"

#include <algorithm>

#include "absl/algorithm/container.h"
#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "daemon/transport/ucx/network_device.h"

namespace weightmesh {
namespace {

constexpr absl::string_view kNetDevices = "UCX_NET_DEVICES";

// Newer releases of UCX take "^eth0" and "mlx5_[0-3]".
bool IsPattern(absl::string_view devices) {
  return devices.find_first_of("^[*") != absl::string_view::npos;
}

std::vector<std::string> Split(absl::string_view devices) {
  return absl::StrSplit(devices, ',', absl::SkipEmpty());
}

bool IsNetworkTransport(absl::string_view name) {
  return absl::c_any_of(std::vector<absl::string_view>{"tcp", "rc", "dc", "ud", "srd", "ugni"},
                        [&](absl::string_view prefix) { return absl::StartsWith(name, prefix); });
}

// UCX names an RDMA device with its port; a user may leave the port out.
bool IsDevice(absl::string_view device, absl::string_view wanted) {
  return device == wanted || absl::StartsWith(device, absl::StrCat(wanted, ":"));
}

std::string DescribeLane(const UcxLane& lane) {
  return absl::StrCat(lane.device, " (", lane.transport, ")");
}

}  // namespace

absl::StatusOr<WantedDevices> FindWantedDevices(const UcxOptions& options, const UcxSettings& user,
                                                const std::string& sys_root) {
  WantedDevices wanted;
  const bool by_user = user.count(std::string(kNetDevices)) > 0;
  wanted.list = by_user ? ValueOf(user, kNetDevices) : options.network_devices;
  wanted.setting = by_user ? Describe(user, kNetDevices) : "transport.devices (--device)";
  if (by_user || !wanted.list.empty()) {
    if (IsPattern(wanted.list)) return wanted;
    if (wanted.list == "all") {
      // UCX may use all devices. If the control address belongs to an interface, UCX must use that
      // one.
      wanted.names = Split(NetworkDevicesOf(options.control_ip, sys_root).value_or(""));
      return wanted;
    }
    wanted.list = WithRdmaPorts(wanted.list, sys_root);
    wanted.names = Split(wanted.list);
    if (absl::Status there = CheckNetworkDevices(wanted.list, sys_root); !there.ok()) {
      return absl::Status(there.code(), absl::StrCat(wanted.setting, ": ", there.message(),
                                                     ", or leave the setting out"));
    }
    return wanted;
  }
  const absl::StatusOr<std::string> found = NetworkDevicesOf(options.control_ip, sys_root);
  if (!found.ok()) return found.status();
  wanted.list = *found;
  wanted.names = Split(*found);
  wanted.setting = absl::StrCat("the address ", options.control_ip);
  return wanted;
}

NetworkReadiness ReadinessOf(const WantedDevices& wanted, const std::string& sys_root) {
  NetworkReadiness readiness;
  std::vector<std::string> lacking;
  for (const std::string& device : wanted.names) {
    const std::string lacks = WhyDeviceIsNotReady(device, sys_root);
    if (!lacks.empty()) lacking.push_back(absl::StrCat("network device ", device, " ", lacks));
  }
  readiness.any_ready = lacking.size() < wanted.names.size() || wanted.names.empty();
  if (!lacking.empty()) {
    readiness.lacks = absl::StrCat(absl::StrJoin(lacking, ", "), " (", wanted.setting, ")");
  }
  return readiness;
}

std::vector<UcxLane> NetworkLanes(absl::string_view print_info) {
  std::vector<UcxLane> lanes;
  for (const absl::string_view line : absl::StrSplit(print_info, '\n')) {
    if (!absl::StrContains(line, " resource ")) continue;
    const std::vector<std::string> words = absl::StrSplit(line, ' ', absl::SkipEmpty());
    const size_t slash = words.back().find('/');
    if (slash == std::string::npos || !IsNetworkTransport(words.back())) continue;
    lanes.push_back({words.back().substr(0, slash), words.back().substr(slash + 1)});
  }
  return lanes;
}

absl::Status CheckInUse(const WantedDevices& wanted, const std::vector<UcxLane>& used,
                        const UcxSettings& settings) {
  const bool any = absl::c_any_of(used, [&](const UcxLane& lane) {
    return wanted.names.empty() || absl::c_any_of(wanted.names, [&](const std::string& name) {
             return IsDevice(lane.device, name);
           });
  });
  if (any) return absl::OkStatus();
  const std::string tls = ValueOf(settings, "UCX_TLS");
  return absl::FailedPreconditionError(absl::StrCat(
      "UCX does not use ",
      wanted.names.empty() ? "any network device"
                           : absl::StrCat("network device ", absl::StrJoin(wanted.names, ",")),
      ", as ", wanted.setting, " asks for, so no data would arrive; it uses ",
      used.empty() ? "no network at all"
                   : absl::StrJoin(
                         used, ", ",
                         [](auto* text, auto& lane) { absl::StrAppend(text, DescribeLane(lane)); }),
      tls.empty() ? "; name another device (transport.devices, --device)"
                  : absl::StrCat("; unset ", Describe(settings, "UCX_TLS"),
                                 ", or let it include tcp or a transport of that device")));
}

}  // namespace weightmesh
