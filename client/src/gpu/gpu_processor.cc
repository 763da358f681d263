// GpuProcessor: launches the kernels of cuda/kernels/kernels.cu on the trainer's stream.
//
// Every call does the same: it copies a table of tensors and segments to the GPU, launches one
// kernel for the whole model, copies the results back, and waits for the stream. So the number of
// launches depends neither on the tensors nor on the segments. Only staged snapshots take a launch
// for each of a few windows, so that they need little of the GPU's memory.
#include "client/src/gpu/gpu_processor.h"

#include <algorithm>

#include "client/src/gpu/coder_trial.h"
#include "client/src/gpu/gpu.h"
#include "client/src/gpu/gpu_memory.h"
#include "client/src/gpu/gpu_streamer.h"
#include "client/src/gpu/gpu_tables.h"
#include "client/src/gpu/pinned_mapper.h"
#include "client/src/gpu/queued_work.h"
#include "client/src/gpu/shared_gpu_mapper.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kStagedWindows = 16;

class GpuProcessor : public Processor {
 public:
  GpuProcessor(std::unique_ptr<Gpu> gpu, attach::SnapshotMemory snapshots, const ModelLayout* model,
               weightmesh_memory global_memory)
      : gpu_(std::move(gpu)), model_(model), global_memory_(global_memory) {
    if (snapshots == attach::SnapshotMemory::kCuda) {
      mapper_ = std::make_unique<SharedGpuMapper>(gpu_.get());
    } else {
      mapper_ = std::make_unique<PinnedMapper>(gpu_.get());
    }
  }
  GpuProcessor(const GpuProcessor& first, const ModelLayout* model)
      : gpu_(first.gpu_),
        model_(model),
        global_memory_(first.global_memory_),
        mapper_(first.mapper_) {}
  ~GpuProcessor() override {
    if (own_stream_ == nullptr) return;
    const Gpu::Current current(*gpu_);
    if (current.error() == CUDA_SUCCESS) gpu_->driver().StreamDestroy(own_stream_);
  }

  // Call it once. RESOURCES if the GPU has too little memory.
  Status Prepare();

  SnapshotMapper* mapper() override { return mapper_.get(); }
  std::string gpu_uuid() const override { return gpu_->uuid(); }
  std::string TakeWarning() override {
    return coder_warning_.empty() ? mapper_->TakeWarning() : std::exchange(coder_warning_, "");
  }
  Status ForLayout(const ModelLayout* model, std::unique_ptr<Processor>* other) override;
  Status MakeStreamer(const FragmentedModel* model, std::unique_ptr<Streamer>* streamer) override;
  Status MakeCoder(std::span<const float> global, std::unique_ptr<Coder>* coder) override {
    mapper_->CancelStaging();
    return MakeTriedCoder(gpu_.get(), own_stream_, global, global_memory_, coder, &coder_warning_);
  }
  Status Copy(const Weights& weights, const float* from, size_t count, float* to) override;
  Status Check(const Weights& weights) override;
  Status Digest(const Weights& weights, const std::vector<uint64_t>& tensor_parameters,
                WeightsDigest* digest) override;
  Status Publish(const SealKey& key, const Weights& weights, std::byte* slot) override;
  Status Mix(std::span<const Delivery> deliveries, float alpha, const std::byte* own_slot,
             const Weights& weights, std::span<SegmentMix> results) override;
  Status Verify(std::span<const Delivery> deliveries, std::span<SegmentMix> results) override;
  Status Keep(std::span<const Delivery> deliveries, std::byte* slot,
              std::span<SegmentMix> results) override;
  Status Replace(std::span<const Delivery> deliveries, const Weights& weights) override;
  Status FindNonFinite(const Weights& weights, std::span<uint8_t> found) override;

