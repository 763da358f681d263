// Checks that the GPU kernels which encode the global model's updates and apply its steps give
// exactly the bits of the CPU. Otherwise replicas on different devices would drift apart.
//
// The *global model* is the copy of the weights that all replicas share under "auto". An *update*
// is a replica's difference from it, a *step* is a change to it, and a *code* is the quantized form
// of either. A Coder does this arithmetic on one kind of device.
#include "client/src/gpu/gpu_coder.h"

#include <gtest/gtest.h>

#include <cmath>

#include "client/src/sync/global/updater/passes.h"
#include "client/src/weights/host_coder.h"
#include "tests/client/gpu/coder_twins.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh::client::global {
namespace {

// Plays a run of one replica. For each slice of the model it encodes an update with 2, 4, 8 and 32
// bits, and each time applies the previous update as the step. Returns the updates' codes.
std::vector<Code> ExchangeAlone(GlobalModel* model, Coder* coder, const Weights& weights) {
  const Access access = {coder};
  const UpdateMonitor watch(model->layout().pieces);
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
      model->AddStep({.segment = k, .parent = model->VersionOf(k), .code = last},
                     /*is_owner=*/false);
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
  std::string warning;
  ASSERT_TRUE(MakeGpuCoder(gpu.get(), of_gpu.values(), WEIGHTMESH_CUDA, &coder, &warning).ok());
  EXPECT_TRUE(ExchangeAlone(&of_cpu, &host, {&data[0]}) ==
              ExchangeAlone(&of_gpu, coder.get(), {&data[1], device.stream()}));
  EXPECT_TRUE(on_gpu.Read() == x);
}

TEST(GpuCoder, GivesTheBitsOfTheCpuForRandomPasses) {
  std::vector<CoderTwins::Shape> shapes = {{256, 256}};
  for (const uint32_t columns : {1, 8, 31, 32, 33, 127, 128, 129, 300}) {
    for (uint32_t rows = 1; rows <= 7; ++rows) shapes.push_back({rows, columns});
  }
  for (const weightmesh_memory memory : {WEIGHTMESH_HOST, WEIGHTMESH_CUDA}) {
    CoderTwins twins(shapes);
    ASSERT_TRUE(twins.MakeCoder(memory).ok());
    ASSERT_EQ(twins.warning(), "");
    for (int exchange = 0; exchange < 4; ++exchange) twins.ExpectEqualExchange();
    // A largest magnitude above kLargest is how the coder reports a value that is not finite.
    for (const float value : {NAN, INFINITY, -INFINITY})
      EXPECT_GT(twins.MeasureWith(value).largest, update_code::kLargest);
  }
}

}  // namespace
}  // namespace weightmesh::client::global
