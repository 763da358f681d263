// The kernels of a global model give the bits of the CPU.
#include "client/src/gpu/gpu_coder.h"

#include <gtest/gtest.h>

#include <cmath>

#include "client/src/global/passes.h"
#include "client/src/weights/host_coder.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh::client::global {
namespace {

// Updates with each number of bits, and steps that are the updates of the exchange before.
std::vector<Code> ExchangeAlone(GlobalModel* model, Coder* coder, const Weights& weights) {
  const Access access = {coder};
  const MoveWatch watch(model->layout().pieces);
  Passes passes(model, &access, &weights);
  std::vector<Code> codes;
  for (uint32_t k = 0; k < model->layout().count(); ++k) {
    SharedCode last;
    for (const uint32_t bits : {2, 4, 8, 32}) {
      const auto update = std::make_shared<Code>();
      for (const Piece& piece : model->layout().segments[k].pieces)
        AddPiece(piece, bits, 0, 0, update.get());
      passes.Encode(k, update.get());
      EXPECT_TRUE(passes.Run().ok());
      codes.push_back(*update);
      if (last == nullptr) last = update;
      model->AddStep({.segment = k, .code = last}, /*is_owner=*/false);
      passes.Apply(k, {{std::exchange(last, update)}, update}, watch);
    }
  }
  EXPECT_TRUE(passes.Run().ok());
  return codes;
}

TEST(GpuCoder, GivesTheCodesAndWeightsOfTheCpu) {
  const Layout layout(std::vector<TensorShape>{{9100, 70}}, 4);
  std::vector<float> x(layout.parameters);
  for (size_t i = 0; i < x.size(); ++i)
    x[i] = i % 999 == 0 ? 0 : std::sin(static_cast<float>(i * i));
  const weightmesh::Gpu device;
  const weightmesh::GpuArray<float> on_gpu(device, x);
  float* const data[] = {x.data(), on_gpu.data()};
  GlobalModel of_cpu(&layout);
  GlobalModel of_gpu(&layout);
  MixPool pool(1);
  HostCoder host(&pool);
  std::unique_ptr<Gpu> gpu;
  std::unique_ptr<Coder> coder;
  ASSERT_TRUE(Gpu::Open(on_gpu.data(), &gpu).ok());
  ASSERT_TRUE(MakeGpuCoder(gpu.get(), of_gpu.values(), &coder).ok());
  EXPECT_TRUE(ExchangeAlone(&of_cpu, &host, {&data[0]}) ==
              ExchangeAlone(&of_gpu, coder.get(), {&data[1], device.stream()}));
  EXPECT_TRUE(on_gpu.Read() == x);
}

}  // namespace
}  // namespace weightmesh::client::global