 private:
  size_t tensors() const { return model_->is_statistic.size(); }
  size_t segments() const { return model_->arena.segments.size(); }
  CUfunction publish_kernel() const;
  CUfunction mix_kernel() const;
  const std::vector<SegmentWindow>& windows() const {
    return mapper_->is_staged() ? staged_windows_ : whole_window_;
  }
  std::span<const Block> BlocksOf(const SegmentWindow& window) const {
    return {(mapper_->is_staged() ? staged_blocks_ : blocks_).get() + window.first_block,
            window.blocks};
  }
  Status PublishWindow(const SegmentWindow& window, const Weights& weights, std::byte* slot);
  Status StageDeliveries(const SegmentWindow& window, std::span<const Delivery> deliveries,
                         const std::byte* own_slot, const Weights& weights);

  void SetTensors(const Weights& weights);
  void SetDeliveries(std::span<const Delivery> deliveries);
  // Runs a mix kernel over the deliveries, and reads the results unless `results` is empty.
  Status MixAll(std::span<const Delivery> deliveries, const Weights& weights,
                const std::byte* own_slot, float alpha, gpu::MixMode mode,
                std::span<SegmentMix> results, const char* what);
  // Copies the tables of this call to the GPU, runs `kernel` with one CUDA block for each of
  // `blocks`, copies the segments back, and waits. `more`: the arguments after the four tables.
  template <typename... More>
  Status Run(const char* what, CUfunction kernel, std::span<const Block> blocks,
             const Piece* pieces, const Weights& weights, More... more);

  const std::shared_ptr<Gpu> gpu_;
  const ModelLayout* const model_;
  const weightmesh_memory global_memory_;
  std::string coder_warning_;
  std::shared_ptr<GpuMapper> mapper_;
  CUstream own_stream_ = nullptr;  // for work that does not touch the weights
  std::vector<SegmentWindow> whole_window_;
  std::vector<SegmentWindow> staged_windows_;
  GpuArray<gpu::Block> blocks_{gpu_.get()};
  GpuArray<gpu::Block> staged_blocks_{gpu_.get()};
  GpuArray<gpu::Piece> pieces_{gpu_.get()};
  // The tables of one call, and their copies on the GPU.
  PinnedArray<gpu::Tensor> host_tensors_{gpu_.get()};
  PinnedArray<gpu::Segment> host_segments_{gpu_.get()};
  GpuArray<gpu::Tensor> tensors_{gpu_.get()};
  GpuArray<gpu::Segment> segments_{gpu_.get()};
};

// Copies `from` to a new array on the GPU, and waits.
template <typename Element>
Status Upload(const Gpu& gpu, const std::vector<Element>& from, CUstream stream,
              GpuArray<Element>* to) {
  if (Status status = to->Allocate(from.size()); !status.ok()) return status;
  QueuedWork work(gpu, stream);
  work.Copy(from.data(), from.size(), to->get());
  return work.Wait("copying the model's tables");
}

Status GpuProcessor::Prepare() {
  {
    const Gpu::Current current(*gpu_);
    const CUresult result = gpu_->driver().StreamCreate(&own_stream_, CU_STREAM_NON_BLOCKING);
    if (Status status = gpu_->Check(result, "making a stream"); !status.ok()) return status;
  }
  Status status = Upload(*gpu_, model_->pieces.blocks(), own_stream_, &blocks_);
  if (status.ok()) status = Upload(*gpu_, model_->pieces.pieces(), own_stream_, &pieces_);
  if (status.ok()) status = host_tensors_.Allocate(tensors());
  if (status.ok()) status = host_segments_.Allocate(segments());
  if (status.ok()) status = tensors_.Allocate(tensors());
  if (status.ok()) status = segments_.Allocate(segments());
  whole_window_ = CutIntoWindows(model_->arena, UINT64_MAX);
  staged_windows_ = CutIntoWindows(model_->arena, model_->arena.snapshot_bytes / kStagedWindows);
  if (status.ok()) {
    const std::vector<gpu::Block> staged = WithinWindows(model_->pieces.blocks(), staged_windows_);
    status = Upload(*gpu_, staged, own_stream_, &staged_blocks_);
  }
  uint64_t window_bytes = 0;
  for (const SegmentWindow& window : staged_windows_)
    window_bytes = std::max(window_bytes, window.bytes);
  return status.ok() ? mapper_->ReserveStaging(2 * window_bytes) : status;
}

