// Reads the system's interfaces and /sys.
#include "daemon/transport/ucx/network_device.h"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <system_error>
#include <utility>

#include "absl/algorithm/container.h"
#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "absl/strings/strip.h"

namespace weightmesh {
namespace {

// The kernel's limit (MAX_NEST_DEV).
constexpr int kStackedInterfacesMax = 8;

// The 4 or 16 bytes of an address, without its scope; empty if `text` is not an address.
std::string ParseAddress(const std::string& text) {
  const std::string host = text.substr(0, text.find('%'));
  unsigned char bytes[16];
  for (const auto& [family, size] : {std::pair{AF_INET, 4}, std::pair{AF_INET6, 16}}) {
    if (inet_pton(family, host.c_str(), bytes) == 1) {
      return std::string(reinterpret_cast<char*>(bytes), static_cast<size_t>(size));
    }
  }
  return "";
}

std::string BytesOf(const sockaddr* address) {
  if (address == nullptr) return "";
  if (address->sa_family == AF_INET) {
    const auto* v4 = reinterpret_cast<const sockaddr_in*>(address);
    return std::string(reinterpret_cast<const char*>(&v4->sin_addr), 4);
  }
  if (address->sa_family == AF_INET6) {
    const auto* v6 = reinterpret_cast<const sockaddr_in6*>(address);
    return std::string(reinterpret_cast<const char*>(&v6->sin6_addr), 16);
  }
  return "";
}

// All of 127.0.0.0/8 is local, though the interface has only one of these addresses.
bool IsLoopback(const std::string& bytes) {
  if (bytes.size() == 4) return bytes[0] == 127;
  return bytes == std::string(15, '\0') + '\1';
}

// The interfaces of this host with their addresses. If the system refuses to list them, list() is
// null and errno is set.
class Interfaces {
 public:
  Interfaces() {
    if (getifaddrs(&list_) != 0) list_ = nullptr;
  }
  ~Interfaces() {
    if (list_ != nullptr) freeifaddrs(list_);
  }
  Interfaces(const Interfaces&) = delete;
  Interfaces& operator=(const Interfaces&) = delete;
  const ifaddrs* list() const { return list_; }

