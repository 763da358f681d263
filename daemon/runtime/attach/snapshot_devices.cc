// Says for each replica whether its snapshots can lie where its trainer wants them.
#include "daemon/runtime/attach/snapshot_devices.h"

#include <spdlog/spdlog.h>

#include <memory>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"

namespace weightmesh {
namespace {

absl::Status Refusal(absl::string_view why) {
  return absl::FailedPreconditionError(
      absl::StrCat("no snapshots in GPU memory: ", why, "; or keep them in host memory"));
}

std::string Names(const Gpus& gpus) {
  if (gpus.empty()) return "none";
  return absl::StrJoin(gpus, ", ",
                       [](std::string* out, const auto& gpu) { absl::StrAppend(out, gpu.first); });
}

}  // namespace

std::string WhySnapshotsLieThere(const attach::AttachRequest& request) {
  if (request.snapshot_memory == attach::SnapshotMemory::kCuda) {
    return "the trainer asked for it, and gpu_snapshots allows it";
  }
  return request.weights_on_gpu != 0 ? "the trainer did not ask for GPU memory"
                                     : "the trainer's weights are there, too";
}

SnapshotDevices::SnapshotDevices(SnapshotDevicesOptions options, DataPlane* data_plane)
    : options_(std::move(options)), data_plane_(data_plane) {
  if (!options_.gpus.ok()) return;
  for (auto& [name, gpu] : *options_.gpus) {
    if (gpu.ok()) {
      if (absl::Status works = Try(gpu->get()); !works.ok()) gpu = works;
    }
    if (gpu.ok()) {
      spdlog::info("snapshots may lie on {}", name);
    } else {
      spdlog::warn("no snapshots on {}: {}", name, std::string(gpu.status().message()));
    }
  }
}

absl::Status SnapshotDevices::Try(Device* gpu) const {
  const absl::StatusOr<std::unique_ptr<DeviceMemory>> memory = gpu->Allocate(1);
  if (!memory.ok()) return memory.status();
  absl::Status registered = data_plane_->Register((*memory)->region());
  if (registered.ok()) data_plane_->Unregister((*memory)->region());
  return registered;
}

absl::StatusOr<Device*> SnapshotDevices::For(const attach::AttachRequest& request) {
  if (request.snapshot_memory == attach::SnapshotMemory::kHost) return &host_;
  if (!options_.gpus.ok()) return Refusal(options_.gpus.status().message());
  const std::string name = GpuName(request.gpu_uuid);
  const auto gpu = options_.gpus->find(name);
  if (gpu == options_.gpus->end()) {
    return Refusal(absl::StrCat(
        "the trainer computes on ", name, ", and weightmeshd can use ", Names(*options_.gpus),
        "; give both the same GPU (CUDA_VISIBLE_DEVICES, the GPUs of their containers), or the "
        "same part of it (MIG)"));
  }
  if (!gpu->second.ok()) return Refusal(gpu->second.status().message());
  if (absl::Status network = CheckNetwork(); !network.ok()) return network;
  return gpu->second->get();
}

absl::StatusOr<Device*> SnapshotDevices::AnyGpu() {
  if (!options_.gpus.ok()) return Refusal(options_.gpus.status().message());
  if (absl::Status network = CheckNetwork(); !network.ok()) return network;
  absl::string_view why =
      "weightmeshd can use no GPU; give its container one (CUDA_VISIBLE_DEVICES)";
  for (const auto& [name, gpu] : *options_.gpus) {
    if (gpu.ok()) return gpu->get();
    why = gpu.status().message();
  }
  return Refusal(why);
}

absl::Status SnapshotDevices::CheckNetwork() const {
  if (options_.gpu_memory_over_tcp || !options_.has_peers()) return absl::OkStatus();
  if (!data_plane_->unused_rdma().empty()) return Refusal(data_plane_->unused_rdma());
  if (!data_plane_->has_rdma()) {
    return Refusal(
        "weightmeshd reaches the other daemons without RDMA, and over TCP segments leave GPU "
        "memory in small copies, more slowly than host memory; name an RDMA device "
        "(transport.devices), or set gpu_snapshots to GPU_SNAPSHOTS_ANY_NETWORK");
  }
  if (!data_plane_->rdma_reaches_gpus()) {
    return Refusal(
        "the RDMA devices cannot reach GPU memory, so segments would be copied through host "
        "memory; load the kernel module nvidia-peermem (modprobe nvidia-peermem) and restart "
        "weightmeshd, or set gpu_snapshots to GPU_SNAPSHOTS_ANY_NETWORK");
  }
  return absl::OkStatus();
}

}  // namespace weightmesh
