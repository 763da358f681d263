// UcxTransport: chooses devices and ports, and posts the core's calls to the data thread.
#include "daemon/transport/ucx/ucx_transport.h"

#include <atomic>
#include <mutex>
#include <set>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/base/check.h"
#include "daemon/transport/ucx/command_queue.h"
#include "daemon/transport/ucx/data_port.h"
#include "daemon/transport/ucx/data_thread.h"
#include "daemon/transport/ucx/guards/locked_memory.h"
#include "daemon/transport/ucx/network_choice.h"
#include "daemon/transport/ucx/network_device.h"
#include "daemon/transport/ucx/traits.h"
#include "daemon/transport/ucx/ucx_settings.h"
#include "daemon/transport/ucx/ucx_worker.h"
#include "daemon/transport/ucx/wanted_devices.h"

namespace weightmesh {
namespace {

size_t CountRdmaPorts(const std::vector<UcxLane>& lanes) {
  std::set<std::string> ports;
  for (const UcxLane& lane : lanes) {
    if (IsRdma(lane.transport)) ports.insert(lane.device);
  }
  return ports.size();
}

uint64_t LockedBytesOf(const MemoryRegion& memory) {
  return memory.kind == MemoryKind::kHost ? memory.bytes : 0;
}

// Used on the core's thread; posts every call to the data thread.
class UcxTransportImpl final : public UcxTransport {
 public:
  UcxTransportImpl(std::unique_ptr<UcxWorker> worker, const UcxOptions& options)
      : rdma_ports_(CountRdmaPorts(worker->network_lanes())),
        settings_(SettingsToShow(*worker)),
        data_thread_(std::move(worker), options) {}

  ~UcxTransportImpl() override {
    if (state_ == State::kRunning) Stop();
  }

  absl::Status Start(TransportSink* sink) override {
    WEIGHTMESH_CHECK(state_ == State::kNew, "a transport was started twice");
    state_ = State::kRunning;
    data_thread_.Start(sink);
    return absl::OkStatus();
  }

  std::string address() const override { return data_thread_.worker().address(); }

  absl::Status CheckAddress(absl::string_view address) const override {
    return ParseWorkerAddress(address).status();
  }

  absl::Status Register(const MemoryRegion& memory) override {
    const uint64_t bytes = LockedBytesOf(memory);
    absl::Status registered =
        CheckLockedMemory({rdma_ports_, registered_bytes_ += bytes}, LockedBytesMax());
    if (registered.ok()) registered = data_thread_.Register(memory);
    if (!registered.ok()) registered_bytes_ -= bytes;
    if (registered.ok() && memory.kind == MemoryKind::kCuda && has_rdma()) {
      std::call_once(rdma_asked_,
                     [this] { rdma_reaches_gpus_ = data_thread_.worker().RdmaReachesGpus(); });
    }
    return registered;
  }

  void Unregister(const MemoryRegion& memory) override {
    data_thread_.Unregister(memory);
    registered_bytes_ -= LockedBytesOf(memory);
  }

  void Connect(const PeerLink& link) override {
    const uint64_t serial = data_thread_.tokens().Set(link.node, link.receive_token);
    data_thread_.Post(ConnectCommand{link, serial});
  }

  void Disconnect(NodeId node, bool force) override {
    if (force) data_thread_.tokens().Remove(node);
    data_thread_.Post(DisconnectCommand{node, force});
  }

  void Pull(const PullRequest& request, const MemoryRegion& landing) override {
    data_thread_.Post(PullCommand{request, landing});
  }
  void Cancel(RequestId request_id) override { data_thread_.Post(CancelCommand{request_id}); }
  void Answer(const PullAnswer& answer) override { data_thread_.Post(AnswerCommand{answer}); }
  void Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id) override {
    data_thread_.Post(SendCommand{answer, data, send_id});
  }

  std::vector<PathReport> Paths() const override { return data_thread_.Paths(); }
  uint64_t frames_refused() const override { return data_thread_.frames_refused(); }
  uint64_t answers_unasked() const override { return data_thread_.answers_unasked(); }
  uint64_t turns() const override { return data_thread_.turns(); }
  std::string traits() const override { return FormatTraits(data_thread_.worker().traits()); }
  std::string WhyUnfit(absl::string_view their_traits) const override {
    return WhyTraitsDoNotFit(data_thread_.worker().traits(), their_traits);
  }
  bool has_rdma() const override { return rdma_ports_ > 0; }
  bool rdma_reaches_gpus() const override { return rdma_reaches_gpus_; }
  size_t endpoints_open() const override { return data_thread_.endpoints_open(); }
  const std::map<std::string, std::string>& settings() const override { return settings_; }

  void Stop() override {
    WEIGHTMESH_CHECK(state_ == State::kRunning, "a transport that does not run was stopped");
    state_ = State::kStopped;
    data_thread_.Join();
  }

