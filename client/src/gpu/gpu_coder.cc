// GpuCoder: runs the two passes of local_steps="auto" over weights x that are on a GPU, with the
// kernels of cuda/kernels/update_kernels.h on the trainer's stream. g is the *global model* that
// all replicas share, in host memory. An *apply* pass adds quantized *steps* to one *piece* (tile)
// of x. An *encode* pass quantizes x - g of one piece. Quantized values are called *codes*.
//
// Passes are grouped into *batches*, and a batch is one copy to the GPU, two kernels, one copy
// back, and one wait. The kernels reach g in one of three ways:
// - in place, in page-locked host memory, which is the default;
// - in a copy on the GPU, which the apply passes keep current by adding the same steps;
// - otherwise the values travel with the batch.
//
// Prepare is called once, and Run after each training step. The host has always added the steps to
// its g before Run. If g changes in any other way, the caller must call Invalidate for that range.
//
// In an apply pass, `own` is the replica's own update, which is subtracted, and `moves_global` says
// that g has changed by exactly these steps. A pass without `global` overwrites x with its step, or
// encodes x itself. An encode pass also yields a Measure, the piece's norm and extremes.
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

// The size of a batch. It holds at least the largest pass. Beyond that it takes 3/8 of a byte per
// parameter, a little less than one of 10 fragments in fp32. So a trainer that fits on its GPU with
// fragments=10 also fits with "auto".
size_t BatchBytes(size_t parameters) {
  const size_t piece = update_code::PieceBytes(
      32, std::clamp<size_t>(parameters, update_code::kBlock, update_code::kPieceMax));
  // The largest pass has the most steps, the own update, and its values of g, all in 32 bits.
  const size_t pass = (update_code::kStepsAtOnce + 2) * piece + kPassExtraBytes;
  return AlignUp(std::clamp(parameters * 3 / 8, pass + (1 << 16), kBatchBytesMax), kBatchAlignment);
}

// The size of a code, whose first byte gives its bits per value.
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
    cached_pieces_.erase(cached_pieces_.lower_bound(global.data()),
                         cached_pieces_.lower_bound(global.data() + global.size()));
  }

 private:
  // A piece of g that comes with the batch, and is then copied into the GPU's copy of g. Copying
  // straight from g would block, because g is in pageable memory.
  struct CacheFill {
    const float* from;
    size_t count;
    float* to;
  };

  // Whether the batch can take one more pass, even if its piece of g must travel, too.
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
    return upload_bytes_ + download_bytes_ + tables + pass <= capacity_;
  }
  // The batch has what goes to the GPU at its front, and what comes back at its end. AddUpload and
  // AddDownload append to those two, and return the address on the GPU.
  template <typename Value>
  Value* AddUpload(const Value* values, size_t count);
  uint8_t* AddDownload(size_t bytes) {
    download_bytes_ += AlignUp(bytes, kBatchAlignment);
    return device_.get() + (capacity_ - download_bytes_);
  }
  // The host's counterpart of an address in the batch.
  const uint8_t* OnHost(const void* in_batch) const {
    return host_.get() + (static_cast<const uint8_t*>(in_batch) - device_.get());
  }
  float* GlobalForKernels(const float* values, size_t count);
  void Add(ApplyPass pass);
  void FillBatch(std::span<const ApplyPass> applies, std::span<const EncodePass> encodes);

  const Gpu* const gpu_;
  const std::span<const float> global_;
  const size_t capacity_ = BatchBytes(global_.size());
  // The batch's buffer, on both sides. A value has the same offset in each.
  PinnedArray<uint8_t> host_{gpu_};
  GpuArray<uint8_t> device_{gpu_};
  // g in place, and its copy on the GPU. At most one of the two is in use.
  LockedValues host_global_{gpu_};
  GpuArray<float> device_global_{gpu_};
  // The pieces of g, by their host address, for which the GPU's copy has all steps that x has had.
  std::set<const float*> cached_pieces_;

  // The current batch. Its passes have the addresses that kernels use.
  std::vector<CacheFill> cache_fills_;
  std::vector<ApplyPass> applies_;
  std::vector<EncodePass> encodes_;
  size_t upload_bytes_ = 0;
  size_t download_bytes_ = 0;
};

