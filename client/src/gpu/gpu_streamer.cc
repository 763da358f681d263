// GpuStreamer: the GPU arithmetic of a run that syncs one fragment of the model per round.
//
// Background: with `fragments`, the model is split into equal parts, and each sync *round* carries
// one of them while the training continues, as in streaming DiLoCo. A replica *publishes* its
// fragment in shared memory, the daemon fetches the peers' copies, and an *outer step* then moves
// the weights to their average and, by momentum, a little beyond.
//
// This file launches the kernels of cuda/kernels/stream_publish.h and cuda/kernels/stream_apply.h
// on the trainer's stream. They fill the tables of a StreamLedger, which makes the decisions on the
// host. Kernels reach s and the shared memory in place. If the driver cannot page-lock those, they
// are *staged*: the kernels work on copies of one fragment.
//
// Terms:
// - x is the trainer's weights, y the fragment as it was published, and s the *outer buffer*: the
//   outer optimizer's state, one value per weight, which trails the average.
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - A *row* tells the kernels where one segment lies, and how its checksums are seeded. Publish has
//   one for each own segment, and Apply one for each segment of each peer. `host_rows_` is the
//   host's copy of the table `rows_`.
// - A Delivery points to one peer's data for one segment, and its `snapshot` is null if none came.
// - A *part* is the part of one tensor in the whole fragment.
//
// Prepare is called once, and Restart sets s = x. Each round then calls Publish, and later Apply.
// Sample may be called in between and afterwards. Restore sets x = s, when the weights have become
// unusable. A QueuedWork enqueues copies and kernels, and its Wait returns the first error.
// `mapper_` gives kernels their address for the memory that is shared with the daemon.
#include "client/src/gpu/gpu_streamer.h"

#include <algorithm>
#include <bit>
#include <span>
#include <vector>

#include "client/src/gpu/gpu_memory.h"
#include "client/src/gpu/gpu_tables.h"
#include "client/src/gpu/queued_work.h"
#include "client/src/weights/stream_ledger.h"
#include "cuda/kernels/stream_call.h"

namespace weightmesh::client {
namespace {

static_assert(gpu::kStreamPeersMax == kPeersMax);

class GpuStreamer : public Streamer {
 public:
  GpuStreamer(const Gpu* gpu, GpuMapper* mapper, const FragmentedModel* model)
      : gpu_(gpu),
        mapper_(mapper),
        model_(model),
        ledger_(model),
        host_rows_(model->arena.rows()) {}

  // Call it once.
  Status Prepare(CUstream stream);

  Status Restart(const Weights& weights) override { return CopyAll(weights, /*to_outer=*/true); }
  Status Restore(const Weights& weights) override { return CopyAll(weights, /*to_outer=*/false); }
  float* outer_buffer() override { return s_.get(); }
  void SetDistantHalvings(uint32_t halvings) override { ledger_.set_distant_halvings(halvings); }
  Status Publish(uint32_t fragment, const SealKey& key, const Weights& weights, std::byte* slot,
                 Move* move) override;
  Status Sample(const Weights& weights, float* samples) override;
  Status Apply(std::span<const Delivery> deliveries, float alpha, std::span<const OuterStep> outer,
               const Weights& weights, std::span<SegmentMix> results, ReachCount* reach) override;

 private:
  size_t segments() const { return model_->arena.segments.size(); }
  size_t tensors() const { return model_->tensor_parameters.size(); }
  Status Allocate(size_t ranges, size_t pieces);
  Status CopyAll(const Weights& weights, bool to_outer);
  // The kernels' argument for the current fragment.
  gpu::StreamCall MakeCall() const;
  // Copies the fragment's part of s to staged_s_ or back, if there is such a copy.
  void StageOuter(bool to_gpu, QueuedWork* work);
  // The address at which kernels find the peer's data of a row. It queues a copy if that is staged.
  const std::byte* DeliveryForKernels(size_t row, const std::byte* snapshot, QueuedWork* work);