Status GpuProcessor::ForLayout(const ModelLayout* model, std::unique_ptr<Processor>* other) {
  auto made = std::make_unique<GpuProcessor>(*this, model);
  Status status = made->Prepare();
  *other = std::move(made);
  return status;
}

Status GpuProcessor::MakeStreamer(const FragmentedModel* model,
                                  std::unique_ptr<Streamer>* streamer) {
  mapper_->CancelStaging();  // the streamer publishes and mixes in this processor's place
  return MakeGpuStreamer(gpu_.get(), mapper_.get(), model, own_stream_, streamer);
}

Status GpuProcessor::Copy(const Weights& weights, const float* from, size_t count, float* to) {
  if (count == 0) return {};
  QueuedWork work(*gpu_, weights.stream);
  work.Copy(from, count, to);
  return work.Wait("copying weights");
}

Status GpuProcessor::Check(const Weights& weights) {
  for (size_t i = 0; i < tensors(); ++i) {
    Status status = gpu_->CheckAddress(weights.data[i]);
    if (status.ok()) continue;
    status.message = "weights.data[" + std::to_string(i) + "]" + status.message;
    return status;
  }
  return gpu_->CheckStream(static_cast<CUstream>(weights.stream));
}

CUfunction GpuProcessor::publish_kernel() const {
  const Gpu::Kernels& kernels = gpu_->kernels();
  if (model_->wire == WireFormat::kInt8) return kernels.publish_int8;
  return model_->wire == WireFormat::kBf16 ? kernels.publish_bf16 : kernels.publish_fp32;
}

CUfunction GpuProcessor::mix_kernel() const {
  const Gpu::Kernels& kernels = gpu_->kernels();
  if (model_->wire == WireFormat::kInt8) return kernels.mix_int8;
  return model_->wire == WireFormat::kBf16 ? kernels.mix_bf16 : kernels.mix_fp32;
}

void GpuProcessor::SetTensors(const Weights& weights) {
  for (size_t i = 0; i < tensors(); ++i) {
    host_tensors_[i] = {weights.data[i], model_->is_statistic[i] ? uint64_t{1} : 0};
  }
}

template <typename... More>
Status GpuProcessor::Run(const char* what, CUfunction kernel, std::span<const Block> blocks,
                         const Piece* pieces, const Weights& weights, More... more) {
  QueuedWork work(*gpu_, weights.stream);
  work.Copy(host_tensors_.get(), tensors(), tensors_.get());
  work.Copy(host_segments_.get(), segments(), segments_.get());
  work.Launch(kernel, blocks.size(), gpu::kThreads, blocks.data(), pieces, tensors_.get(),
              segments_.get(), more...);
  work.Copy(segments_.get(), segments(), host_segments_.get());
  return work.Wait(what);
}

Status GpuProcessor::Digest(const Weights& weights, const std::vector<uint64_t>& tensor_parameters,
                            WeightsDigest* digest) {
  const GpuTables tables = MakeDigestTables(tensor_parameters);
  GpuArray<gpu::Block> blocks(gpu_.get());
  GpuArray<gpu::Piece> pieces(gpu_.get());
  GpuArray<uint64_t> hashes(gpu_.get());
  Status status = Upload(*gpu_, tables.blocks, own_stream_, &blocks);
  if (status.ok()) status = Upload(*gpu_, tables.pieces, own_stream_, &pieces);
  if (status.ok()) status = hashes.Allocate(tables.blocks.size());
  if (!status.ok()) return status;
  SetTensors(weights);
  host_segments_[0] = {};  // seed 0
  std::vector<uint64_t> results(tables.blocks.size());
  uint8_t* const no_slot = nullptr;
  status = Run("hashing the weights", gpu_->kernels().publish_fp32, {blocks.get(), results.size()},
               pieces.get(), weights, no_slot, hashes.get());
  if (!status.ok()) return status;
  QueuedWork work(*gpu_, weights.stream);
  work.Copy(hashes.get(), results.size(), results.data());
  status = work.Wait("hashing the weights");
  *digest = DigestOfHashes(results);
  return status;
}

