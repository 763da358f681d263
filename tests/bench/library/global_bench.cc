// global_bench: a trainer's two passes for a global model, compared with loops that only read and
// write as much memory.
//
// The model has layers of GPT-2, and is larger than the caches. The passes work on the tiles of its
// layout, and the loops on contiguous memory. The times are those of one thread's CPU.
//
// With "auto", all replicas share a *global model*. The pass *encode* quantizes the difference
// between the trainer's weights and that model, and *apply* adds a quantized change of the model to
// the weights. A result is the loop's time divided by the pass's, and its `bar` is the least
// acceptable value. The layout splits the model into *segments*, and those into *pieces*.
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <optional>
#include <random>
#include <string>
#include <vector>

#include "absl/strings/str_format.h"
#include "client/src/kernels/kernels.h"
#include "client/src/sync/global/updater/passes.h"
#include "client/src/weights/host_coder.h"
#include "tests/bench/best_of.h"
#include "tests/bench/library/stream_kernels.h"
#include "tests/bench/options.h"
#include "tests/bench/report.h"

namespace weightmesh::bench {
namespace {

namespace global = client::global;

constexpr int kGlobalLayers = 6;
constexpr uint32_t kGlobalReplicas = 16;
constexpr size_t kTensorAlignment = 64;  // as in PyTorch

std::vector<global::TensorShape> TransformerLayers(uint64_t width) {
  std::vector<global::TensorShape> shapes;
  for (int layer = 0; layer < kGlobalLayers; ++layer) {
    for (const auto& [rows, columns] : {std::pair(3, 1), {1, 1}, {4, 1}, {1, 4}}) {
      shapes.push_back({rows * width * columns * width, rows * width});
      shapes.push_back({rows * width});  // its bias
      shapes.push_back({width});         // of a norm
    }
  }
  return shapes;
}

// The shortest times of a pass and of its loop.
struct PassTimes {
  double pass = INFINITY;
  double loop = INFINITY;
};

// A model and its global model. The weights differ from it by 2 % noise, as after some training.
class GlobalSubject {
 public:
  explicit GlobalSubject(const std::vector<global::TensorShape>& shapes)
      : layout_(shapes, kGlobalReplicas), memory_(layout_.parameters + kTensorAlignment) {
    float* next = memory_.data();
    while (reinterpret_cast<uintptr_t>(next) % kTensorAlignment != 0) ++next;
    for (const global::TensorShape& shape : shapes)
      tensors_.push_back(std::exchange(next, next + shape.parameters));
    weights_.data = tensors_.data();
    std::minstd_rand random(shapes.size());
    std::vector<float> normal(100'003);
    for (float& value : normal) value = std::normal_distribution<float>(0, 0.02F)(random);
    for (size_t i = 0; i < memory_.size(); ++i) memory_[i] = normal[i % 100'003];
    if (!passes_.ReadAll(model_.values()).ok()) std::abort();
    for (size_t i = 0; i < memory_.size(); ++i) memory_[i] += normal[i % 99'991] / 50;
  }

  void Measure(uint32_t bits, int turns, PassTimes* encode, PassTimes* apply) {
    const Codes updates = MakeCodes(bits);
    const Codes steps = MakeCodes(bits);
    Encode(steps);
    const size_t count = layout_.parameters;
    std::vector<uint32_t> update(count * bits / 32);
    const std::vector<uint32_t> step(update.size(), 1);
    for (int turn = 0; turn < turns; ++turn) {
      TimeOnCpu(&encode->pass, [&] { Encode(updates); });
      TimeOnCpu(&apply->pass, [&] { Apply(steps, updates); });
      TimeOnCpu(&encode->loop, [&] {
        StreamEncode(tensors_[0], model_.values().data(), count, bits, update.data());
      });
      TimeOnCpu(&apply->loop,
                [&] { StreamApply(step.data(), update.data(), bits, count, tensors_[0]); });
    }
  }

 private:
  using Codes = std::vector<std::shared_ptr<global::Code>>;  // by segment

  Codes MakeCodes(uint32_t bits) const {
    Codes codes;
    for (const global::Segment& segment : layout_.segments) {
      codes.push_back(std::make_shared<global::Code>());
      for (const global::Piece& piece : segment.pieces)
        AddPiece(piece, bits, 0, 0, codes.back().get());
    }
    return codes;
  }
  void Encode(const Codes& codes) {
    for (uint32_t k = 0; k < layout_.count(); ++k) passes_.Encode(k, codes[k].get());
    if (!passes_.Run().ok()) std::abort();
  }
  void Apply(const Codes& steps, const Codes& updates) {
    for (uint32_t k = 0; k < layout_.count(); ++k)
      passes_.Apply(k, {{steps[k]}, updates[k]}, watch_);
    if (!passes_.Run().ok()) std::abort();
  }

  const global::Layout layout_;
  std::vector<float> memory_;
  std::vector<float*> tensors_;
  client::Weights weights_;
  global::GlobalModel model_{&layout_};
  const global::UpdateMonitor watch_{layout_.pieces};
  client::MixPool pool_{1};
  client::HostCoder coder_{&pool_};
  const global::Access access_ = {&coder_};
  global::Passes passes_{&model_, &access_, &weights_};
};

int Main(int argc, char** argv) {
  Options options;
  uint64_t width = 768;
  const std::optional<int> ended = ParseCommandLine(
      argc, argv,
      "Compares encode and apply of a global model with loops that read and write as much. A\n"
      "figure is the loop's CPU time divided by the pass's, each the best of several.",
      &options, {{"--width", &width, "of the 6 layers of a transformer", 16, 4096}});
  if (ended) return *ended;
  if (const client::Status status = client::CheckCpuVariable(); !status.ok()) {
    std::fprintf(stderr, "global_bench: %s\n", status.message.c_str());
    return 2;
  }

  Report report;
  GlobalSubject subject(TransformerLayers(options.smoke ? 32 : width));
  for (const uint32_t bits : {2, 4}) {
    PassTimes encode;
    PassTimes apply;
    subject.Measure(bits, options.smoke ? 1 : 15, &encode, &apply);
    for (const auto& [pass, times] : {std::pair("encode", encode), {"apply", apply}}) {
      const std::string name = absl::StrFormat("global-%s-%d", pass, bits);
      if (!options.Wants(name)) continue;
      report.Add(
          {.name = name,
           .what = absl::StrFormat("%s of a global model, %d bits", pass, bits),
           .against = "a STREAM-like loop with as many reads and writes",
           .figure = times.loop / times.pass,
           .bar = 0.7,
           .detail = absl::StrFormat("%.2f against %.2f ms", 1e3 * times.pass, 1e3 * times.loop)});
    }
  }
  return report.Write(options.json) ? 0 : 1;
}

}  // namespace
}  // namespace weightmesh::bench

int main(int argc, char** argv) { return weightmesh::bench::Main(argc, argv); }
