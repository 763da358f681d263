// UcxWorker: opens UCX with our settings and the user's, and sleeps on its descriptors.
#include "daemon/transport/ucx/ucx_worker.h"

#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <ucs/sys/string.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstring>
#include <utility>
#include <vector>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "daemon/core/base/check.h"
#include "daemon/core/base/hash.h"
#include "daemon/transport/ucx/data_port.h"
#include "daemon/transport/ucx/guards/contain_ucx.h"
#include "daemon/transport/ucx/guards/printed_by_ucx.h"
#include "daemon/transport/ucx/guards/route_guard.h"
#include "daemon/transport/ucx/guards/wireup_guard.h"
#include "daemon/transport/ucx/network_choice.h"
#include "daemon/transport/ucx/network_device.h"
#include "daemon/transport/ucx/ucx_defaults.h"
#include "daemon/transport/ucx/wanted_devices.h"

namespace weightmesh {
namespace {

// UCX does not check an address. So ours begins with a magic number, the size and the XXH3-64 of
// UCX's bytes, little endian.
constexpr uint64_t kAddressMagic = 0x3158435544574d57;  // "WMWDUCX1"
constexpr size_t kAddressPrefix = 3 * sizeof(uint64_t);

// Earlier releases treat the memory of cuMemCreate as managed memory.
constexpr std::pair kFirstForGpuMemory(1u, 21u);

// What UCX has found out itself about memory that it was given without a type.
bool IsGpuMemory(ucp_mem_h memory) {
  ucp_mem_attr_t attributes{};
  attributes.field_mask = UCP_MEM_ATTR_FIELD_MEM_TYPE;
  return ucp_mem_query(memory, &attributes) == UCS_OK &&
         attributes.mem_type == UCS_MEMORY_TYPE_CUDA;
}

std::vector<std::string> InterfacesOf(const std::vector<UcxLane>& lanes) {
  std::vector<std::string> interfaces;
  for (const UcxLane& lane : lanes) {
    if (!IsRdma(lane.transport)) interfaces.push_back(lane.device);
    for (const std::string& name : InterfacesOfRdmaPort(lane.device)) interfaces.push_back(name);
  }
  return interfaces;
}

std::string PackAddress(absl::string_view ucx_address) {
  const uint64_t prefix[] = {kAddressMagic, ucx_address.size(), Hash64(ucx_address)};
  static_assert(sizeof prefix == kAddressPrefix);
  std::string address(reinterpret_cast<const char*>(prefix), sizeof prefix);
  address.append(ucx_address.data(), ucx_address.size());
  return address;
}

}  // namespace

absl::Status UcxError(absl::string_view what, ucs_status_t status) {
  const std::string text = absl::StrCat(what, ": ", ucs_status_string(status));
  switch (status) {
    case UCS_ERR_INVALID_PARAM:
    case UCS_ERR_INVALID_ADDR:
    case UCS_ERR_UNSUPPORTED:
      return absl::InvalidArgumentError(text);
    case UCS_ERR_NO_MEMORY:
    case UCS_ERR_NO_RESOURCE:
      return absl::ResourceExhaustedError(text);
    default:
      return absl::UnavailableError(text);
  }
}

absl::StatusOr<absl::string_view> ParseWorkerAddress(absl::string_view address) {
  uint64_t prefix[3];
  if (address.size() > sizeof prefix) {
    std::memcpy(prefix, address.data(), sizeof prefix);
    const absl::string_view ucx_address = address.substr(sizeof prefix);
    if (prefix[0] == kAddressMagic && prefix[1] == ucx_address.size() &&
        prefix[2] == Hash64(ucx_address)) {
      return ucx_address;
    }
  }
  return absl::InvalidArgumentError(
      "the peer's transport address is not a whole UCX address; run the same transport on both");
}

ucs_memory_type_t UcxMemoryType(MemoryKind kind) {
  return kind == MemoryKind::kCuda ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST;
}

absl::StatusOr<std::unique_ptr<UcxWorker>> UcxWorker::New(const std::string& network_devices,
                                                          uint16_t data_port, UcxNetwork network) {
  std::unique_ptr<UcxWorker> worker(new UcxWorker);
  const UcxErrorWatch errors;
  absl::Status status = worker->OpenContext(network_devices, data_port, network);
  if (status.ok()) status = worker->OpenWorker();
  if (status.ok()) status = worker->OpenDescriptors();
  if (!status.ok()) return errors.AddTo(status);
  return worker;
}

UcxWorker::~UcxWorker() {
  CloseWorker();
  if (epoll_fd_ >= 0) close(epoll_fd_);
  if (wake_fd_ >= 0) close(wake_fd_);
  if (context_ != nullptr) {
    const GpuContext::Current current(gpu());
    ucp_cleanup(context_);
  }
  delete gpu();
}

void UcxWorker::CloseWorker() {
  if (worker_ != nullptr) ucp_worker_destroy(worker_);
  worker_ = nullptr;
}

absl::Status UcxWorker::Configure(ucp_config_t* config, const std::string& network_devices,
                                  uint16_t data_port, UcxNetwork network) {
  const UcxVersion version(traits_.major, traits_.minor);
  std::vector<UcxDefault> ours = UcxDefaults(version, network, network_devices);
  std::erase_if(ours, [&](const UcxDefault& setting) {
    return settings_.count(absl::StrCat("UCX_", setting.name)) > 0;
  });
  // This replaces the user's own range, if there is one: the port lies in it.
  if (data_port != 0) ours.push_back({"TCP_PORT_RANGE", absl::StrCat(data_port)});
  for (const UcxDefault& setting : ours) {
    settings_[absl::StrCat("UCX_", setting.name)] = {setting.value, "weightmesh"};
  }
  // For these two settings_ keeps what the user has set, because messages ask to change that.
  const absl::StatusOr<std::string> transports = TransportsFor(network, settings_);
  if (!transports.ok()) return transports.status();
  ours.push_back({"TLS", *transports});
  if (!network_devices.empty()) ours.push_back({"NET_DEVICES", network_devices});
  for (const UcxDefault& setting : ours) {
    const ucs_status_t status = ucp_config_modify(
        config, KeyOfSetting(setting.name, version).c_str(), setting.value.c_str());
    if (status == UCS_OK) continue;
    if (absl::StartsWith(setting.name, "RC_")) {  // only UCX's module for RDMA knows these
      return absl::FailedPreconditionError(
          absl::StrCat("UCX ", version_,
                       " cannot load its module for RDMA; install a UCX that has "
                       "libuct_ib.so, and libibverbs"));
    }
    return UcxError(absl::StrCat("UCX ", version_, " refuses UCX_", setting.name, "=",
                                 setting.value, "; set UCX_", setting.name, " in the environment"),
                    status);
  }
  if (network == UcxNetwork::kRdma) return absl::OkStatus();
  size_t send_segment = 0;
  for (const auto& [name, bytes] : {std::pair("UCX_TCP_RX_SEG_SIZE", &traits_.tcp_receive_bytes),
                                    std::pair("UCX_TCP_TX_SEG_SIZE", &send_segment)}) {
    const ucs_status_t status = ucs_str_to_memunits(ValueOf(settings_, name).c_str(), bytes);
    if (status != UCS_OK) return UcxError(absl::StrCat(name, " is not a size; unset it"), status);
  }
  traits_.tcp_send_bytes = TcpSendBytesMax(version, send_segment, traits_.tcp_receive_bytes);
  return absl::OkStatus();
}

absl::Status UcxWorker::OpenContext(const std::string& network_devices, uint16_t data_port,
                                    UcxNetwork network) {
  unsigned release = 0;
  ucp_get_version(&traits_.major, &traits_.minor, &release);
  version_ = absl::StrCat(traits_.major, ".", traits_.minor, ".", release);
  if (UcxVersion(traits_.major, traits_.minor) <= UcxVersion(1, 13)) GuardWireup();

  ucp_config_t* config = nullptr;
  ucs_status_t status = ucp_config_read(nullptr, nullptr, &config);
  if (status != UCS_OK) {
    return UcxError("UCX refuses its settings; correct the UCX_* variables of the environment",
                    status);
  }
  const std::unique_ptr<ucp_config_t, void (*)(ucp_config_t*)> owner(config, ucp_config_release);
  settings_ = UserUcxSettings();
  absl::Status configured = Configure(config, network_devices, data_port, network);
  if (!configured.ok()) return configured;

  ucp_params_t params{};
  params.field_mask = UCP_PARAM_FIELD_FEATURES | UCP_PARAM_FIELD_MT_WORKERS_SHARED;
  params.features = UCP_FEATURE_AM | UCP_FEATURE_WAKEUP;
  // Other threads than the worker's register memory with the context. Meanwhile UCX holds a lock of
  // the context; the worker needs that lock only to enlarge a pool of registered buffers.
  params.mt_workers_shared = 1;
  status = ucp_init(&params, config, &context_);
  if (status != UCS_OK) {
    context_ = nullptr;
    return UcxError(
        absl::StrCat("UCX ", version_, " cannot start with ",
                     Describe(settings_, "UCX_NET_DEVICES"), " and ",
                     Describe(settings_, "UCX_TLS"),
                     "; name other network devices, or unset those that the user has set"),
        status);
  }
  network_lanes_ =
      NetworkLanes(PrintedByUcx([&](FILE* stream) { ucp_context_print_info(context_, stream); }));
  GuardRoutes(InterfacesOf(network_lanes_));
  traits_.on_loopback = network_lanes_.size() == 1 && network_lanes_[0].device == "lo";
  ucp_context_attr_t attributes{};
  attributes.field_mask = UCP_ATTR_FIELD_MEMORY_TYPES;
  has_cuda_ = ucp_context_query(context_, &attributes) == UCS_OK &&
              (attributes.memory_types & UCS_BIT(UCS_MEMORY_TYPE_CUDA)) != 0;
  is_new_enough_for_cuda_ = std::pair(traits_.major, traits_.minor) >= kFirstForGpuMemory;
  return absl::OkStatus();
}

absl::Status UcxWorker::OpenWorker() {
  ucp_worker_params_t params{};
  params.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE;
  params.thread_mode = UCS_THREAD_MODE_SERIALIZED;  // made here, used on the data thread
  const ListenerWatch watch;
  ucs_status_t status = ucp_worker_create(context_, &params, &worker_);
  listeners_ = watch.addresses();
  if (status != UCS_OK) {
    worker_ = nullptr;
    const std::string users = DescribeUsers(settings_);
    return UcxError(absl::StrCat("UCX cannot open a worker", users.empty() ? "" : " with ", users),
                    status);
  }
  ucp_address_t* address = nullptr;
  size_t size = 0;
  status = ucp_worker_get_address(worker_, &address, &size);
  if (status != UCS_OK) return UcxError("UCX has no address; name other network devices", status);
  address_ = PackAddress(absl::string_view(reinterpret_cast<const char*>(address), size));
  ucp_worker_release_address(worker_, address);
  return absl::OkStatus();
}

absl::Status UcxWorker::OpenDescriptors() {
  int worker_fd = -1;
  const ucs_status_t status = ucp_worker_get_efd(worker_, &worker_fd);
  if (status != UCS_OK) {
    return UcxError("a UCX transport cannot wake a sleeping thread; leave it out of UCX_TLS",
                    status);
  }
  epoll_fd_ = epoll_create1(EPOLL_CLOEXEC);
  wake_fd_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  for (const int fd : {worker_fd, wake_fd_}) {
    epoll_event event{};
    event.events = EPOLLIN;
    event.data.fd = fd;
    if (epoll_fd_ < 0 || wake_fd_ < 0 || epoll_ctl(epoll_fd_, EPOLL_CTL_ADD, fd, &event) != 0) {
      return absl::ResourceExhaustedError(absl::StrCat(
          "cannot open event descriptors: ", strerror(errno), "; raise the limit of open files"));
    }
  }
  return absl::OkStatus();
}

void UcxWorker::Sleep(int timeout_ms) {
  if (ucp_worker_arm(worker_) != UCS_OK) return;  // there is work already
  epoll_event events[2];
  const int count = epoll_wait(epoll_fd_, events, 2, timeout_ms);
  for (int i = 0; i < count; ++i) {
    uint64_t wakes;
    if (events[i].data.fd == wake_fd_ && read(wake_fd_, &wakes, sizeof wakes) < 0) {
      WEIGHTMESH_CHECK(errno == EAGAIN, "an eventfd cannot be read");
    }
  }
}

void UcxWorker::Wake() {
  const uint64_t one = 1;
  WEIGHTMESH_CHECK(write(wake_fd_, &one, sizeof one) == sizeof one || errno == EAGAIN,
                   "an eventfd cannot be written");
}

absl::Status UcxWorker::CheckGpuSupport() const {
  if (has_cuda_ && is_new_enough_for_cuda_) return absl::OkStatus();
  const std::string tls = ValueOf(settings_, "UCX_TLS");
  return absl::FailedPreconditionError(absl::StrCat(
      "UCX ", version_, has_cuda_ ? " is too old to move it" : " has no CUDA here",
      "; build weightmeshd with UCX 1.21 or newer with CUDA, such as that of conda-forge",
      has_cuda_ || tls.empty()
          ? ""
          : absl::StrCat(", or let ", Describe(settings_, "UCX_TLS"), " include cuda_copy")));
}

absl::StatusOr<ucp_mem_h> UcxWorker::Map(const MemoryRegion& memory) {
  if (memory.kind == MemoryKind::kHost) return MapAs(memory, UCS_MEMORY_TYPE_HOST);
  if (absl::Status supported = CheckGpuSupport(); !supported.ok()) return supported;
  auto gpu = std::make_unique<const GpuContext>(memory);
  const GpuContext::Current current(gpu.get());
  const absl::StatusOr<ucp_mem_h> handle = MapAs(memory, UCS_MEMORY_TYPE_UNKNOWN);
  if (!handle.ok()) return handle;
  if (!IsGpuMemory(*handle)) {
    ucp_mem_unmap(context_, *handle);
    return absl::FailedPreconditionError(
        absl::StrCat("UCX ", version_,
                     " takes GPU memory for host memory; install the driver's libnvidia-ml.so.1"));
  }
  const GpuContext* none = nullptr;
  if (gpu_.compare_exchange_strong(none, gpu.get())) gpu.release();
  return handle;
}

// UCS_MEMORY_TYPE_UNKNOWN: UCX finds it out.
absl::StatusOr<ucp_mem_h> UcxWorker::MapAs(const MemoryRegion& memory, ucs_memory_type_t type) {
  ucp_mem_map_params_t params{};
  params.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH;
  if (type != UCS_MEMORY_TYPE_UNKNOWN) params.field_mask |= UCP_MEM_MAP_PARAM_FIELD_MEMORY_TYPE;
  params.address = reinterpret_cast<void*>(memory.address);
  params.length = memory.bytes;
  params.memory_type = type;
  ucp_mem_h handle = nullptr;
  const UcxErrorWatch errors;
  const ucs_status_t status = ucp_mem_map(context_, &params, &handle);
  if (status == UCS_OK) return handle;
  return errors.AddTo(
      UcxError(absl::StrCat("UCX cannot register ", memory.bytes,
                            memory.kind == MemoryKind::kHost
                                ? " bytes; raise the limit of locked memory (LimitMEMLOCK, "
                                  "ulimit -l)"
                                : " bytes of GPU memory; keep the snapshots in host memory, or, "
                                  "with RDMA, see whether the GPU's BAR1 memory is larger "
                                  "(nvidia-smi -q) and what the kernel's log says"),
               status));
}

bool UcxWorker::RdmaReachesGpus() const {
  const GpuContext::Current current(gpu());
  const std::string printed =
      PrintedByUcx([this](FILE* stream) { ucp_mem_print_info("64k,cuda", context_, stream); });
  return ReachesGpuMemory(printed, network_lanes_);
}

void UcxWorker::Unmap(ucp_mem_h memory) {
  const GpuContext::Current current(gpu());
  ucp_mem_unmap(context_, memory);
}

}  // namespace weightmesh