Status GpuProcessor::Publish(const SealKey& key, const Weights& weights, std::byte* slot) {
  SetTensors(weights);
  for (size_t k = 0; k < segments(); ++k) {
    const SealKey segment_key = {key.replica_high, key.replica_low, key.round, k};
    host_segments_[k] = MakeSegmentRow(model_->arena.segments[k], segment_key);
    host_segments_[k].seal_word_non_finite =
        MakeSealWord(segment_key, model_->marks_non_finite ? kSealNonFinite : 0);
  }
  for (const SegmentWindow& window : windows()) {
    if (Status status = PublishWindow(window, weights, slot); !status.ok()) return status;
  }
  return {};
}

Status GpuProcessor::PublishWindow(const SegmentWindow& window, const Weights& weights,
                                   std::byte* slot) {
  for (size_t k = window.first; mapper_->is_staged() && k < window.end; ++k) {
    host_segments_[k].seal -= window.offset;
  }
  std::byte* to = mapper_->is_staged() ? mapper_->staging() : mapper_->ForGpu(slot);
  uint64_t* no_hashes = nullptr;
  Status status =
      Run("publishing", publish_kernel(), BlocksOf(window), pieces_.get(), weights, to, no_hashes);
  if (!status.ok() || !mapper_->is_staged()) return status;
  QueuedWork work(*gpu_, weights.stream);
  for (size_t k = window.first; k < window.end; ++k) {
    const SegmentPlace& place = model_->arena.segments[k];
    work.Copy(to + (place.offset - window.offset), place.total_bytes, slot + place.offset);
  }
  return work.Wait("publishing");
}

// The staging buffer holds the window of the own slot, and then that of the deliveries.
Status GpuProcessor::StageDeliveries(const SegmentWindow& window,
                                     std::span<const Delivery> deliveries,
                                     const std::byte* own_slot, const Weights& weights) {
  std::byte* const own = mapper_->staging();
  std::byte* const peer = own + window.bytes;
  QueuedWork work(*gpu_, weights.stream);
  for (size_t k = window.first; k < window.end; ++k) {
    if (deliveries[k].snapshot == nullptr) continue;
    const SegmentPlace& place = model_->arena.segments[k];
    const uint64_t at = place.offset - window.offset;
    work.Copy(deliveries[k].snapshot + place.offset, place.total_bytes, peer + at);
    if (own_slot != nullptr) work.Copy(own_slot + place.offset, place.total_bytes, own + at);
    host_segments_[k].seal -= window.offset;
    host_segments_[k].peer = reinterpret_cast<const uint8_t*>(peer);
  }
  return work.Wait("copying snapshots");
}

void GpuProcessor::SetDeliveries(std::span<const Delivery> deliveries) {
  for (size_t k = 0; k < segments(); ++k) {
    const Delivery& delivery = deliveries[k];
    host_segments_[k] = {};
    if (delivery.snapshot == nullptr) continue;
    host_segments_[k] =
        MakeSegmentRow(model_->arena.segments[k], delivery.key, mapper_->ForGpu(delivery.snapshot));
  }
}

