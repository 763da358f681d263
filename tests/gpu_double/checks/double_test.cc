// What the double does for tests: late work, injected errors, shared memory, settings.
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdlib>
#include <set>
#include <string>

#include "tests/gpu_double/driver_function.h"
#include "tests/gpu_double/fibers.h"
#include "tests/gpu_double/gpu.h"
#include "tests/gpu_double/setting.h"
#include "tests/gpu_double/stream_capture.h"

namespace weightmesh {
namespace {

CUdeviceptr AddressOf(const void* pointer) { return reinterpret_cast<CUdeviceptr>(pointer); }

// These read settings that a process reads once, so each has a child process. GoogleTest runs
// suites of this name first, when this process has not opened the driver.
using SettingsDeathTest = testing::Test;

TEST(SettingsDeathTest, VisibleDevicesKeepTheirUuid) {
  EXPECT_EXIT(
      {
        const Setting devices("DEVICES", "3");
        ::setenv("CUDA_VISIBLE_DEVICES", "2,0", 1);
        std::string problem;
        const CudaDriver* const cuda = OpenCudaDriver(&problem);
        int count = 0;
        CUuuid first;
        CUuuid second;
        cuda->DeviceGetCount(&count);
        cuda->DeviceGetUuid(&first, 0);
        cuda->DeviceGetUuid(&second, 1);
        std::exit(count * 100 + (first.bytes[15] - '0') * 10 + second.bytes[15] - '0');
      },
      testing::ExitedWithCode(220), "");
}

TEST(SettingsDeathTest, AMachineWithoutGpus) {
  EXPECT_EXIT(
      {
        const Setting devices("DEVICES", "0");
        std::string problem;
        OpenCudaDriver(&problem);
        std::fprintf(stderr, "%s", problem.c_str());
        std::exit(0);
      },
      testing::ExitedWithCode(0), "no CUDA-capable device");
}

// The trainer's own code has started the driver before the fork.
TEST(SettingsDeathTest, AForkIsToldToSpawn) {
  EXPECT_EXIT(
      {
        DriverFunction<CUresult(unsigned)>("cuInit")(0);
        const pid_t child = ::fork();
        if (child == 0) {
          std::string problem;
          OpenCudaDriver(&problem);
          ::_exit(problem.find("start it by spawn") == std::string::npos ? 1 : 0);
        }
        int status = 0;
        ::waitpid(child, &status, 0);
        std::exit(WEXITSTATUS(status));
      },
      testing::ExitedWithCode(0), "");
}

class DoubleTest : public testing::Test {
 protected:
  void Fill(const GpuArray<uint8_t>& array, uint8_t value, CUstream stream) const {
    Check(cuda_, cuda_.MemsetD8Async(AddressOf(array.data()), value, 1, stream));
  }
  void Copy(const GpuArray<uint8_t>& from, uint8_t* to, CUstream stream) const {
    Check(cuda_, cuda_.MemcpyAsync(AddressOf(to), AddressOf(from.data()), 1, stream));
  }