 private:
  enum class State { kNew, kRunning, kStopped };

  static std::map<std::string, std::string> SettingsToShow(const UcxWorker& worker) {
    std::map<std::string, std::string> shown;
    for (const auto& [name, setting] : worker.settings()) {
      shown[name] = absl::StrCat(setting.value, " (", setting.origin, ")");
    }
    shown["UCX version"] = worker.version();
    shown["network"] = absl::StrJoin(worker.network_lanes(), ", ", [](auto* text, auto& lane) {
      absl::StrAppend(text, lane.transport, "/", lane.device);
    });
    shown["data port"] = absl::StrJoin(worker.listeners(), ", ");
    return shown;
  }

  State state_ = State::kNew;
  const size_t rdma_ports_;
  std::atomic<uint64_t> registered_bytes_{0};  // of host memory
  std::once_flag rdma_asked_;
  std::atomic<bool> rdma_reaches_gpus_{true};
  const std::map<std::string, std::string> settings_;
  UcxDataThread data_thread_;
};

// The ports that the user allows, by UCX's setting or by ours, and the name of that setting.
struct AllowedPorts {
  PortRange range;
  std::string setting;
};

absl::StatusOr<AllowedPorts> AllowedPortsOf(const UcxOptions& options, const UcxSettings& user) {
  const std::string users = ValueOf(user, "UCX_TCP_PORT_RANGE");
  if (users.empty()) return AllowedPorts{options.data_ports, "transport.data_ports"};
  const std::string setting = Describe(user, "UCX_TCP_PORT_RANGE");
  if (users == "0") return AllowedPorts{{}, setting};
  const absl::StatusOr<PortRange> range = ParsePortRange(users);
  if (!range.ok()) {
    return absl::InvalidArgumentError(absl::StrCat(setting, ": ", range.status().message()));
  }
  return AllowedPorts{*range, setting};
}

absl::Status CheckRdmaCanStart(const WantedDevices& wanted, const UcxSettings& user) {
  const absl::StatusOr<std::string> transports = TransportsFor(UcxNetwork::kRdma, user);
  if (!transports.ok()) return transports.status();
  const std::vector<std::string> ports = wanted.names.empty() ? RdmaPorts() : wanted.names;
  absl::Status usable = CheckRdmaPorts(ports);
  if (!usable.ok()) return usable;
  return CheckLockedMemory({.rdma_ports = ports.size()}, LockedBytesMax());
}

// Another program may take the port after FindFreePort has found it. Then this tries the next one.
absl::StatusOr<std::unique_ptr<UcxWorker>> OpenWorker(const std::string& devices,
                                                      const AllowedPorts& ports,
                                                      UcxNetwork network) {
  if (ports.range.any() || network == UcxNetwork::kRdma) return UcxWorker::New(devices, 0, network);
  while (true) {
    const absl::StatusOr<uint16_t> port = FindFreePort(ports.range, devices);
    if (!port.ok()) {
      return absl::Status(port.status().code(),
                          absl::StrCat(ports.setting, ": ", port.status().message(),
                                       "; stop what listens there, or allow other ports"));
    }
    absl::StatusOr<std::unique_ptr<UcxWorker>> worker = UcxWorker::New(devices, *port, network);
    if (worker.ok() || FindFreePort({*port, *port}, devices).ok()) return worker;
  }
}

}  // namespace

absl::StatusOr<NetworkReadiness> ReadinessOf(const UcxOptions& options) {
  const absl::StatusOr<WantedDevices> wanted = FindWantedDevices(options, UserUcxSettings());
  if (!wanted.ok()) return wanted.status();
  return ReadinessOf(*wanted);
}

absl::StatusOr<std::unique_ptr<UcxTransport>> NewUcxTransport(const UcxOptions& options) {
  const UcxSettings user = UserUcxSettings();
  absl::StatusOr<WantedDevices> wanted = FindWantedDevices(options, user);
  if (wanted.ok()) wanted = DevicesFor(options.network, *std::move(wanted));
  if (!wanted.ok()) return wanted.status();
  if (options.network == UcxNetwork::kRdma) {
    const absl::Status usable = CheckRdmaCanStart(*wanted, user);
    if (!usable.ok()) return usable;
  }
  const absl::StatusOr<AllowedPorts> ports = AllowedPortsOf(options, user);
  if (!ports.ok()) return ports.status();
  absl::StatusOr<std::unique_ptr<UcxWorker>> worker =
      OpenWorker(wanted->list, *ports, options.network);
  if (!worker.ok()) return worker.status();
  const absl::Status in_use =
      CheckInUse(*wanted, (*worker)->network_lanes(), (*worker)->settings());
  if (!in_use.ok()) return in_use;
  return std::make_unique<UcxTransportImpl>(*std::move(worker), options);
}

}  // namespace weightmesh