 private:
  ifaddrs* list_ = nullptr;
};

std::vector<std::string> Entries(const std::string& folder) {
  std::vector<std::string> names;
  std::error_code error;
  for (const auto& entry : std::filesystem::directory_iterator(folder, error)) {
    names.push_back(entry.path().filename().string());
  }
  std::sort(names.begin(), names.end());
  return names;
}

// The folder of an RDMA port ("mlx5_0:1"), or of port 1 if the name has none.
std::string FolderOfRdmaPort(const std::string& device, const std::string& sys_root) {
  const size_t colon = device.find(':');
  return absl::StrCat(sys_root, "/class/infiniband/", device.substr(0, colon), "/ports/",
                      colon == std::string::npos ? "1" : device.substr(colon + 1));
}

void AddNew(const std::vector<std::string>& names, std::vector<std::string>* list) {
  for (const std::string& name : names) {
    if (!absl::c_linear_search(*list, name)) list->push_back(name);
  }
}

// Empty if `device` is not an RDMA device.
std::vector<std::string> PortsOfDevice(const std::string& device, const std::string& sys_root) {
  std::vector<std::string> ports =
      Entries(absl::StrCat(sys_root, "/class/infiniband/", device, "/ports"));
  for (std::string& port : ports) port = absl::StrCat(device, ":", port);
  return ports;
}

std::vector<std::string> PortsOnHardwareOf(const std::string& interface,
                                           const std::string& sys_root) {
  const std::string folder = sys_root + "/class/net/" + interface;
  unsigned port = 0;  // of the hardware, counted from 0; RDMA counts from 1
  std::ifstream(folder + "/dev_port") >> port;
  std::vector<std::string> ports;
  for (const std::string& device : Entries(folder + "/device/infiniband")) {
    const std::string own = absl::StrCat(device, ":", port + 1);
    const bool has_port = std::filesystem::exists(FolderOfRdmaPort(own, sys_root));
    ports.push_back(has_port ? own : absl::StrCat(device, ":1"));
  }
  return ports;
}

std::vector<std::string> PortsWithAddressOf(const std::string& interface,
                                            const std::string& sys_root) {
  std::vector<std::string> ports = RdmaPorts(sys_root);
  std::erase_if(ports, [&](const std::string& port) {
    return !absl::c_linear_search(InterfacesOfRdmaPort(port, sys_root), interface);
  });
  return ports;
}

// A container sees all devices in /sys, but has only the files in /dev that it was given.
std::string WhyVerbsAreClosed(const std::string& port, const std::string& sys_root,
                              const std::string& dev_root) {
  const std::string folder = sys_root + "/class/infiniband_verbs/";
  for (const std::string& entry : Entries(folder)) {
    std::string device;
    std::ifstream(folder + entry + "/ibdev") >> device;
    if (device != port.substr(0, port.find(':'))) continue;
    const std::string file = absl::StrCat(dev_root, "/infiniband/", entry);
    if (access(file.c_str(), R_OK | W_OK) == 0) return "";
    const int error = errno;
    return absl::StrCat("needs ", file, ": ", strerror(error),
                        "; give that device to this container or user");
  }
  return "is closed to programs; load the kernel module ib_uverbs";
}

std::vector<std::string> InterfacesBelow(const std::string& interface,
                                         const std::string& sys_root) {
  std::vector<std::string> below;
  for (const std::string& entry : Entries(sys_root + "/class/net/" + interface)) {
    absl::string_view name = entry;
    if (absl::ConsumePrefix(&name, "lower_")) below.emplace_back(name);
  }
  return below;
}

}  // namespace

absl::StatusOr<std::string> NetworkDevicesOf(const std::string& control_ip,
                                             const std::string& sys_root) {
  if (control_ip.empty()) return "";
  const std::string wanted = ParseAddress(control_ip);
  if (wanted.empty()) {
    return absl::InvalidArgumentError(absl::StrCat(
        "'", control_ip, "' is not an IPv4 or IPv6 address; give the control address as numbers"));
  }
  if (wanted.find_first_not_of('\0') == std::string::npos) return "";

  const Interfaces interfaces;
  if (interfaces.list() == nullptr) {
    return absl::UnavailableError(absl::StrCat(
        "cannot list the network interfaces: ", strerror(errno), "; name the network devices"));
  }
  std::vector<std::string> known;
  for (const ifaddrs* entry = interfaces.list(); entry != nullptr; entry = entry->ifa_next) {
    const std::string bytes = BytesOf(entry->ifa_addr);
    if (bytes == wanted || (IsLoopback(wanted) && IsLoopback(bytes))) {
      std::vector<std::string> devices = RdmaPortsOf(entry->ifa_name, sys_root);
      devices.push_back(entry->ifa_name);
      return absl::StrJoin(devices, ",");
    }
    if (!bytes.empty()) known.push_back(entry->ifa_name);
  }
  std::sort(known.begin(), known.end());
  known.erase(std::unique(known.begin(), known.end()), known.end());
  return absl::NotFoundError(
      absl::StrCat("no network interface of this host owns the control address ", control_ip,
                   "; correct that address, or name the network devices (interfaces with an "
                   "address: ",
                   absl::StrJoin(known, ", "), ")"));
}

absl::Status CheckNetworkDevices(absl::string_view devices, const std::string& sys_root) {
  std::vector<std::string> known = Entries(sys_root + "/class/net");
  for (const std::string& device : RdmaDevices(sys_root)) known.push_back(device);
  for (const absl::string_view device : absl::StrSplit(devices, ',')) {
    // An RDMA port is device:port. The name of an interface may also contain a colon (an alias).
    const std::string name(device.substr(0, device.find(':')));
    const bool exists = device == "all" || absl::c_linear_search(known, std::string(device)) ||
                        absl::c_linear_search(known, name);
    if (!exists) {
      return absl::NotFoundError(absl::StrCat("network device '", device,
                                              "' is not on this host; choose among ",
                                              absl::StrJoin(known, ", ")));
    }
  }
  return absl::OkStatus();
}

std::string WhyDeviceIsNotReady(const std::string& device, const std::string& sys_root) {
  if (IsRdmaDevice(device, sys_root)) {
    std::string state;  // "4: ACTIVE"
    std::getline(std::ifstream(FolderOfRdmaPort(device, sys_root) + "/state"), state);
    return state.empty() || absl::StrContains(state, "ACTIVE")
               ? ""
               : absl::StrCat("is not active (state ", state, ")");
  }
  const Interfaces interfaces;
  unsigned flags = 0;
  bool has_ip = false;
  for (const ifaddrs* entry = interfaces.list(); entry != nullptr; entry = entry->ifa_next) {
    if (device != entry->ifa_name) continue;
    flags |= entry->ifa_flags;
    has_ip = has_ip || !BytesOf(entry->ifa_addr).empty();
  }
  if ((flags & IFF_UP) == 0) return "is down";
  if ((flags & IFF_RUNNING) == 0) return "has no carrier";
  return has_ip ? "" : "has no IP address";
}

absl::Status CheckRdmaPorts(const std::vector<std::string>& ports, const std::string& sys_root,
                            const std::string& dev_root) {
  std::vector<std::string> problems;
  for (const std::string& port : ports) {
    std::string problem = WhyDeviceIsNotReady(port, sys_root);
    if (!problem.empty()) problem += "; connect it, and restart weightmeshd";
    if (problem.empty()) problem = WhyVerbsAreClosed(port, sys_root, dev_root);
    if (problem.empty()) return absl::OkStatus();
    problems.push_back(absl::StrCat("RDMA port ", port, " ", problem));
  }
  return absl::FailedPreconditionError(absl::StrJoin(problems, ". "));
}

uint64_t SpeedOfDevice(const std::string& device, const std::string& sys_root) {
  double gigabits = 0;
  std::ifstream(FolderOfRdmaPort(device, sys_root) + "/rate") >> gigabits;  // "100 Gb/sec (4X EDR)"
  if (gigabits > 0) return static_cast<uint64_t>(1000 * gigabits);
  const std::string folder = absl::StrCat(sys_root, "/class/net/", device);
  int64_t megabits = 0;  // -1: the driver does not know
  if (std::filesystem::exists(folder + "/device")) std::ifstream(folder + "/speed") >> megabits;
  return megabits > 0 ? static_cast<uint64_t>(megabits) : 0;
}

std::vector<std::string> RdmaDevices(const std::string& sys_root) {
  return Entries(sys_root + "/class/infiniband");
}

std::vector<std::string> RdmaPorts(const std::string& sys_root) {
  std::vector<std::string> ports;
  for (const std::string& device : RdmaDevices(sys_root)) {
    for (const std::string& port : PortsOfDevice(device, sys_root)) ports.push_back(port);
  }
  return ports;
}

bool IsRdmaDevice(const std::string& name, const std::string& sys_root) {
  return absl::c_linear_search(RdmaDevices(sys_root), name.substr(0, name.find(':')));
}

std::string WithRdmaPorts(absl::string_view devices, const std::string& sys_root) {
  std::vector<std::string> names;
  for (const absl::string_view device : absl::StrSplit(devices, ',', absl::SkipEmpty())) {
    std::vector<std::string> ports = PortsOfDevice(std::string(device), sys_root);
    if (ports.empty()) ports.emplace_back(device);
    AddNew(ports, &names);
  }
  return absl::StrJoin(names, ",");
}

// A RoCE port has a table of addresses. For each entry in use the kernel names the interface.
std::vector<std::string> InterfacesOfRdmaPort(const std::string& port,
                                              const std::string& sys_root) {
  const std::string table = FolderOfRdmaPort(port, sys_root) + "/gid_attrs/ndevs/";
  std::vector<std::string> interfaces;
  for (const std::string& entry : Entries(table)) {
    std::string name;
    if (std::ifstream(table + entry) >> name) AddNew({name}, &interfaces);
  }
  return interfaces;
}

std::vector<std::string> RdmaPortsOf(const std::string& interface, const std::string& sys_root) {
  // An address with a label has the interface "eth0:label".
  std::vector<std::string> level = {interface.substr(0, interface.find(':'))};
  std::vector<std::string> ports;
  for (int depth = 0; depth < kStackedInterfacesMax && ports.empty(); ++depth) {
    std::vector<std::string> below;
    for (const std::string& name : level) {
      AddNew(PortsOnHardwareOf(name, sys_root), &ports);
      AddNew(PortsWithAddressOf(name, sys_root), &ports);
      AddNew(InterfacesBelow(name, sys_root), &below);
    }
    level = std::move(below);
  }
  return ports;
}

}  // namespace weightmesh