  const Gpu gpu_;
  const CudaDriver& cuda_ = gpu_.cuda();
};

TEST_F(DoubleTest, WorkRunsWhenSomebodyWaits) {
  const GpuArray<uint8_t> array(gpu_, 1);
  uint8_t value = 7;
  Copy(array, &value, gpu_.stream());
  EXPECT_EQ(value, 7);
  gpu_.Wait();
  EXPECT_EQ(value, 0xff);  // what fresh memory holds
  const Setting order("ORDER", "eager");
  Fill(array, 3, gpu_.stream());
  Copy(array, &value, gpu_.stream());
  EXPECT_EQ(value, 3);
}

// The other stream overwrites what the first one reads, and nothing orders the two.
TEST_F(DoubleTest, AMissingWaitBetweenStreamsIsSeen) {
  const CUstream other = gpu_.CreateStream(CU_STREAM_NON_BLOCKING);
  const GpuArray<uint8_t> array(gpu_, 1);
  for (const char* order : {"lazy", "others"}) {
    const Setting setting("ORDER", order);
    uint8_t value = 0;
    Fill(array, 1, gpu_.stream());
    gpu_.Wait();
    Copy(array, &value, gpu_.stream());
    Fill(array, 2, other);
    gpu_.Wait();
    EXPECT_EQ(value, order == std::string("lazy") ? 1 : 2);
    Check(cuda_, cuda_.StreamSynchronize(other));
  }
  Check(cuda_, cuda_.StreamDestroy(other));
}

// The order that CUDA promises for the default stream, which PyTorch uses.
TEST_F(DoubleTest, TheDefaultStreamTakesTurnsWithBlockingStreams) {
  const CUstream blocking = gpu_.CreateStream(CU_STREAM_DEFAULT);
  const GpuArray<uint8_t> array(gpu_, 1);
  uint8_t value = 0;
  Fill(array, 1, blocking);
  Copy(array, &value, nullptr);
  Fill(array, 2, blocking);
  Check(cuda_, cuda_.StreamSynchronize(nullptr));
  EXPECT_EQ(value, 1);
  Fill(array, 3, nullptr);
  Copy(array, &value, blocking);
  Check(cuda_, cuda_.StreamSynchronize(blocking));
  EXPECT_EQ(value, 3);
  Check(cuda_, cuda_.StreamDestroy(blocking));
}

TEST_F(DoubleTest, AStreamSaysThatItCaptures) {
  CUstreamCaptureStatus status = CU_STREAM_CAPTURE_STATUS_NONE;
  {
    const StreamCapture capture(gpu_.stream());
    Check(cuda_, cuda_.StreamIsCapturing(gpu_.stream(), &status));
    EXPECT_EQ(status, CU_STREAM_CAPTURE_STATUS_ACTIVE);
    Check(cuda_, cuda_.StreamIsCapturing(nullptr, &status));
    EXPECT_EQ(status, CU_STREAM_CAPTURE_STATUS_NONE);
  }
  const CUstream blocking = gpu_.CreateStream(CU_STREAM_DEFAULT);
  {
    const StreamCapture capture(blocking);
    EXPECT_EQ(cuda_.StreamIsCapturing(nullptr, &status), CUDA_ERROR_STREAM_CAPTURE_IMPLICIT);
  }
  Check(cuda_, cuda_.StreamDestroy(blocking));
  Check(cuda_, cuda_.StreamIsCapturing(gpu_.stream(), &status));
  EXPECT_EQ(status, CU_STREAM_CAPTURE_STATUS_NONE);
}

TEST_F(DoubleTest, ErrorsComeWhereATestWantsThem) {
  size_t free = 0;
  size_t total = 0;
  {
    const Setting faults("FAULTS", "cuMemGetInfo:2=2,cuMemGetInfo:3=719");
    EXPECT_EQ(cuda_.MemGetInfo(&free, &total), CUDA_SUCCESS);
    EXPECT_EQ(cuda_.MemGetInfo(&free, &total), CUDA_ERROR_OUT_OF_MEMORY);
    EXPECT_EQ(cuda_.MemGetInfo(&free, &total), CUDA_ERROR_LAUNCH_FAILED);
    EXPECT_EQ(cuda_.StreamSynchronize(gpu_.stream()), CUDA_ERROR_LAUNCH_FAILED);
  }
  EXPECT_EQ(cuda_.MemGetInfo(&free, &total), CUDA_SUCCESS);
}

TEST_F(DoubleTest, MemoryRunsOut) {
  const Setting memory("MEMORY", "1000000");
  CUdeviceptr address = 0;
  EXPECT_EQ(cuda_.MemAlloc(&address, 1000001), CUDA_ERROR_OUT_OF_MEMORY);
  const GpuArray<uint8_t> array(gpu_, 900000);
  EXPECT_EQ(cuda_.MemAlloc(&address, 900000), CUDA_ERROR_OUT_OF_MEMORY);
}

TEST_F(DoubleTest, KernelsNeedAGpuThatTheyWereCompiledFor) {
  CUmodule module = nullptr;
  {
    const Setting capability("CAPABILITY", CUDA_VERSION < 13000 ? "61" : "70");
    EXPECT_EQ(cuda_.ModuleLoadData(&module, weightmesh_kernel_image), CUDA_ERROR_NO_BINARY_FOR_GPU);
  }
  const Setting capability("CAPABILITY", "130");  // not known yet: from PTX
  const Setting driver("DRIVER", "11040");
  EXPECT_EQ(cuda_.ModuleLoadData(&module, weightmesh_kernel_image),
            CUDA_ERROR_UNSUPPORTED_PTX_VERSION);
}

TEST_F(DoubleTest, MachineCodeNeedsADriverOfItsMajorRelease) {
  constexpr int kFirstOfMajor = CUDA_VERSION / 1000 * 1000;
  const Setting oldest("CAPABILITY", CUDA_VERSION < 13000 ? "70" : "75");
  CUmodule module = nullptr;
  {
    const Setting driver("DRIVER", std::to_string(kFirstOfMajor - 910).c_str());  // 12.9 for 13
    EXPECT_EQ(cuda_.ModuleLoadData(&module, weightmesh_kernel_image), CUDA_ERROR_INVALID_IMAGE);
  }
  const Setting driver("DRIVER", std::to_string(kFirstOfMajor).c_str());
  ASSERT_EQ(cuda_.ModuleLoadData(&module, weightmesh_kernel_image), CUDA_SUCCESS);
  EXPECT_EQ(cuda_.ModuleUnload(module), CUDA_SUCCESS);
}

// As the daemon makes snapshot memory, and the trainer maps it.
TEST_F(DoubleTest, MemoryIsSharedByADescriptor) {
  constexpr size_t kBytes = 2 << 20;
  CUmemAllocationProp wanted = {};
  wanted.type = CU_MEM_ALLOCATION_TYPE_PINNED;
  wanted.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
  wanted.requestedHandleTypes = CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
  CUmemGenericAllocationHandle handles[2] = {};
  Check(cuda_, cuda_.MemCreate(&handles[0], kBytes, &wanted, 0));
  int descriptor = -1;
  Check(cuda_, cuda_.MemExportToShareableHandle(&descriptor, handles[0],
                                                CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, 0));
  Check(cuda_, cuda_.MemImportFromShareableHandle(
                   &handles[1], reinterpret_cast<void*>(static_cast<intptr_t>(descriptor)),
                   CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR));
  ::close(descriptor);
  CUdeviceptr addresses[2] = {};
  for (int i = 0; i < 2; ++i) {
    const CUmemAccessDesc access = {wanted.location, CU_MEM_ACCESS_FLAGS_PROT_READWRITE};
    Check(cuda_, cuda_.MemAddressReserve(&addresses[i], kBytes, 0, 0, 0));
    Check(cuda_, cuda_.MemMap(addresses[i], kBytes, 0, handles[i], 0));
    Check(cuda_, cuda_.MemSetAccess(addresses[i], kBytes, &access, 1));
    Check(cuda_, cuda_.MemRelease(handles[i]));
  }
  uint8_t value = 0;
  Check(cuda_, cuda_.MemsetD8Async(addresses[0], 5, kBytes, gpu_.stream()));
  Check(cuda_, cuda_.MemcpyAsync(AddressOf(&value), addresses[1] + kBytes - 1, 1, gpu_.stream()));
  gpu_.Wait();
  EXPECT_EQ(value, 5);
  for (const CUdeviceptr address : addresses) {
    Check(cuda_, cuda_.MemUnmap(address, kBytes));
    Check(cuda_, cuda_.MemAddressFree(address, kBytes));
  }
}

uint32_t fiber = 0;

// Between two barriers every order comes up, so a missing barrier is seen.
TEST(FibersTest, ThreadsMeetAtBarriersOnly) {
  uint64_t random = 1;
  std::set<std::vector<uint32_t>> orders;
  for (int round = 0; round < 20; ++round) {
    std::vector<uint32_t> order;
    gpu_double::RunFibers(
        5, &random,
        [&] {
          order.push_back(fiber);
          gpu_double::AwaitFibers();
          EXPECT_EQ(order.size(), 5u);
        },
        [](uint32_t number) { fiber = number; });
    orders.insert(order);
    EXPECT_EQ(std::set<uint32_t>(order.begin(), order.end()).size(), 5u);
  }
  EXPECT_GT(orders.size(), 5u);
}

}  // namespace
}  // namespace weightmesh
