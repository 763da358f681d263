// Trainers with two GPUs, and GPUs that fail. Runs with two GPUs of the double.
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdlib>
#include <string>

#include "tests/client/gpu/gpu_trainer.h"
#include "tests/gpu_double/driver_function.h"

namespace weightmesh {
namespace {

#define EXPECT_HAS(text, part) EXPECT_NE((text).find(part), std::string::npos) << (text)

void SetFaults(const char* faults) { ::setenv("WEIGHTMESH_GPU_DOUBLE_FAULTS", faults, 1); }

class GpuFaultsTest : public testing::Test {
 protected:
  ~GpuFaultsTest() override { SetFaults(""); }

  const Gpu gpu_;
  GpuTrainer trainer_{gpu_};
  const GpuArray<float> first_{gpu_, GpuWeights::kParameters};
  const GpuArray<float> second_{gpu_, GpuWeights::kParameters};
  const GpuWeights weights_{first_.data(), second_.data(), gpu_.stream()};
};

TEST_F(GpuFaultsTest, AnotherGpuIsCurrent) {
  trainer_.Fill(weights_);
  {
    const Gpu other(1);
    EXPECT_EQ(trainer_.Attach(weights_), WEIGHTMESH_OK) << trainer_.message();
    EXPECT_EQ(trainer_.Exchange(weights_), WEIGHTMESH_OK) << trainer_.message();
    CUdevice current = -1;
    Check(gpu_.cuda(), gpu_.cuda().CtxGetDevice(&current));
    EXPECT_EQ(current, 1) << "the call has changed the trainer's GPU";
  }
  trainer_.ExpectAll(2, weights_);
}

TEST_F(GpuFaultsTest, AStreamOfAnotherGpuIsRefused) {
  trainer_.ExpectToTrain(weights_);
  const Gpu other(1);
  EXPECT_EQ(trainer_.Exchange({weights_.first, weights_.second, other.stream()}),
            WEIGHTMESH_INVALID);
  EXPECT_HAS(trainer_.message(), "weights.stream is a stream of another GPU");
}

TEST_F(GpuFaultsTest, AModelOnTwoGpusIsRefused) {
  trainer_.ExpectToTrain(weights_);
  const Gpu other(1);
  const GpuArray<float> second(other, GpuWeights::kParameters);
  const GpuWeights on_two = {weights_.first, second.data(), weights_.stream};
  EXPECT_EQ(trainer_.Exchange(on_two), WEIGHTMESH_INVALID);
  EXPECT_HAS(trainer_.message(), "weights.data[1] is on another GPU");
  trainer_.Detach();
  EXPECT_EQ(trainer_.Attach(on_two), WEIGHTMESH_INVALID);
  EXPECT_HAS(trainer_.message(), "weights.data[1] is on another GPU");
}

TEST_F(GpuFaultsTest, HostMemoryThatCannotBeLocked) {
  SetFaults("cuMemHostRegister:1=2");
  trainer_.ExpectToTrain(weights_);
  EXPECT_HAS(trainer_.warning, "WSL2");
  EXPECT_HAS(trainer_.warning, "raise the trainer's limit (in a container: --memory)");
  EXPECT_EQ(trainer_.Exchange(weights_), WEIGHTMESH_OK);
  EXPECT_EQ(trainer_.warning, "");
  trainer_.ExpectAll(2.5, weights_);
}

TEST_F(GpuFaultsTest, EachAllocationOnTheGpuMayFailWhileNothingCanBeLocked) {
  for (int allocation = 1;; ++allocation) {
    const std::string faults =
        "cuMemHostRegister:1=2,cuMemAlloc:" + std::to_string(allocation) + "=2";
    GpuTrainer trainer(gpu_);
    SetFaults(faults.c_str());
    const weightmesh_status status = trainer.Attach(weights_);
    SetFaults("");
    if (status == WEIGHTMESH_OK) break;
    ASSERT_EQ(status, WEIGHTMESH_RESOURCES) << trainer.message();
    EXPECT_HAS(trainer.message(), "attach before the trainer fills the GPU");
  }
}

TEST_F(GpuFaultsTest, ADriverThatIsOlderThanTheKernelsIsNamed) {
  ::setenv("WEIGHTMESH_GPU_DOUBLE_DRIVER", "10020", 1);
  EXPECT_EQ(trainer_.Attach(weights_), WEIGHTMESH_REFUSED);
  ::unsetenv("WEIGHTMESH_GPU_DOUBLE_DRIVER");
  EXPECT_HAS(trainer_.message(), "kernels are from CUDA " + std::to_string(CUDA_VERSION / 1000));
  EXPECT_HAS(trainer_.message(), "the driver is for CUDA 10.2");
}

// The first call that meets the error says so, and ends the replica's part in the run.
TEST_F(GpuFaultsTest, AnEarlierKernelHasFailed) {
  for (const char* const fault :
       {"cuPointerGetAttributes:1=719", "cuStreamIsCapturing:1=700", "cuMemcpyAsync:1=700",
        "cuLaunchKernel:1=719", "cuStreamSynchronize:1=719"}) {
    SCOPED_TRACE(fault);
    GpuTrainer trainer(gpu_);
    trainer.ExpectToTrain(weights_);
    SetFaults(fault);
    EXPECT_EQ(trainer.Exchange(weights_), WEIGHTMESH_GPU_FAILED);
    EXPECT_HAS(trainer.message(), "an earlier kernel of the trainer may be the cause");
    SetFaults("");
    EXPECT_EQ(trainer.Exchange(weights_), WEIGHTMESH_ALONE);
    EXPECT_EQ(trainer.message().find("weightmeshd is gone"), std::string::npos)
        << "then it would try to join again: " << trainer.message();
    EXPECT_TRUE(trainer.daemon.WaitForHangUp());
  }
}

TEST_F(GpuFaultsTest, AForkIsToldToSpawn) {
  const pid_t child = ::fork();
  if (child == 0) {
    const bool refused = trainer_.Attach(weights_) == WEIGHTMESH_INVALID;
    const bool told = trainer_.message().find("start it by spawn") != std::string::npos;
    ::_exit(refused && told ? 0 : 1);
  }
  int status = 0;
  ::waitpid(child, &status, 0);
  EXPECT_EQ(status, 0);
}

// The GPU is gone before the trainer detaches. The library must not touch what it had there. Each
// test runs in a process of its own.
class GpuIsGoneDeathTest : public testing::Test {
 protected:
  GpuIsGoneDeathTest() { GTEST_FLAG_SET(death_test_style, "threadsafe"); }

  // Ends the process with 0 if the trainer can still detach.
  [[noreturn]] static void DetachAfter(void (*end_gpu)()) {
    const Gpu& gpu = *new Gpu;
    const auto& memory = *new GpuArray<float>(gpu, 2 * GpuWeights::kParameters);
    {
      GpuTrainer trainer(gpu);
      trainer.ExpectToTrain({memory.data(), memory.data() + GpuWeights::kParameters, gpu.stream()});
      end_gpu();
    }
    std::exit(HasFailure() ? 1 : 0);
  }
};

// For example if a global object of the trainer detaches.
TEST_F(GpuIsGoneDeathTest, TheDriverHasEnded) {
  EXPECT_EXIT(DetachAfter([] { SetFaults("cuCtxGetId:1=4"); }), testing::ExitedWithCode(0), "");
}

// Many programs call cudaDeviceReset at the end of main, when their objects still exist.
TEST_F(GpuIsGoneDeathTest, TheTrainerHasResetTheGpu) {
  EXPECT_EXIT(
      DetachAfter([] { DriverFunction<CUresult(CUdevice)>("cuDevicePrimaryCtxReset_v2")(0); }),
      testing::ExitedWithCode(0), "");
}

}  // namespace
}  // namespace weightmesh
