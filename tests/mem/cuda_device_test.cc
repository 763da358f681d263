// GPU memory for arenas: others can map it, and what cannot be had is refused with the reason. Runs
// with two GPUs.
#include "cuda/cuda_device.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>

#include "tests/gpu_double/gpu.h"
#include "tests/gpu_double/memory/imported_memory.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::StartsWith;

constexpr uint64_t kBytes = 100'001;

std::vector<std::byte> ReadGpu(const Gpu& gpu, CUdeviceptr address, size_t bytes) {
  std::vector<std::byte> read(bytes, std::byte{1});
  Check(gpu.cuda(), gpu.cuda().MemcpyAsync(reinterpret_cast<CUdeviceptr>(read.data()), address,
                                           bytes, gpu.stream()));
  gpu.Wait();
  return read;
}

// The GPU with number 0, which `Gpu` uses, too.
Device* First(Gpus* gpus) {
  CUuuid uuid = {};
  std::string problem;
  const CudaDriver* const cuda = OpenCudaDriver(&problem);
  EXPECT_NE(cuda, nullptr) << problem;
  Check(*cuda, cuda->DeviceGetUuid(&uuid, 0));
  const auto found = gpus->find(GpuName(absl::string_view(uuid.bytes, sizeof uuid.bytes)));
  EXPECT_TRUE(found != gpus->end() && found->second.ok());
  return found->second->get();
}

TEST(CudaDeviceTest, GivesZeroedMemoryThatATrainerCanMap) {
  absl::StatusOr<Gpus> gpus = OpenGpus();
  ASSERT_TRUE(gpus.ok()) << gpus.status();
  Device* const device = First(&*gpus);
  EXPECT_THAT(std::string(device->name()), StartsWith("GPU-"));
  auto memory = device->Allocate(kBytes);
  ASSERT_TRUE(memory.ok()) << memory.status();
  const MemoryRegion region = (*memory)->region();
  EXPECT_EQ(region.bytes, kBytes);
  EXPECT_EQ(region.kind, MemoryKind::kCuda);

  const Gpu gpu;
  EXPECT_EQ(ReadGpu(gpu, region.address, kBytes), std::vector<std::byte>(kBytes));
  const ImportedMemory trainers(gpu.cuda(), 0, (*memory)->descriptor(), kBytes);
  Check(gpu.cuda(), gpu.cuda().MemsetD8Async(trainers.address() + 7, 42, 1, gpu.stream()));
  gpu.Wait();
  EXPECT_EQ(ReadGpu(gpu, region.address + 7, 1)[0], std::byte{42});
  memory->reset();  // what the trainer has mapped stays
  EXPECT_EQ(ReadGpu(gpu, trainers.address() + 7, 1)[0], std::byte{42});
}

TEST(CudaDeviceTest, OpensEveryGpu) {
  const absl::StatusOr<Gpus> gpus = OpenGpus();
  ASSERT_TRUE(gpus.ok()) << gpus.status();
  EXPECT_EQ(gpus->size(), 2u);
}

TEST(CudaDeviceTest, SaysHowMuchMemoryIsFree) {
  absl::StatusOr<Gpus> gpus = OpenGpus();
  ASSERT_TRUE(gpus.ok()) << gpus.status();
  Device* const device = First(&*gpus);
  for (const uint64_t bytes : {uint64_t{1} << 50, UINT64_MAX}) {
    const absl::Status status = device->Allocate(bytes).status();
    EXPECT_EQ(status.code(), absl::StatusCode::kResourceExhausted) << status;
    EXPECT_THAT(std::string(status.message()), HasSubstr("are free on GPU-"));
  }
  EXPECT_EQ(device->Allocate(0).status().code(), absl::StatusCode::kInvalidArgument);
}

// A fault of the driver in any step is an error, and leaves nothing behind; the double checks that.
TEST(CudaDeviceTest, AFailedAllocationLeavesNothingBehind) {
  absl::StatusOr<Gpus> gpus = OpenGpus();
  ASSERT_TRUE(gpus.ok()) << gpus.status();
  Device* const device = First(&*gpus);
  for (const std::string call :
       {"cuMemCreate", "cuMemExportToShareableHandle", "cuMemAddressReserve", "cuMemMap",
        "cuMemSetAccess", "cuStreamCreate", "cuMemsetD8Async"}) {
    ::setenv("WEIGHTMESH_GPU_DOUBLE_FAULTS", (call + ":1=1").c_str(), 1);
    const absl::Status status = device->Allocate(kBytes).status();
    ::unsetenv("WEIGHTMESH_GPU_DOUBLE_FAULTS");
    EXPECT_EQ(status.code(), absl::StatusCode::kUnavailable) << call;
    EXPECT_THAT(std::string(status.message()), HasSubstr("CUDA_ERROR_INVALID_VALUE")) << call;
  }
  EXPECT_TRUE(device->Allocate(kBytes).ok());
}

TEST(CudaDeviceTest, AGpuThatCannotShareMemoryIsNamedWithTheReason) {
  ::setenv("WEIGHTMESH_GPU_DOUBLE_VMM", "0", 1);
  const absl::StatusOr<Gpus> gpus = OpenGpus();
  ::unsetenv("WEIGHTMESH_GPU_DOUBLE_VMM");
  ASSERT_TRUE(gpus.ok()) << gpus.status();
  ASSERT_EQ(gpus->size(), 2u);
  EXPECT_THAT(std::string(gpus->begin()->second.status().message()),
              HasSubstr("cannot share memory"));
}

}  // namespace
}  // namespace weightmesh
