// Tests the fallbacks of the global model's GPU coder, on the mock CUDA driver: a GPU with little
// memory, a driver that cannot page-lock host memory, and a kernel that computes wrong values.
//
// The *global model* is the copy of the weights that all replicas share under "auto". The *coder*
// encodes the trainer's difference from it, and applies its changes, in *passes* over *tiles* of
// weights. CoderTwins runs the same passes on the GPU and the CPU, and compares their bits.
#include <gmock/gmock.h>

#include "tests/client/gpu/coder_twins.h"
#include "tests/gpu_double/setting.h"

namespace weightmesh::client {
namespace {

using testing::HasSubstr;

size_t FreeBytes(const weightmesh::Gpu& device) {
  size_t free = 0;
  size_t total = 0;
  Check(device.cuda(), device.cuda().MemGetInfo(&free, &total));
  return free;
}

std::vector<CoderTwins::Shape> FewTiles() {
  return std::vector<CoderTwins::Shape>(20, {.rows = 7, .columns = 45});
}

// With WEIGHTMESH_HOST the global model stays in host memory, and the coder must take less than a
// tenth of its size on the GPU. WEIGHTMESH_CUDA asks for a whole copy there.
TEST(GpuCoderLimits, TakesLessOfTheGpuThanTenFragmentsUnlessAsked) {
  const std::vector<float> global(8 << 20);
  const weightmesh::Gpu device;
  const weightmesh::GpuArray<float> x(device, std::vector<float>{1});
  std::unique_ptr<Gpu> gpu;
  ASSERT_TRUE(Gpu::Open(x.data(), &gpu).ok());
  const size_t before = FreeBytes(device);
  std::unique_ptr<Coder> coder;
  std::string warning;
  ASSERT_TRUE(MakeGpuCoder(gpu.get(), global, WEIGHTMESH_HOST, &coder, &warning).ok());
  constexpr uint8_t kBits = 32;
  uint8_t code[8] = {kBits};  // a header that begins with the bits per weight, and one weight
  const update_code::EncodePass pass = {
      .tile = {.weights = x.data(), .stride = 1, .columns = 1, .count = 1, .is_statistic = 0},
      .global = global.data(),
      .code = code,
      .bits = kBits};
  update_code::Measure measure = {};
  ASSERT_TRUE(coder->Run({.stream = device.stream()}, {}, {&pass, 1}, {&measure, 1}).ok());
  EXPECT_LT(before - FreeBytes(device), global.size() * sizeof(float) / 10);

  // The mock GPU now has 20 MB, which cannot hold the 32 MiB of the global model.
  const Setting memory("MEMORY", "20000000");
  const Status status = MakeGpuCoder(gpu.get(), global, WEIGHTMESH_CUDA, &coder, &warning);
  EXPECT_EQ(status.code, WEIGHTMESH_RESOURCES);
  EXPECT_THAT(status.message, HasSubstr("global_memory"));
}

TEST(GpuCoderLimits, ThousandsOfPassesAllocateNothing) {
  CoderTwins twins(std::vector<CoderTwins::Shape>(2000, {.rows = 1, .columns = 3}));
  ASSERT_TRUE(twins.MakeCoder(WEIGHTMESH_HOST).ok());
  // FUNCTION:N=ERROR fails the Nth call from now on, and 719 is CUDA_ERROR_LAUNCH_FAILED. So any
  // allocation fails the exchange.
  const Setting faults("FAULTS", "cuMemAlloc:1=719,cuMemHostAlloc:1=719");
  twins.ExpectEqualExchange();
}

TEST(GpuCoderLimits, SendsTheGlobalModelIfItCannotBeLocked) {
  const Setting locked("LOCKED", "0");  // the host bytes that the driver can page-lock
  CoderTwins twins(FewTiles());
  ASSERT_TRUE(twins.MakeCoder(WEIGHTMESH_HOST).ok());
  EXPECT_THAT(twins.warning(), HasSubstr("cannot lock the global model"));
  twins.ExpectEqualExchange();
}

TEST(GpuCoderLimits, UsesTheCpuIfAKernelIsWrong) {
  for (const char* kernel : {"weightmesh_apply_steps", "weightmesh_encode_updates"}) {
    const Setting broken("BROKEN", kernel);  // it runs with half of its threads
    CoderTwins twins(FewTiles());
    ASSERT_TRUE(twins.MakeCoder(WEIGHTMESH_HOST).ok());
    EXPECT_THAT(twins.warning(), HasSubstr("other results than the CPU"));
    twins.ExpectEqualExchange();
  }
}

}  // namespace
}  // namespace weightmesh::client
