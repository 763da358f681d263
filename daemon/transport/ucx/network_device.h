// Finds and checks the network devices of this host for UCX. Any thread.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"

namespace weightmesh {

// The value for UCX_NET_DEVICES that fits `control_ip`: the RDMA ports of the interface with that
// address, then the interface itself ("mlx5_0:1,eth0"). Empty if `control_ip` is empty or a
// wildcard. InvalidArgument if it is not an address, NotFound if no interface has it.
absl::StatusOr<std::string> NetworkDevicesOf(const std::string& control_ip,
                                             const std::string& sys_root = "/sys");

// Checks that each device of the comma-separated list is "all", an interface or an RDMA port of
// this host. NotFound names the missing one and the existing ones.
absl::Status CheckNetworkDevices(absl::string_view devices, const std::string& sys_root = "/sys");

// Why a device of this host cannot carry data now, for people: "has no carrier". Empty if there is
// no known reason.
std::string WhyDeviceIsNotReady(const std::string& device, const std::string& sys_root = "/sys");

// FailedPrecondition, with cause and cure, if this process can use none of the RDMA ports: they are
// not active, or their files in `dev_root` are missing or closed to it.
absl::Status CheckRdmaPorts(const std::vector<std::string>& ports,
                            const std::string& sys_root = "/sys",
                            const std::string& dev_root = "/dev");

// The speed that the device has negotiated, in Mbit/s. 0: unknown, as for virtual interfaces, which
// may report any number.
uint64_t SpeedOfDevice(const std::string& device, const std::string& sys_root = "/sys");

// RDMA devices of this host ("mlx5_0"), and their ports as UCX names them ("mlx5_0:1"); sorted.
std::vector<std::string> RdmaDevices(const std::string& sys_root = "/sys");
std::vector<std::string> RdmaPorts(const std::string& sys_root = "/sys");

// Whether `name` is an RDMA device of this host, with or without a port.
bool IsRdmaDevice(const std::string& name, const std::string& sys_root = "/sys");

// The comma-separated list, with each RDMA device that lacks a port replaced by its ports.
std::string WithRdmaPorts(absl::string_view devices, const std::string& sys_root = "/sys");

// The interfaces whose addresses an RDMA port has; none for InfiniBand.
std::vector<std::string> InterfacesOfRdmaPort(const std::string& port,
                                              const std::string& sys_root = "/sys");

// The RDMA ports that belong to an interface: those on its hardware, and those with one of its
// addresses. If there are none, those of the interfaces below it, as for a bond, VLAN or bridge.
std::vector<std::string> RdmaPortsOf(const std::string& interface,
                                     const std::string& sys_root = "/sys");

}  // namespace weightmesh
