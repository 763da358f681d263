// Finds the path of a UCX endpoint, and the reason why it is not a faster one. Pure, any thread.
#pragma once

#include <string>
#include <vector>

#include "absl/strings/string_view.h"

namespace weightmesh {

// The transport and device of an endpoint's bulk data.
struct UcxLane {
  std::string transport;  // "tcp", "rc_mlx5"; empty: not found
  std::string device;     // "lo", "mlx5_0:1"
};

// Whether the transport of a UcxLane uses RDMA.
bool IsRdma(absl::string_view transport);

// Reads the text of ucp_ep_print_info: returns the lane marked rma_bw, or else am_bw, or else am.
// Leaves out those that carry GPU memory only (cuda_ipc).
UcxLane BulkLane(absl::string_view print_info);

// Reads the text of ucp_mem_print_info about GPU memory. Returns false if it names the places where
// the memory is registered, and none of them is an RDMA device of `lanes`.
bool ReachesGpuMemory(absl::string_view print_info, const std::vector<UcxLane>& lanes);

// For people: the state of a link over whose `lane` no frame has arrived.
std::string NothingHasCome(const UcxLane& lane);

// Facts that decide which paths UCX can use.
struct PathFacts {
  std::vector<std::string> rdma_devices;  // of this host
  std::string network_devices;            // allowed to UCX; empty: all
  std::string transports;                 // UCX_TLS; empty: UCX's default
  std::string ucx_version;                // "1.13.1"
  bool same_host = false;                 // both ends are on this host
};

// Why `lane` is not faster, for people; empty for RDMA and shared memory.
std::string WhyNotFaster(const UcxLane& lane, const PathFacts& facts);

}  // namespace weightmesh