Status GpuProcessor::MixAll(std::span<const Delivery> deliveries, const Weights& weights,
                            const std::byte* own_slot, float alpha, gpu::MixMode mode,
                            std::span<SegmentMix> results, const char* what) {
  const auto is_there = [](const Delivery& delivery) { return delivery.snapshot != nullptr; };
  if (std::none_of(deliveries.begin(), deliveries.end(), is_there)) return {};
  SetDeliveries(deliveries);
  Status status;
  for (const SegmentWindow& window : windows()) {
    const std::byte* own = own_slot == nullptr ? nullptr : mapper_->ForGpu(own_slot);
    if (mapper_->is_staged()) {
      status = StageDeliveries(window, deliveries, own_slot, weights);
      if (own != nullptr) own = mapper_->staging();
    }
    if (status.ok())
      status = Run(what, mix_kernel(), BlocksOf(window), pieces_.get(), weights, own, alpha, mode);
    if (!status.ok()) return status;
  }
  for (size_t k = 0; k < results.size(); ++k) {
    if (!is_there(deliveries[k])) continue;
    const gpu::Segment& segment = host_segments_[k];
    SegmentMix& mix = results[k];
    mix = CheckSealWord(model_->arena.segments[k], deliveries[k].key, segment.found_seal_word);
    if (mix.outcome != Outcome::kArrived) continue;
    mix.blocks_bad = segment.blocks_bad;
    mix.difference_squared = segment.difference_squared;
    if (segment.blocks_bad > 0) mix.outcome = Outcome::kCorrupt;
  }
  return status;
}

Status GpuProcessor::Mix(std::span<const Delivery> deliveries, float alpha,
                         const std::byte* own_slot, const Weights& weights,
                         std::span<SegmentMix> results) {
  SetTensors(weights);
  return MixAll(deliveries, weights, own_slot, alpha, gpu::MixMode::kMix, results, "mixing");
}

Status GpuProcessor::Verify(std::span<const Delivery> deliveries, std::span<SegmentMix> results) {
  const Weights none = {nullptr, own_stream_};
  return MixAll(deliveries, none, nullptr, 0, gpu::MixMode::kVerify, results, "verifying");
}

Status GpuProcessor::Keep(std::span<const Delivery> deliveries, std::byte* slot,
                          std::span<SegmentMix> results) {
  if (Status status = Verify(deliveries, results); !status.ok()) return status;
  QueuedWork work(*gpu_, own_stream_);
  for (size_t k = 0; k < segments(); ++k) {
    if (deliveries[k].snapshot == nullptr || results[k].outcome != Outcome::kArrived) continue;
    const SegmentPlace& place = model_->arena.segments[k];
    work.Copy(mapper_->ForGpu(deliveries[k].snapshot) + place.offset, place.total_bytes,
              mapper_->ForGpu(slot) + place.offset);
  }
  return work.Wait("copying snapshots");
}

Status GpuProcessor::Replace(std::span<const Delivery> deliveries, const Weights& weights) {
  SetTensors(weights);
  const auto mode =
      model_->wire == WireFormat::kFp32 ? gpu::MixMode::kCopy : gpu::MixMode::kReplace;
  return MixAll(deliveries, weights, nullptr, 1, mode, {}, "copying weights");
}

Status GpuProcessor::FindNonFinite(const Weights& weights, std::span<uint8_t> found) {
  SetTensors(weights);
  std::fill_n(host_segments_.get(), segments(), gpu::Segment{});
  Status status = Run("looking for NaN", gpu_->kernels().find_non_finite,
                      {blocks_.get(), model_->pieces.blocks().size()}, pieces_.get(), weights);
  for (size_t k = 0; k < found.size(); ++k) found[k] = host_segments_[k].non_finite != 0 ? 1 : 0;
  return status;
}

}  // namespace

Status MakeGpuProcessor(const Weights& weights, attach::SnapshotMemory snapshots,
                        const ModelLayout* model, std::unique_ptr<Processor>* processor,
                        weightmesh_memory global_memory) {
  std::unique_ptr<Gpu> gpu;
  if (Status status = Gpu::Open(weights.data[0], &gpu); !status.ok()) return status;
  auto made = std::make_unique<GpuProcessor>(std::move(gpu), snapshots, model, global_memory);
  Status status = made->Prepare();
  *processor = std::move(made);
  return status;
}

}  // namespace weightmesh::client
