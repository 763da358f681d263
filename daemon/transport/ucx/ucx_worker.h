// UcxWorker: one UCX context with one worker, and the file descriptors on which its thread sleeps.
//
// After New, only one thread may use it, unless a method says otherwise.
#pragma once

#include <ucp/api/ucp.h>

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "cuda/gpu_context.h"
#include "daemon/transport/transport.h"
#include "daemon/transport/ucx/path_report.h"
#include "daemon/transport/ucx/traits.h"
#include "daemon/transport/ucx/ucx_settings.h"
#include "daemon/transport/ucx/ucx_transport.h"

namespace weightmesh {

// "<what>: <UCX's text>", with a code that tells the caller what can be done.
absl::Status UcxError(absl::string_view what, ucs_status_t status);

class UcxWorker {
 public:
  // `network_devices` as in UCX_NET_DEVICES; empty: UCX's default. `data_port`: the TCP port to
  // listen on; 0: UCX chooses one. These two replace the user's settings, and so must follow from
  // them. The user's settings win over all our other defaults.
  static absl::StatusOr<std::unique_ptr<UcxWorker>> New(const std::string& network_devices,
                                                        uint16_t data_port = 0,
                                                        UcxNetwork network = UcxNetwork::kAny);
  // Destroys the worker and the context. Before that, call CloseWorker() and then unmap all memory.
  ~UcxWorker();
  UcxWorker(const UcxWorker&) = delete;
  UcxWorker& operator=(const UcxWorker&) = delete;

  ucp_worker_h handle() const { return worker_; }
  // The address for other workers; ParseWorkerAddress reads it.
  const std::string& address() const { return address_; }
  // Settings of the user and ours.
  const UcxSettings& settings() const { return settings_; }
  // The transports and devices that reach other hosts.
  const std::vector<UcxLane>& network_lanes() const { return network_lanes_; }
  // The addresses where TCP listens: "10.0.0.1:7474".
  const std::vector<std::string>& listeners() const { return listeners_; }
  const std::string& version() const { return version_; }
  const UcxTraits& traits() const { return traits_; }

  // Returns true if UCX has done any work.
  bool Progress() { return ucp_worker_progress(worker_) != 0; }

  // Sleeps until the worker has work, Wake() is called or `timeout_ms` have passed. Returns at once
  // if there is work already.
  void Sleep(int timeout_ms);
  // Any thread.
  void Wake();

  // Any thread, also while another one uses the worker, since UCX registers memory with the
  // context. May take seconds. FailedPrecondition: UCX cannot move GPU memory.
  absl::StatusOr<ucp_mem_h> Map(const MemoryRegion& memory);
  // The context of the GPU whose memory was mapped first; null before. UCX needs one in every
  // thread that calls it. Any thread.
  const GpuContext* gpu() const { return gpu_.load(std::memory_order_acquire); }
  void Unmap(ucp_mem_h memory);
  // Whether an RDMA device reads and writes GPU memory by itself. If not, UCX copies it through
  // host memory. Any thread. REQUIRES: GPU memory was mapped.
  bool RdmaReachesGpus() const;

  // Ends all communication; only Unmap may follow.
  void CloseWorker();

 private:
  UcxWorker() = default;
  absl::Status CheckGpuSupport() const;
  absl::StatusOr<ucp_mem_h> MapAs(const MemoryRegion& memory, ucs_memory_type_t type);
  absl::Status Configure(ucp_config_t* config, const std::string& network_devices,
                         uint16_t data_port, UcxNetwork network);
  absl::Status OpenContext(const std::string& network_devices, uint16_t data_port,
                           UcxNetwork network);
  absl::Status OpenWorker();
  absl::Status OpenDescriptors();

  UcxSettings settings_;
  std::vector<UcxLane> network_lanes_;
  std::vector<std::string> listeners_;
  std::string version_;
  std::string address_;
  ucp_context_h context_ = nullptr;
  ucp_worker_h worker_ = nullptr;
  bool has_cuda_ = false;
  bool is_new_enough_for_cuda_ = false;
  UcxTraits traits_;
  std::atomic<const GpuContext*> gpu_{nullptr};  // owned
  int epoll_fd_ = -1;
  int wake_fd_ = -1;
};

// The UCX address inside the address() of another daemon's worker, as a view into `address`.
// InvalidArgument if it is incomplete, damaged or not such an address.
absl::StatusOr<absl::string_view> ParseWorkerAddress(absl::string_view address);

ucs_memory_type_t UcxMemoryType(MemoryKind kind);

}  // namespace weightmesh
