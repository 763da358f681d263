// UcxTransport: moves segments between daemons over UCX: by RDMA if the hardware has it, else by
// TCP.
//
// One data thread owns the UCX worker and all endpoints. The methods of Transport post commands to
// it, and it calls the sink. For a pull, the reader sends an active message without data. The
// source answers with the data, which goes by rendezvous from its registered memory directly into
// the landing memory; over TCP it is pushed in pieces (pushes.cc). A daemon answers over its own
// endpoint to the peer, never over UCX's automatic reply endpoint.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "daemon/transport/port_range.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

// The lanes that a transport may use, among those that the user's settings allow. A process may
// have one transport of each kind.
enum class UcxNetwork {
  kAny,   // UCX chooses for each peer
  kTcp,   // no RDMA lane
  kRdma,  // no TCP lane, and no TCP port
};

struct UcxOptions {
  // UCX devices to use, comma-separated, as in UCX_NET_DEVICES ("mlx5_0:1,eth0"). Empty: those of
  // the interface that owns `control_ip`.
  std::string network_devices;
  // This daemon's address on the control plane (IPv4 or IPv6, no port). Empty or a wildcard: UCX
  // chooses among all devices.
  std::string control_ip;
  // TCP listens on one of these ports. UCX_TCP_PORT_RANGE wins if the user has set it.
  PortRange data_ports = {};

  // Beyond these limits a Pull ends as kNoRoom and a Send as not sent, at once.
  size_t pulls_max = 16384;
  size_t sends_max = 16384;
  // Frames without data (requests, cancels, answers) that are being sent at once; one peer gets at
  // most its fair share (core/base/fair_share.h). Beyond the limit a Pull ends as kNoRoom, and a
  // cancel or answer is lost, as it could be on the network.
  size_t frames_max = 32768;
  // Answers that wait for the data thread; further answers are lost.
  size_t answers_max = 65536;
  // Open endpoints. To open one more, the transport closes the least recently used idle one. If
  // none is idle, the operation fails (a Pull ends as kNoRoom).
  size_t endpoints_max = 256;

  // Called on the data thread, once for each new reason, when received segments may not be visible
  // to a GPU; their pulls end as failed.
  std::function<void(const std::string& reason)> on_gpu_failed = {};

  UcxNetwork network = UcxNetwork::kAny;
};

class UcxTransport : public Transport {
 public:
  // For people: "UCX version", "network" (transports and their devices), "data port" (addresses
  // where TCP listens), and each UCX_* setting of this transport or the user, with its origin.
  virtual const std::map<std::string, std::string>& settings() const = 0;

  // What a peer must know of this transport for WhyUnfit: opaque text of less than 256 bytes.
  virtual std::string traits() const = 0;

  // Why this transport must not be connected to one with `their_traits`, for people; empty if the
  // two work together. Both sides come to the same result. Empty traits are those of an earlier
  // release, which always fit. Any thread.
  virtual std::string WhyUnfit(absl::string_view their_traits) const = 0;

  // Whether UCX uses an RDMA device.
  virtual bool has_rdma() const = 0;

  // Whether an RDMA device reads and writes GPU memory by itself, or none has been asked yet
  // because no GPU memory was registered. Any thread.
  virtual bool rdma_reaches_gpus() const = 0;

  // Any thread.
  virtual size_t endpoints_open() const = 0;
};

// Whether the devices that a transport would use can carry data.
struct NetworkReadiness {
  std::string lacks;  // "network device eth0 has no carrier (…)"; empty: all devices are ready
  bool any_ready = true;  // at least one device is ready, so the transport could start
};

// NotFound as for NewUcxTransport.
absl::StatusOr<NetworkReadiness> ReadinessOf(const UcxOptions& options);

// Opens UCX on the chosen devices. NotFound: this host does not have a device or the control
// address. ResourceExhausted: no data port is free. FailedPrecondition: UCX uses none of the
// devices. InvalidArgument: UCX refuses a setting. Unavailable: UCX cannot start. The messages say
// what to do. Unimplemented: the host, or the user's choice of devices and transports, has nothing
// of `options.network`; UCX was not opened.
//
// If the peer closes an idle endpoint, the link stays up, and OnLinkDown is not called. A
// Disconnect without force still delivers the frames that were sent before.
absl::StatusOr<std::unique_ptr<UcxTransport>> NewUcxTransport(const UcxOptions& options);

}  // namespace weightmesh
