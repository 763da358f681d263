// GpuCoder: launches the kernels of cuda/update_kernels.h on the trainer's stream.
//
// A *batch* of passes is one copy to the GPU, two kernels, one copy back, and one wait. The kernels
// read g in locked host memory, or in a copy on the GPU that follows by the steps. Values of g that
// are in neither place travel with the batch.
#include "client/src/gpu/gpu_coder.h"

#include <algorithm>
#include <cstring>
#include <set>
#include <vector>

#include "client/src/gpu/gpu_memory.h"
#include "client/src/gpu/locked_values.h"
#include "client/src/gpu/queued_work.h"

namespace weightmesh::client {
namespace {

using update_code::ApplyPass;
using update_code::EncodePass;
using update_code::Measure;

// Bounds the buffers of a batch on the GPU and in page-locked memory. A smaller batch would make a
// step wait for the GPU more often.
constexpr size_t kBatchBytesMax = 64 << 20;
constexpr size_t kBatchAlignment = 16;
// What a pass takes beside its codes and g: its rows in the tables, and all gaps for alignment.
constexpr size_t kPassExtraBytes = 512;

// A batch holds the largest pass. Beyond that it takes less of the GPU than a gossip run with 10
// fragments does, so that a trainer that fits with those also fits with a global model.
size_t BatchBytes(size_t parameters) {
  const size_t piece = update_code::PieceBytes(
      32, std::clamp<size_t>(parameters, update_code::kBlock, update_code::kPieceMax));
  const size_t pass = (update_code::kStepsAtOnce + 2) * piece + kPassExtraBytes;
  return AlignUp(std::clamp(parameters * 3 / 8, pass + (1 << 16), kBatchBytesMax), kBatchAlignment);
}

size_t CodeBytes(const uint8_t* code, const update_code::Tile& tile) {
  return code != nullptr ? update_code::PieceBytes(code[0], tile.count) : 0;
}

class GpuCoder : public Coder {
 public:
  GpuCoder(const Gpu* gpu, std::span<const float> global) : gpu_(gpu), global_(global) {}

  Status Prepare(weightmesh_memory memory, std::string* warning);
  Status Run(const Weights& weights, std::span<const ApplyPass> applies,
             std::span<const EncodePass> encodes, std::span<Measure> measures) override;
  void Invalidate(std::span<const float> global) override {
    valid_.erase(valid_.lower_bound(global.data()),
                 valid_.lower_bound(global.data() + global.size()));
  }

 private:
  // A piece of g that comes with the batch. A copy straight from g would wait, as g is pageable.
  struct Renewal {
    const float* from;
    size_t count;
    float* to;
  };

  bool HasRoom(const ApplyPass& pass) const {
    size_t bytes = CodeBytes(pass.own, pass.tile);
    for (const uint8_t* step : pass.steps) bytes += CodeBytes(step, pass.tile);
    return HasRoom(pass.tile, bytes);
  }
  bool HasRoom(const EncodePass& pass) const {
    return HasRoom(pass.tile, CodeBytes(pass.code, pass.tile));
  }
  bool HasRoom(const update_code::Tile& tile, size_t code_bytes) const {
    const size_t pass = code_bytes + tile.count * sizeof(float) + kPassExtraBytes;
    const size_t tables = applies_.size() * sizeof(ApplyPass) +
                          encodes_.size() * (sizeof(EncodePass) + sizeof(Measure));
    return sent_ + fetched_ + tables + pass <= capacity_;
  }
  // The batch has what goes to the GPU at its front, and what comes back at its end.
  template <typename Value>
  Value* Send(const Value* values, size_t count);
  uint8_t* RoomToFetch(size_t bytes) {
    fetched_ += AlignUp(bytes, kBatchAlignment);
    return device_.get() + (capacity_ - fetched_);
  }
  const uint8_t* OnHost(const void* in_batch) const {
    return host_.get() + (static_cast<const uint8_t*>(in_batch) - device_.get());
  }
  float* ReachGlobal(const float* values, size_t count);
  void Add(ApplyPass pass);

  const Gpu* const gpu_;
  const std::span<const float> global_;
  const size_t capacity_ = BatchBytes(global_.size());
  PinnedArray<uint8_t> host_{gpu_};
  GpuArray<uint8_t> device_{gpu_};
  // Only one of these two is in use.
  LockedValues host_global_{gpu_};
  GpuArray<float> device_global_{gpu_};
  // The pieces of g that the GPU has, as far as x has had their steps.
  std::set<const float*> valid_;

