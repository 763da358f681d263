// Breaks every rule of CUDA that the double enforces. The double must say so.
//
// Each test does it in a child process, because most of these errors stay.
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdlib>
#include <thread>

#include "cuda/kernels/kernel_tables.h"
#include "tests/gpu_double/gpu.h"
#include "tests/gpu_double/stream_capture.h"

namespace weightmesh::rules_test {
namespace {

constexpr int kStrictExit = 88;  // as in report.h
constexpr size_t kGranularity = 2 << 20;

// `breach` must be reported with a text that matches `report`.
void ExpectReported(void (*breach)(), const char* report) {
  EXPECT_EXIT(
      {
        ::setenv("WEIGHTMESH_GPU_DOUBLE_STRICT", "1", 1);
        breach();
        std::exit(0);
      },
      testing::ExitedWithCode(kStrictExit), report);
}

CUdeviceptr AddressOf(const void* pointer) { return reinterpret_cast<CUdeviceptr>(pointer); }

// For a kernel's error, which must come when somebody waits. Ends the process if it does not.
void Require(CUresult expected, CUresult found) {
  if (found == expected) return;
  std::fprintf(stderr, "error %d instead of %d\n", found, expected);
  std::_Exit(1);
}

constexpr size_t kParameters = 256;
constexpr size_t kSlotBytes = 1024 + 16;

// Publishes `kParameters` weights to a slot of kSlotBytes. Returns what the wait returns.
CUresult Publish(const Gpu& gpu, float* weights, uint8_t* slot) {
  gpu::Block block = {};
  block.checksum = 1032;
  block.parameters = kParameters;
  block.bytes = 1024;
  block.pieces = 1;
  gpu::Segment segment = {};
  segment.seal = 1024;
  segment.blocks = 1;
  const GpuArray<gpu::Block> blocks(gpu, {block});
  const GpuArray<gpu::Piece> pieces(gpu, {gpu::Piece{}});
  const GpuArray<gpu::Tensor> tensors(gpu, {gpu::Tensor{weights, 0}});
  const GpuArray<gpu::Segment> segments(gpu, {segment});
  const CUresult launched =
      gpu.Launch("weightmesh_publish_fp32", 1, blocks.data(), pieces.data(), tensors.data(),
                 segments.data(), slot, static_cast<uint64_t*>(nullptr));
  if (launched != CUDA_SUCCESS) return launched;
  return gpu.cuda().StreamSynchronize(gpu.stream());
}

// Memory as the daemon makes it for snapshots, with one access flag.
struct MappedMemory {
  MappedMemory(const CudaDriver& cuda, CUmemAccess_flags flags) {
    CUmemAllocationProp wanted = {};
    wanted.type = CU_MEM_ALLOCATION_TYPE_PINNED;
    wanted.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
    Check(cuda, cuda.MemCreate(&handle, kGranularity, &wanted, 0));
    Check(cuda, cuda.MemAddressReserve(&address, kGranularity, 0, 0, 0));
    Check(cuda, cuda.MemMap(address, kGranularity, 0, handle, 0));
    const CUmemAccessDesc access = {wanted.location, flags};
    Check(cuda, cuda.MemSetAccess(address, kGranularity, &access, 1));
  }
  CUmemGenericAllocationHandle handle = 0;
  CUdeviceptr address = 0;
};

// The rules of memory.

TEST(RulesTest, KeptRulesAreNotReported) {
  EXPECT_EXIT(
      {
        ::setenv("WEIGHTMESH_GPU_DOUBLE_STRICT", "1", 1);
        {
          const Gpu gpu;
          const GpuArray<float> weights(gpu, kParameters);
          const GpuArray<uint8_t> slot(gpu, kSlotBytes);
          Require(CUDA_SUCCESS, Publish(gpu, weights.data(), slot.data()));
        }
        std::exit(0);
      },
      testing::ExitedWithCode(0), "");
}

TEST(RulesTest, TheHostMayNotReadGpuMemory) {
  EXPECT_DEATH(
      {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters);
        if (*weights.data() == 1) std::exit(0);
        std::exit(0);
      },
      "");
}

TEST(RulesTest, AKernelMayNotReadBeyondTheEnd) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters - 4);
        const GpuArray<uint8_t> slot(gpu, kSlotBytes);
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, Publish(gpu, weights.data(), slot.data()));
        std::exit(0);
      },
      "weightmesh_publish_fp32: block 0, thread 7: reads 16 bytes at .*beyond the end");
}

