// Trainers that use a GPU in ways that have broken other libraries.
#include "tests/client/gpu/gpu_trainer.h"

#include <gtest/gtest.h>

#include <string>
#include <thread>

#include "cuda/snapshot_allocation.h"
#include "tests/gpu_double/driver_function.h"
#include "tests/gpu_double/stream_capture.h"

namespace weightmesh {
namespace {

#define EXPECT_HAS(text, part) EXPECT_NE((text).find(part), std::string::npos) << (text)

class GpuTrainerTest : public testing::Test {
 protected:
  const Gpu gpu_;
  const CudaDriver& cuda_ = gpu_.cuda();
  GpuTrainer trainer_{gpu_};
  const GpuArray<float> first_{gpu_, GpuWeights::kParameters};
  const GpuArray<float> second_{gpu_, GpuWeights::kParameters};
  const GpuWeights weights_{first_.data(), second_.data(), gpu_.stream()};
};

// In the mode "global", which PyTorch uses, a wait or an allocation on any thread spoils the graph.
// The second thread has never used the GPU.
TEST_F(GpuTrainerTest, AnotherThreadCapturesAGraph) {
  const CUstream captures = gpu_.CreateStream(CU_STREAM_NON_BLOCKING);
  trainer_.Fill(weights_);
  {
    const StreamCapture capture(captures, CU_STREAM_CAPTURE_MODE_GLOBAL);
    std::thread([&] {
      EXPECT_EQ(trainer_.Attach(weights_), WEIGHTMESH_OK) << trainer_.message();
      EXPECT_EQ(trainer_.Exchange(weights_), WEIGHTMESH_OK) << trainer_.message();
      trainer_.Detach();
      CUstreamCaptureMode mode = CU_STREAM_CAPTURE_MODE_GLOBAL;
      Check(cuda_, cuda_.SwapCaptureMode(&mode));
      EXPECT_EQ(mode, CU_STREAM_CAPTURE_MODE_GLOBAL) << "the library has changed the thread's mode";
    }).join();
  }
  trainer_.ExpectAll(2, weights_);
  Check(cuda_, cuda_.StreamDestroy(captures));
}

TEST_F(GpuTrainerTest, AStreamThatCapturesIsRefused) {
  trainer_.ExpectToTrain(weights_);
  {
    const StreamCapture capture(gpu_.stream());
    EXPECT_EQ(trainer_.Exchange(weights_), WEIGHTMESH_INVALID);
    EXPECT_HAS(trainer_.message(), "captured into a CUDA graph");
  }
  // The default stream would have to wait for this one.
  const CUstream blocking = gpu_.CreateStream(CU_STREAM_DEFAULT);
  {
    const StreamCapture capture(blocking);
    EXPECT_EQ(trainer_.Exchange({weights_.first, weights_.second, nullptr}), WEIGHTMESH_INVALID);
    EXPECT_HAS(trainer_.message(), "captured into a CUDA graph");
  }
  Check(cuda_, cuda_.StreamDestroy(blocking));
  EXPECT_EQ(trainer_.Exchange(weights_), WEIGHTMESH_OK) << trainer_.message();
  trainer_.ExpectAll(2.5, weights_);
}

TEST_F(GpuTrainerTest, TheDefaultStreams) {
  for (const CUstream stream : {CUstream{nullptr}, CU_STREAM_LEGACY, CU_STREAM_PER_THREAD}) {
    GpuTrainer(gpu_).ExpectToTrain({weights_.first, weights_.second, stream});
  }
}

TEST_F(GpuTrainerTest, TheWeightsMoveBetweenRounds) {
  trainer_.ExpectToTrain(weights_);
  for (int round = 0; round < 2; ++round) {
    const GpuArray<float> first(gpu_, GpuWeights::kParameters);
    const GpuArray<float> second(gpu_, GpuWeights::kParameters);
    const GpuWeights moved = {first.data(), second.data(), gpu_.stream()};
    trainer_.Fill(moved);
    EXPECT_EQ(trainer_.Exchange(moved), WEIGHTMESH_OK) << trainer_.message();
    trainer_.ExpectAll(2, moved);
  }
}

// Memory that grows in place, as PyTorch's with expandable_segments: one tensor lies in two
// allocations.
TEST_F(GpuTrainerTest, ATensorInTwoAllocations) {
  SnapshotAllocation form;
  Check(cuda_, DescribeSnapshotAllocation(cuda_, 0, &form));
  const size_t bytes = form.SizeFor(1);
  CUdeviceptr begin = 0;
  Check(cuda_, cuda_.MemAddressReserve(&begin, 2 * bytes, 0, 0, 0));
  for (const CUdeviceptr address : {begin, begin + bytes}) {
    CUmemGenericAllocationHandle allocation = 0;
    Check(cuda_, cuda_.MemCreate(&allocation, bytes, &form.properties, 0));
    Check(cuda_, cuda_.MemMap(address, bytes, 0, allocation, 0));
    Check(cuda_, cuda_.MemRelease(allocation));
  }
  const CUmemAccessDesc access = {form.properties.location, CU_MEM_ACCESS_FLAGS_PROT_READWRITE};
  Check(cuda_, cuda_.MemSetAccess(begin, 2 * bytes, &access, 1));
  float* const border = reinterpret_cast<float*>(begin + bytes);
  trainer_.ExpectToTrain(
      {border - GpuWeights::kParameters / 2, border + GpuWeights::kParameters, gpu_.stream()});
  for (const CUdeviceptr address : {begin, begin + bytes}) {
    Check(cuda_, cuda_.MemUnmap(address, bytes));
  }
  Check(cuda_, cuda_.MemAddressFree(begin, 2 * bytes));
}

TEST_F(GpuTrainerTest, ManagedMemory) {
  const auto allocate =
      DriverFunction<CUresult(CUdeviceptr*, size_t, unsigned)>("cuMemAllocManaged");
  CUdeviceptr memory = 0;
  Check(cuda_,
        allocate(&memory, 2 * GpuWeights::kParameters * sizeof(float), CU_MEM_ATTACH_GLOBAL));
  float* const weights = reinterpret_cast<float*>(memory);
  trainer_.ExpectToTrain({weights, weights + GpuWeights::kParameters, gpu_.stream()});
  EXPECT_EQ(weights[0], 2);  // now it is on the host
  const GpuWeights used = {weights, weights + GpuWeights::kParameters, gpu_.stream()};
  EXPECT_EQ(trainer_.Exchange(used), WEIGHTMESH_OK) << trainer_.message();
  trainer_.ExpectAll(2.5, used);
  Check(cuda_, cuda_.MemFree(memory));
}

// As PyCUDA has it by default. NVIDIA's driver lets the primary context reach such memory, although
// its manual does not promise that. The mock does not.
TEST_F(GpuTrainerTest, WeightsInAContextOfTheirOwnAreRefusedUnlessReachable) {
  CUcontext own = nullptr;
  Check(cuda_,
        DriverFunction<CUresult(CUcontext*, unsigned, CUdevice)>("cuCtxCreate_v2")(&own, 0, 0));
  {
    const GpuArray<float> second(gpu_, GpuWeights::kParameters);
    const GpuWeights used = {weights_.first, second.data(), gpu_.stream()};
    if (IsGpuDouble()) {
      EXPECT_EQ(trainer_.Attach(used), WEIGHTMESH_INVALID);
      EXPECT_HAS(trainer_.message(), "weights.data[1] was allocated in a CUDA context of its own");
    } else {
      trainer_.ExpectToTrain(used);
      trainer_.Detach();
    }
  }
  Check(cuda_, DriverFunction<CUresult(CUcontext)>("cuCtxDestroy_v2")(own));
}

}  // namespace
}  // namespace weightmesh