  const Gpu* const gpu_;
  GpuMapper* const mapper_;
  const FragmentedModel* const model_;
  StreamLedger ledger_;
  std::vector<gpu::Segment> host_rows_;
  PinnedArray<float> s_{gpu_};
  CUdeviceptr s_for_gpu_ = 0;       // the kernels' address of s_, if that is page-locked
  GpuArray<float> staged_s_{gpu_};  // of one fragment, if s is not locked
  GpuArray<float> y_{gpu_};
  // The plans of all fragments, one after another, and where each begins. All fragments have the
  // same number of blocks.
  GpuArray<Block> blocks_{gpu_};
  GpuArray<StreamRange> ranges_{gpu_};
  GpuArray<StreamPiece> pieces_{gpu_};
  std::vector<size_t> first_range_ = {0};
  std::vector<size_t> first_piece_ = {0};
  // The tables of one call.
  GpuArray<float*> tensors_{gpu_};   // the addresses of x
  GpuArray<OuterStep> outer_{gpu_};  // by tensor
  GpuArray<StreamPart> parts_{gpu_};
  GpuArray<float> samples_{gpu_};
  GpuArray<gpu::Segment> rows_{gpu_};
  // These four mirror the ledger's tables of the same names.
  GpuArray<PieceMeasure> measures_{gpu_};
  GpuArray<OwnRange> own_ranges_{gpu_};
  GpuArray<RangeComparison> comparisons_{gpu_};
  GpuArray<uint32_t> blocks_bad_{gpu_};
};

// Allocates all memory at the start, since the trainer may fill the GPU later.
Status GpuStreamer::Allocate(size_t ranges, size_t pieces) {
  size_t samples = 1;
  for (const FragmentPlan& plan : ledger_.plans()) {
    samples = std::max(samples, CountSamples(plan.parts));
  }
  Status status = y_.Allocate(FragmentParameters(model_->parameters, model_->fragments));
  if (status.ok()) status = blocks_.Allocate(model_->fragments * ledger_.plan().blocks.size());
  if (status.ok()) status = ranges_.Allocate(ranges);
  if (status.ok()) status = pieces_.Allocate(pieces);
  if (status.ok()) status = tensors_.Allocate(tensors());
  if (status.ok()) status = outer_.Allocate(tensors());
  if (status.ok()) status = parts_.Allocate(tensors());
  if (status.ok()) status = samples_.Allocate(samples);
  if (status.ok()) status = rows_.Allocate(host_rows_.size());
  if (status.ok()) status = measures_.Allocate(ledger_.measures().size());
  if (status.ok()) status = own_ranges_.Allocate(ledger_.own_ranges().size());
  if (status.ok()) status = comparisons_.Allocate(ledger_.comparisons().size());
  if (status.ok()) status = blocks_bad_.Allocate(ledger_.blocks_bad().size());
  if (status.ok()) status = s_.Allocate(model_->parameters);
  if (status.ok())
    status = mapper_->ReserveStaging(model_->arena.peers * model_->arena.snapshot_bytes);
  if (!status.ok()) return status;
  // The driver has refused to page-lock s. So s is staged, and the mapper is told, for a warning.
  if (s_.refusal() != CUDA_SUCCESS) {
    mapper_->NoteRefusal(model_->parameters * sizeof(float), s_.refusal());
    return staged_s_.Allocate(FragmentParameters(model_->parameters, model_->fragments));
  }
  const Gpu::Current current(*gpu_);
  return gpu_->Check(gpu_->driver().MemHostGetDevicePointer(&s_for_gpu_, s_.get(), 0),
                     "mapping the outer buffer");
}

// Copies the tables that describe the fragments to the GPU. They never change.
Status GpuStreamer::Prepare(CUstream stream) {
  for (const FragmentPlan& plan : ledger_.plans()) {
    first_range_.push_back(first_range_.back() + plan.ranges.size());
    first_piece_.push_back(first_piece_.back() + plan.pieces.size());
  }
  if (Status status = Allocate(first_range_.back(), first_piece_.back()); !status.ok()) {
    return status;
  }
  QueuedWork work(*gpu_, stream);
  for (size_t k = 0; k < model_->fragments; ++k) {
    const FragmentPlan& plan = ledger_.plans()[k];
    work.Copy(plan.blocks.data(), plan.blocks.size(), blocks_.get() + k * plan.blocks.size());
    work.Copy(plan.ranges.data(), plan.ranges.size(), ranges_.get() + first_range_[k]);
    work.Copy(plan.pieces.data(), plan.pieces.size(), pieces_.get() + first_piece_[k]);
  }
  return work.Wait("copying the tables of the fragments");
}

// Copies the whole model from x to s, or from s to x.
Status GpuStreamer::CopyAll(const Weights& weights, bool to_outer) {
  QueuedWork work(*gpu_, weights.stream);
  float* s = s_.get();
  for (size_t i = 0; i < tensors(); ++i) {
    float* const x = weights.data[i];
    work.Copy(to_outer ? x : s, model_->tensor_parameters[i], to_outer ? s : x);
    s += model_->tensor_parameters[i];
  }
  ledger_.Forget();
  return work.Wait("copying the outer buffer");
}

// Collects the GPU addresses of all tables for the fragment that was published last.
gpu::StreamCall GpuStreamer::MakeCall() const {
  const uint32_t fragment = ledger_.fragment();
  gpu::StreamCall call = {};
  call.blocks = blocks_.get() + fragment * ledger_.plan().blocks.size();
  call.ranges = ranges_.get() + first_range_[fragment];
  call.pieces = pieces_.get() + first_piece_[fragment];
  call.tensors = tensors_.get();
  call.outer = outer_.get();
  call.parts = parts_.get();
  call.samples = samples_.get();
  call.rows = rows_.get();
  call.measures = measures_.get();
  call.own_ranges = own_ranges_.get();
  call.comparisons = comparisons_.get();
  call.blocks_bad = blocks_bad_.get();
  call.y = y_.get();
  call.s = staged_s_.get() != nullptr ? staged_s_.get()
                                      : std::bit_cast<float*>(s_for_gpu_) + ledger_.plan().begin;
  call.segments = static_cast<uint32_t>(segments());
  call.peers = model_->arena.peers;
  call.bits = WireBits(model_->wire);
  call.is_modulo = IsModulo(model_->wire) ? 1 : 0;
  return call;
}

void GpuStreamer::StageOuter(bool to_gpu, QueuedWork* work) {
  if (staged_s_.get() == nullptr) return;
  float* const s = s_.get() + ledger_.plan().begin;
  const uint64_t count = model_->BeginOf(ledger_.fragment() + 1) - ledger_.plan().begin;
  work->Copy(to_gpu ? s : staged_s_.get(), count, to_gpu ? staged_s_.get() : s);
}

const std::byte* GpuStreamer::DeliveryForKernels(size_t row, const std::byte* snapshot,
                                                 QueuedWork* work) {
  if (!mapper_->is_staged()) return mapper_->ForGpu(snapshot);
  // The staging buffer has room for one whole fragment of each peer.
  std::byte* const copy = mapper_->staging() + row / segments() * model_->arena.snapshot_bytes;
  const SegmentPlace& place = model_->arena.segments[row % segments()];
  work->Copy(snapshot + place.offset, place.total_bytes, copy + place.offset);
  return copy;
}

// Writes a fragment into `slot`, where the peers read it. It waits for the GPU twice: the first
// kernel copies x to y and measures it, the host then chooses the quantization, and more kernels
// encode. `key` names the replica and the round, and `move` gets the fragment's distance from s.
Status GpuStreamer::Publish(uint32_t fragment, const SealKey& key, const Weights& weights,
                            std::byte* slot, Move* move) {
  ledger_.Begin(fragment);
  const FragmentPlan& plan = ledger_.plan();
  const Gpu::Kernels& kernels = gpu_->kernels();
  gpu::StreamCall call = MakeCall();
  std::byte* const written = mapper_->is_staged() ? mapper_->staging() : mapper_->ForGpu(slot);
  call.slot = reinterpret_cast<uint8_t*>(written);
  QueuedWork work(*gpu_, weights.stream);
  StageOuter(/*to_gpu=*/true, &work);
  work.Copy(weights.data, tensors(), tensors_.get());
  work.Launch(kernels.stream_measure, plan.pieces.size(), gpu::kRangeThreads, call);
  work.Copy(measures_.get(), plan.pieces.size(), ledger_.measures().data());
  if (Status status = work.Wait("measuring a fragment"); !status.ok()) return status;

  *move = ledger_.SumMeasures();
  for (const Block& block : plan.blocks) ledger_.ChooseHeaders(block);
  for (size_t k = 0; k < segments(); ++k) {
    const SealKey segment_key = {key.replica_high, key.replica_low, key.round, k};
    host_rows_[k] = MakeSegmentRow(model_->arena.segments[k], segment_key);
    // A segment's *seal word* names its sender and round, and says whether its values are finite.
    host_rows_[k].seal_word = ledger_.SealWord(segment_key);
  }
  work.Copy(host_rows_.data(), segments(), rows_.get());
  work.Copy(ledger_.own_ranges().data(), plan.ranges.size(), own_ranges_.get());
  // The formats mod4 and mod8 send only low bits, and put a checksum of the high bits into each
  // header.
  if (IsModulo(model_->wire)) {
    work.Launch(kernels.stream_check, plan.ranges.size(), gpu::kRangeThreads, call);
  }
  work.Launch(kernels.stream_encode, plan.blocks.size(), gpu::kThreads, call);
  for (size_t k = 0; mapper_->is_staged() && k < segments(); ++k) {
    const SegmentPlace& place = model_->arena.segments[k];
    work.Copy(written + place.offset, place.total_bytes, slot + place.offset);
  }
  return work.Wait("publishing a fragment");
}

// Fetches the few hundred values of each tensor by which the outer step is chosen.
Status GpuStreamer::Sample(const Weights& weights, float* samples) {
  const std::vector<StreamPart>& parts = ledger_.plan().parts;
  QueuedWork work(*gpu_, weights.stream);
  work.Copy(weights.data, tensors(), tensors_.get());
  work.Copy(parts.data(), parts.size(), parts_.get());
  work.Launch(gpu_->kernels().stream_sample, parts.size(), gpu::kRangeThreads, MakeCall());
  work.Copy(samples_.get(), CountSamples(parts), samples);
  return work.Wait("sampling a fragment");
}

// Ends the round: one kernel verifies the peers' blocks, and one averages them and takes the outer
// step. `alpha` is the weight of each peer in the average, and `outer` has each tensor's outer
// step. `results` gets the outcome of each delivery, and `reach` counts the values that were too
// far from this replica's for mod4 or mod8 to decode.
Status GpuStreamer::Apply(std::span<const Delivery> deliveries, float alpha,
                          std::span<const OuterStep> outer, const Weights& weights,
                          std::span<SegmentMix> results, ReachCount* reach) {
  QueuedWork work(*gpu_, weights.stream);
  StageOuter(/*to_gpu=*/true, &work);
  std::fill(host_rows_.begin(), host_rows_.end(), gpu::Segment{});
  for (size_t row = 0; row < deliveries.size(); ++row) {
    const Delivery& delivery = deliveries[row];
    if (delivery.snapshot == nullptr) continue;
    host_rows_[row] = MakeSegmentRow(model_->arena.segments[row % segments()], delivery.key,
                                     DeliveryForKernels(row, delivery.snapshot, &work));
  }
  for (size_t k = 0; k < segments(); ++k) {
    // A *distant* peer is on a slow link and syncs rarely. Averaging with it gets no momentum. The
    // flag holds for the whole segment, and the kernel reads it from the first peer's row.
    host_rows_[k].has_distant_partner = ledger_.HasDistantPartner(deliveries, k) ? 1 : 0;
  }
  const FragmentPlan& plan = ledger_.plan();
  gpu::StreamCall call = MakeCall();
  call.factors = ledger_.Factors(alpha);
  const std::span<uint32_t> blocks_bad = ledger_.blocks_bad();
  work.Copy(weights.data, tensors(), tensors_.get());
  work.Copy(outer.data(), tensors(), outer_.get());
  work.Copy(host_rows_.data(), host_rows_.size(), rows_.get());
  work.Launch(gpu_->kernels().stream_verify, blocks_bad.size(), gpu::kThreads, call);
  work.Launch(gpu_->kernels().stream_apply, plan.ranges.size(), gpu::kRangeThreads, call);
  StageOuter(/*to_gpu=*/false, &work);
  work.Copy(rows_.get(), host_rows_.size(), host_rows_.data());
  work.Copy(blocks_bad_.get(), blocks_bad.size(), blocks_bad.data());
  work.Copy(comparisons_.get(), plan.ranges.size() * call.peers, ledger_.comparisons().data());
  if (Status status = work.Wait("mixing a fragment"); !status.ok()) return status;

  for (size_t row = 0; row < deliveries.size(); ++row) {
    if (deliveries[row].snapshot == nullptr) continue;
    // The kernel has copied the peer's seal word into the row.
    results[row] = CheckSealWord(model_->arena.segments[row % segments()], deliveries[row].key,
                                 host_rows_[row].found_seal_word);
  }
  ledger_.End(deliveries, results, reach);
  return {};
}

}  // namespace

Status MakeGpuStreamer(const Gpu* gpu, GpuMapper* mapper, const FragmentedModel* model,
                       CUstream stream, std::unique_ptr<Streamer>* streamer) {
  auto made = std::make_unique<GpuStreamer>(gpu, mapper, model);
  if (Status status = made->Prepare(stream); !status.ok()) return status;
  *streamer = std::move(made);
  return {};
}

}  // namespace weightmesh::client