TEST(RulesTest, AKernelMayNotWriteBeyondTheEnd) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters);
        const GpuArray<uint8_t> slot(gpu, kSlotBytes - 8);
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, Publish(gpu, weights.data(), slot.data()));
        std::exit(0);
      },
      "thread 0: writes 8 bytes at");
}

TEST(RulesTest, AKernelMayNotUseUnalignedAddresses) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters);
        const GpuArray<uint8_t> slot(gpu, kSlotBytes + 8);
        Require(CUDA_ERROR_MISALIGNED_ADDRESS, Publish(gpu, weights.data(), slot.data() + 8));
        std::exit(0);
      },
      "writes 16 bytes at .*not aligned");
}

TEST(RulesTest, AKernelMayNotReadHostMemoryThatIsNotRegistered) {
  ExpectReported(
      [] {
        const Gpu gpu;
        std::vector<float> weights(kParameters);
        const GpuArray<uint8_t> slot(gpu, kSlotBytes);
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, Publish(gpu, weights.data(), slot.data()));
        std::exit(0);
      },
      "reads 16 bytes at .*host memory that is not registered");
}

TEST(RulesTest, AKernelMayNotGetHostMemoryThatIsNotRegistered) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters);
        std::vector<uint8_t> slot(kSlotBytes);
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, Publish(gpu, weights.data(), slot.data()));
        std::exit(0);
      },
      "parameter 4 points to host memory that is not registered");
}

TEST(RulesTest, RegisteredHostMemoryNeedsTheFlagDevicemap) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters);
        std::vector<uint8_t> slot(kSlotBytes);
        Check(gpu.cuda(), gpu.cuda().MemHostRegister(slot.data(), kSlotBytes, 0));
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, Publish(gpu, weights.data(), slot.data()));
        std::exit(0);
      },
      "parameter 4 points to memory that this GPU may not access");
}

TEST(RulesTest, AKernelMayNotWriteToAReadOnlyMapping) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<float> weights(gpu, kParameters);
        const MappedMemory slot(gpu.cuda(), CU_MEM_ACCESS_FLAGS_PROT_READ);
        Require(CUDA_ERROR_ILLEGAL_ADDRESS,
                Publish(gpu, weights.data(), reinterpret_cast<uint8_t*>(slot.address)));
        std::exit(0);
      },
      "writes 16 bytes at .*read-only memory");
}

TEST(RulesTest, QueuedWorkMayNotUseFreedMemory) {
  ExpectReported(
      [] {
        const Gpu gpu;
        {
          const GpuArray<float> weights(gpu, kParameters);
          Check(gpu.cuda(),
                gpu.cuda().MemsetD8Async(AddressOf(weights.data()), 0, 4, gpu.stream()));
        }
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, gpu.cuda().StreamSynchronize(gpu.stream()));
        std::exit(0);
      },
      "fill: writes to GPU memory that is not mapped, or was freed");
}