// Allocates the batch's buffers, and then either a copy of g on the GPU or a lock on g's pages. If
// the lock is refused, g travels with each batch, and `warning` says so.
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
Value* GpuCoder::AddUpload(const Value* values, size_t count) {
  if (values == nullptr) return nullptr;
  const size_t offset = upload_bytes_;
  upload_bytes_ = AlignUp(upload_bytes_ + count * sizeof(Value), kBatchAlignment);
  std::memcpy(host_.get() + offset, values, count * sizeof(Value));
  return reinterpret_cast<Value*>(device_.get() + offset);
}

// Returns the address at which kernels find these values of g, and arranges for them to be there.
float* GpuCoder::GlobalForKernels(const float* values, size_t count) {
  if (values == nullptr) return nullptr;
  // Reach returns null unless the values lie in locked pages.
  if (float* const in_place = host_global_.Reach(values, count)) return in_place;
  if (device_global_.get() == nullptr) return AddUpload(values, count);
  float* const copy = device_global_.get() + (values - global_.data());
  // A piece that is not valid on the GPU yet is sent with this batch, and is valid from then on.
  if (cached_pieces_.insert(values).second)
    cache_fills_.push_back({AddUpload(values, count), count, copy});
  return copy;
}

// Appends an apply pass to the batch, with the addresses that the kernels use.
void GpuCoder::Add(ApplyPass pass) {
  // From the caller, `moves_global` says that g has changed by exactly these steps. If it has
  // changed otherwise, the GPU's copy cannot follow, and must be sent again.
  if (pass.moves_global == 0) cached_pieces_.erase(pass.global);
  // To the kernel it says to add the steps to g. That is right only for a piece that is already on
  // the GPU. In all other cases the kernel reads the host's values, which have the steps.
  pass.moves_global = cached_pieces_.contains(pass.global) ? 1 : 0;
  pass.global = GlobalForKernels(pass.global, pass.tile.count);
  for (const uint8_t*& step : pass.steps) step = AddUpload(step, CodeBytes(step, pass.tile));
  pass.own = AddUpload(pass.own, CodeBytes(pass.own, pass.tile));
  applies_.push_back(pass);
}

// Begins a batch with as many of the first passes as fit. It takes encodes only if all applies fit.
void GpuCoder::FillBatch(std::span<const ApplyPass> applies, std::span<const EncodePass> encodes) {
  cache_fills_.clear();
  applies_.clear();
  encodes_.clear();
  upload_bytes_ = download_bytes_ = 0;
  for (; !applies.empty() && HasRoom(applies.front()); applies = applies.subspan(1))
    Add(applies.front());
  while (applies.empty() && encodes_.size() < encodes.size() && HasRoom(encodes[encodes_.size()])) {
    EncodePass pass = encodes[encodes_.size()];
    pass.global = GlobalForKernels(pass.global, pass.tile.count);
    pass.code = AddDownload(CodeBytes(pass.code, pass.tile));
    encodes_.push_back(pass);
  }
}

// Runs batches until all passes are done. All applies come before any encode.
Status GpuCoder::Run(const Weights& weights, std::span<const ApplyPass> applies,
                     std::span<const EncodePass> encodes, std::span<Measure> measures) {
  while (!applies.empty() || !encodes.empty()) {
    QueuedWork work(*gpu_, weights.stream);
    FillBatch(applies, encodes);
    const ApplyPass* const apply_table = AddUpload(applies_.data(), applies_.size());
    const EncodePass* const encode_table = AddUpload(encodes_.data(), encodes_.size());
    uint8_t* const results = AddDownload(encodes_.size() * sizeof(Measure));
    work.Copy(host_.get(), upload_bytes_, device_.get());
    for (const CacheFill& each : cache_fills_) work.Copy(each.from, each.count, each.to);
    work.Launch(gpu_->kernels().apply_steps, applies_.size(), update_code::kPassThreads,
                apply_table);
    work.Launch(gpu_->kernels().encode_updates, encodes_.size(), update_code::kPassThreads,
                encode_table, reinterpret_cast<Measure*>(results));
    work.Copy(results, download_bytes_, host_.get() + (capacity_ - download_bytes_));
    if (Status status = work.Wait("exchanging with the global model"); !status.ok()) return status;
    // Delivers the results. The caller has already written each code's header.
    for (size_t k = 0; k < encodes_.size(); ++k) {
      constexpr size_t kHeader = sizeof(update_code::Header);
      std::memcpy(encodes[k].code + kHeader, OnHost(encodes_[k].code) + kHeader,
                  update_code::ValueBytes(encodes[k].bits, encodes[k].tile.count));
      std::memcpy(&measures[k], OnHost(results) + k * sizeof(Measure), sizeof(Measure));
    }
    applies = applies.subspan(applies_.size());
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