  // Of the batch, with addresses for kernels.
  std::vector<Renewal> renewals_;
  std::vector<ApplyPass> applies_;
  std::vector<EncodePass> encodes_;
  size_t sent_ = 0;
  size_t fetched_ = 0;
};

Status GpuCoder::Prepare(weightmesh_memory memory, std::string* warning) {
  Status status = host_.Allocate(capacity_);
  if (status.ok()) status = device_.Allocate(capacity_);
  if (!status.ok()) return status;
  if (memory == WEIGHTMESH_CUDA) {
    status = device_global_.Allocate(global_.size());
    if (!status.ok()) status.message += ", or leave global_memory at its default, the host";
  } else if (const CUresult result = host_global_.Lock(global_); result != CUDA_SUCCESS) {
    *warning = "the CUDA driver cannot lock the global model's " +
               std::to_string(global_.size_bytes()) + " bytes of host memory (" +
               gpu_->driver().Describe(result) +
               "), so each exchange copies them twice, which is slower. If the GPU has room for "
               "them, set global_memory to \"cuda\"";
  }
  return status;
}

template <typename Value>
Value* GpuCoder::Send(const Value* values, size_t count) {
  if (values == nullptr) return nullptr;
  const size_t offset =
      std::exchange(sent_, AlignUp(sent_ + count * sizeof(Value), kBatchAlignment));
  std::memcpy(host_.get() + offset, values, count * sizeof(Value));
  return reinterpret_cast<Value*>(device_.get() + offset);
}

float* GpuCoder::ReachGlobal(const float* values, size_t count) {
  if (values == nullptr) return nullptr;
  if (float* const in_place = host_global_.Reach(values, count)) return in_place;
  if (device_global_.get() == nullptr) return Send(values, count);
  float* const copy = device_global_.get() + (values - global_.data());
  if (valid_.insert(values).second) renewals_.push_back({Send(values, count), count, copy});
  return copy;
}

void GpuCoder::Add(ApplyPass pass) {
  if (pass.moves_global == 0) valid_.erase(pass.global);
  pass.moves_global = valid_.contains(pass.global) ? 1 : 0;
  pass.global = ReachGlobal(pass.global, pass.tile.count);
  for (const uint8_t*& step : pass.steps) step = Send(step, CodeBytes(step, pass.tile));
  pass.own = Send(pass.own, CodeBytes(pass.own, pass.tile));
  applies_.push_back(pass);
}

Status GpuCoder::Run(const Weights& weights, std::span<const ApplyPass> applies,
                     std::span<const EncodePass> encodes, std::span<Measure> measures) {
  while (!applies.empty() || !encodes.empty()) {
    QueuedWork work(*gpu_, weights.stream);
    renewals_.clear();
    applies_.clear();
    encodes_.clear();
    sent_ = fetched_ = 0;
    for (; !applies.empty() && HasRoom(applies.front()); applies = applies.subspan(1))
      Add(applies.front());
    while (applies.empty() && encodes_.size() < encodes.size() &&
           HasRoom(encodes[encodes_.size()])) {
      EncodePass pass = encodes[encodes_.size()];
      pass.global = ReachGlobal(pass.global, pass.tile.count);
      pass.code = RoomToFetch(CodeBytes(pass.code, pass.tile));
      encodes_.push_back(pass);
    }
    const ApplyPass* const apply_table = Send(applies_.data(), applies_.size());
    const EncodePass* const encode_table = Send(encodes_.data(), encodes_.size());
    uint8_t* const results = RoomToFetch(encodes_.size() * sizeof(Measure));
    work.Copy(host_.get(), sent_, device_.get());
    for (const Renewal& each : renewals_) work.Copy(each.from, each.count, each.to);
    work.Launch(gpu_->kernels().apply_steps, applies_.size(), update_code::kPassThreads,
                apply_table);
    work.Launch(gpu_->kernels().encode_updates, encodes_.size(), update_code::kPassThreads,
                encode_table, reinterpret_cast<Measure*>(results));
    work.Copy(results, fetched_, host_.get() + (capacity_ - fetched_));
    if (Status status = work.Wait("exchanging with the global model"); !status.ok()) return status;
    for (size_t k = 0; k < encodes_.size(); ++k) {
      constexpr size_t kHeader = sizeof(update_code::Header);
      std::memcpy(encodes[k].code + kHeader, OnHost(encodes_[k].code) + kHeader,
                  update_code::ValueBytes(encodes[k].bits, encodes[k].tile.count));
      std::memcpy(&measures[k], OnHost(results) + k * sizeof(Measure), sizeof(Measure));
    }
    encodes = encodes.subspan(encodes_.size());
    measures = measures.subspan(encodes_.size());
  }
  return {};
}

}  // namespace

Status MakeGpuCoder(const Gpu* gpu, std::span<const float> global, weightmesh_memory memory,
                    std::unique_ptr<Coder>* coder, std::string* warning) {
  auto made = std::make_unique<GpuCoder>(gpu, global);
  if (Status status = made->Prepare(memory, warning); !status.ok()) return status;
  *coder = std::move(made);
  return {};
}

}  // namespace weightmesh::client