TEST(RulesTest, MemoryIsUnregisteredBeforeItIsUnmapped) {
  ExpectReported(
      [] {
        const Gpu gpu;
        void* const memory =
            ::mmap(nullptr, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        Check(gpu.cuda(), gpu.cuda().MemHostRegister(memory, 4096, 0));
        ::munmap(memory, 4096);
        Check(gpu.cuda(), gpu.cuda().MemHostUnregister(memory));
      },
      "unmapped before it was unregistered");
}

TEST(RulesTest, APageIsRegisteredOnce) {
  ExpectReported(
      [] {
        const Gpu gpu;
        std::vector<char> memory(100);
        Check(gpu.cuda(), gpu.cuda().MemHostRegister(memory.data(), 50, 0));
        Require(CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED,
                gpu.cuda().MemHostRegister(memory.data() + 50, 50, 0));
        Check(gpu.cuda(), gpu.cuda().MemHostUnregister(memory.data()));
      },
      "a page of it is registered already");
}

// The rules of contexts, streams and processes.

TEST(RulesTest, EachThreadNeedsACurrentContext) {
  ExpectReported(
      [] {
        const Gpu gpu;
        std::thread([&] {
          CUdeviceptr address = 0;
          Require(CUDA_ERROR_INVALID_CONTEXT, gpu.cuda().MemAlloc(&address, 4));
        }).join();
      },
      "MISUSE in cuMemAlloc.*: this thread has no current context");
}

TEST(RulesTest, AContextDiesWithItsLastRelease) {
  ExpectReported(
      [] {
        const Gpu gpu;
        Check(gpu.cuda(), gpu.cuda().DevicePrimaryCtxRelease(0));
        size_t free = 0;
        size_t total = 0;
        Require(CUDA_ERROR_CONTEXT_IS_DESTROYED, gpu.cuda().MemGetInfo(&free, &total));
        std::exit(0);
      },
      "the current context was released");
}

TEST(RulesTest, ErrorsOfKernelsStay) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const GpuArray<uint8_t> slot(gpu, kSlotBytes);
        Publish(gpu, reinterpret_cast<float*>(16), slot.data());
        CUdeviceptr address = 0;
        Require(CUDA_ERROR_ILLEGAL_ADDRESS, gpu.cuda().MemAlloc(&address, 4));
        std::exit(0);
      },
      "host memory that is not registered");
}

TEST(RulesTest, AStreamIsNotUsedWhenItWasDestroyed) {
  ExpectReported(
      [] {
        const Gpu gpu;
        CUstream stream = nullptr;
        Check(gpu.cuda(), gpu.cuda().StreamCreate(&stream, CU_STREAM_NON_BLOCKING));
        Check(gpu.cuda(), gpu.cuda().StreamDestroy(stream));
        Require(CUDA_ERROR_INVALID_HANDLE, gpu.cuda().StreamSynchronize(stream));
      },
      "unknown or destroyed stream");
}

TEST(RulesTest, NobodyAllocatesWhileAGraphIsCaptured) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const StreamCapture capture(gpu.stream(), CU_STREAM_CAPTURE_MODE_GLOBAL);
        std::thread([&] {
          const Gpu::Current current(gpu);
          CUdeviceptr address = 0;
          Require(CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED, gpu.cuda().MemAlloc(&address, 4));
        }).join();
      },
      "MISUSE in cuMemAlloc.*: spoils a graph");
}

TEST(RulesTest, AForkedChildHasNoDriver) {
  ExpectReported(
      [] {
        const Gpu gpu;
        const pid_t child = ::fork();
        if (child == 0) {
          int count = 0;
          Require(CUDA_ERROR_NOT_INITIALIZED, gpu.cuda().DeviceGetCount(&count));
          std::exit(0);
        }
        int status = 0;
        ::waitpid(child, &status, 0);
        std::_Exit(WEXITSTATUS(status));
      },
      "does not work in a forked child");
}

// What must not be left at exit.

TEST(RulesTest, WorkThatNobodyWaitedForIsReported) {
  ExpectReported(
      [] {
        static const Gpu gpu;
        static const GpuArray<float> weights(gpu, kParameters);
        Check(gpu.cuda(), gpu.cuda().MemsetD8Async(AddressOf(weights.data()), 0, 4, gpu.stream()));
      },
      "at exit: 1 pieces of work that never ran");
}

TEST(RulesTest, WhatIsLeftIsReported) {
  ExpectReported(
      [] {
        const Gpu gpu;
        new GpuArray<float>(gpu, 1);
      },
      "at exit: 1 allocations of GPU memory");
  ExpectReported([] { new Gpu; },
                 "at exit: 1 modules .*\n.*at exit: 1 primary contexts .*\n.*at exit: 1 streams");
  ExpectReported(
      [] {
        const Gpu gpu;
        MappedMemory(gpu.cuda(), CU_MEM_ACCESS_FLAGS_PROT_READ);
      },
      "at exit: 1 handles .*\n.*at exit: 1 mappings .*\n.*at exit: 1 reserved address");
}

}  // namespace
}  // namespace weightmesh::rules_test
