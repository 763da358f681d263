// Tests the GPU kernels of local_steps="auto" at startup. All replicas must compute identical bits,
// so if the GPU differs from the CPU on a small sample, the replica warns and falls back to the
// CPU.
//
// The kernels are behind the interface Coder, and work on *tiles* of the trainer's weights x. An
// *encode* pass quantizes x - g into a *code*, where g is the *global model* that all replicas
// share. An *apply* pass adds codes to x as *steps*, or replaces x with one. The sample covers each
// kind of tile, pass and bit width.
//
// MakeTriedCoder is the entry point. Its `memory` says whether the GPU keeps a copy of g, and the
// trial uses the same choice. Each encode also yields a Measure, the norm and the extremes of its
// tile, and those must be equal, too.
#include "client/src/gpu/coder_trial.h"

#include <algorithm>
#include <cmath>
#include <vector>

#include "client/src/gpu/copying_coder.h"

namespace weightmesh::client {
namespace {

// Enough for every kind of tile, and quick to run at each start.
constexpr size_t kSampleValues = 4096;
constexpr uint8_t kSampleBits[] = {2, 4, 8, 32};

// The inputs and all outputs of the test. Some weights are exactly 0, which has its own code.
struct TrialSample {
  TrialSample() {
    for (size_t i = 0; i < kSampleValues; ++i) {
      global[i] = std::sin(static_cast<float>(i));
      weights[i] = i % 300 == 0 ? 0 : global[i] + std::sin(static_cast<float>(i * i)) / 16;
    }
  }

  std::vector<float> global = std::vector<float>(kSampleValues);
  std::vector<float> weights = std::vector<float>(kSampleValues);
  std::vector<std::vector<uint8_t>> codes;
  std::vector<update_code::Measure> measures;
};

// Encodes a tile with each number of bits, and applies these codes as steps.
Status ExchangeTile(Coder* coder, const Weights& weights, const update_code::Tile& tile,
                    float* global, TrialSample* sample) {
  std::vector<update_code::EncodePass> encodes;
  // `moves_global` makes the pass add the steps to the GPU's copy of g, if there is one.
  update_code::ApplyPass apply = {.tile = tile,
                                  .global = global,
                                  .moves_global = 1,
                                  .step_count = 0,
                                  .steps = {},
                                  .own = nullptr,
                                  .low = -1,  // bounds that some weights reach
                                  .high = 1};
  for (const uint8_t bits : kSampleBits) {
    uint8_t* const code =
        sample->codes.emplace_back(update_code::PieceBytes(bits, tile.count)).data();
    code[0] = bits;  // the header's first byte
    encodes.push_back({.tile = tile,
                       .global = tile.is_statistic != 0 ? nullptr : global,
                       .code = code,
                       .bits = bits});
    apply.steps[apply.step_count++] = code;
  }
  // An apply pass subtracts the replica's own update. Any code serves as that.
  apply.own = apply.steps[0];
  sample->measures.resize(sample->codes.size());
  const auto measures = std::span(sample->measures).last(encodes.size());
  if (Status status = coder->Run(weights, /*applies=*/{}, encodes, measures); !status.ok())
    return status;
  // The host's g gets the steps before the apply pass runs, as it does in training.
  for (const update_code::EncodePass& pass : encodes)
    BestCodeKernels().add_step(pass.code, tile.count, tile.is_statistic != 0, global);
  // A final exact encode shows whether the GPU's copy of g has received the steps, too.
  return coder->Run(weights, {&apply, 1}, std::span(encodes).last(1), measures.last(1));
}

// Runs all passes with one coder. `x` is the address at which that coder reaches the sample's
// weights.
Status ExchangeSample(Coder* coder, const Weights& weights, float* x, TrialSample* sample) {
  // This tile has gaps between its rows, and more blocks than a kernel has warps. Its part of g
  // lies in whole pages, which the GPU can read in place.
  constexpr size_t kMatrixOffset = 1501;
  const update_code::Tile matrix = {
      .weights = x + kMatrixOffset, .stride = 57, .columns = 50, .count = 650, .is_statistic = 0};
  // A buffer such as a running mean, whose code holds x itself.
  const update_code::Tile statistic = {
      .weights = x, .stride = 40, .columns = 40, .count = 40, .is_statistic = 1};
  Status status = ExchangeTile(coder, weights, matrix, &sample->global[kMatrixOffset], sample);
  if (status.ok()) status = ExchangeTile(coder, weights, statistic, sample->global.data(), sample);
  if (!status.ok()) return status;
  // Without `global`, the pass overwrites the tile with its one step.
  const update_code::ApplyPass replace = {
      .tile = {.weights = x + 100, .stride = 9, .columns = 8, .count = 40, .is_statistic = 0},
      .global = nullptr,
      .moves_global = 0,
      .step_count = 1,
      .steps = {sample->codes.back().data()},
      .own = nullptr,
      .low = 0,
      .high = 0};
  return coder->Run(weights, {&replace, 1}, /*encodes=*/{}, /*measures=*/{});
}

// Copies the sample to the GPU, runs the passes there, and copies the weights back.
Status ExchangeOnGpu(const Gpu* gpu, CUstream stream, weightmesh_memory memory,
                     TrialSample* sample) {
  const auto copy = [&](const float* from, float* to) {
    QueuedWork work(*gpu, stream);
    work.Copy(from, kSampleValues, to);
    return work.Wait("trying the kernels");
  };
  GpuArray<float> x(gpu);
  std::unique_ptr<Coder> coder;
  std::string unused_warning;
  Status status = x.Allocate(kSampleValues);
  if (status.ok()) status = MakeGpuCoder(gpu, sample->global, memory, &coder, &unused_warning);
  if (status.ok()) status = copy(sample->weights.data(), x.get());
  if (status.ok()) status = ExchangeSample(coder.get(), {.stream = stream}, x.get(), sample);
  return status.ok() ? copy(x.get(), sample->weights.data()) : status;
}

template <typename Element>
bool HaveSameBits(const std::vector<Element>& a, const std::vector<Element>& b) {
  return std::ranges::equal(std::as_bytes(std::span(a)), std::as_bytes(std::span(b)));
}

}  // namespace

// Runs the sample on the CPU and on the GPU. It returns the GPU's Coder if all bits are equal, and
// otherwise one that copies the weights to the CPU.
Status MakeTriedCoder(const Gpu* gpu, CUstream stream, std::span<const float> global,
                      weightmesh_memory memory, std::unique_ptr<Coder>* coder,
                      std::string* warning) {
  TrialSample expected;
  TrialSample found = expected;
  MixPool pool(1);
  HostCoder cpu(&pool);
  Status status = ExchangeSample(&cpu, {}, expected.weights.data(), &expected);
  if (status.ok()) status = ExchangeOnGpu(gpu, stream, memory, &found);
  if (!status.ok()) return status;
  if (found.codes == expected.codes && HaveSameBits(found.weights, expected.weights) &&
      HaveSameBits(found.measures, expected.measures)) {
    return MakeGpuCoder(gpu, global, memory, coder, warning);
  }
  *warning =
      "the GPU's kernels gave other results than the CPU for a sample. So the global model stays "
      "in host memory, and the CPU works on copies of the weights, which is correct but slower. "
      "Check the GPU with nvidia-smi -q; if it is healthy, report this with that output";
  auto copying = std::make_unique<CopyingCoder>(gpu);
  status = copying->Prepare();
  *coder = std::move(copying);
  return status;
}

}  // namespace weightmesh::client
