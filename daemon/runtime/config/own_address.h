// Own addresses: turns host names in this daemon's own addresses into numbers. Any thread; blocks
// while it looks up names.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

struct OwnAddresses {
  std::string listen;     // listen_address: "10.0.0.1:7473"
  std::string advertise;  // advertise_address; empty if that is empty
  // The address whose network interface carries the segments. Empty: the transport chooses.
  std::string data_ip;
  bool is_translated = false;  // the advertised address is on no interface of this machine
  std::string warning;  // why other machines may not reach this one, and what to do; empty: none
};

// Looks up names and addresses on this machine.
struct HostNames {
  // The addresses of a host, as numbers, or an error.
  std::function<absl::StatusOr<std::vector<std::string>>(const std::string& host)> look_up;
  // Whether an interface of this machine has the address.
  std::function<bool(const std::string& ip)> is_own;
};

// `config` went through ValidateConfig. A host name stands for its address on this machine; an
// address that other machines can reach is better than loopback. If this machine has no such
// address for the advertised name, the name is used as it is, since other daemons may find another
// address for it. Unavailable: a name cannot be looked up; the message names the field.
absl::StatusOr<OwnAddresses> FindOwnAddresses(const v1::DaemonConfig& config,
                                              const HostNames& names);

}  // namespace weightmesh
