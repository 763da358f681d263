// Snapshots on GPUs move between daemons over UCX. Only where UCX has CUDA.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <functional>
#include <optional>
#include <string>
#include <utility>

#include "cuda/cuda_device.h"
#include "daemon/transport/ucx/ucx_transport.h"
#include "tests/gpu_double/driver_function.h"
#include "tests/runtime/mini_mesh.h"
#include "tests/runtime/snapshot_trainer.h"

namespace weightmesh {
namespace {

using ::testing::ElementsAre;
using ::testing::UnorderedElementsAre;

std::unique_ptr<Transport> OpenUcx(std::function<void(const std::string&)> on_gpu_failed = {}) {
  UcxOptions options;
  options.control_ip = "127.0.0.1";
  options.on_gpu_failed = std::move(on_gpu_failed);
  absl::StatusOr<std::unique_ptr<UcxTransport>> transport = NewUcxTransport(options);
  EXPECT_TRUE(transport.ok()) << transport.status();
  return *std::move(transport);
}

// Where the snapshots of the two replicas lie. Each has a daemon of its own.
struct Places {
  const char* name;
  std::optional<CUdevice> first;
  std::optional<CUdevice> second;
};

int CountGpus() {
  int count = 0;
  EXPECT_EQ(DriverFunction<CUresult(unsigned)>("cuInit")(0), CUDA_SUCCESS);
  EXPECT_EQ(DriverFunction<CUresult(int*)>("cuDeviceGetCount")(&count), CUDA_SUCCESS);
  return count;
}

class GpuOverUcx : public testing::TestWithParam<Places> {};

TEST_P(GpuOverUcx, SnapshotsMoveBetweenDaemons) {
  if (!IsGpuDouble() && std::max(GetParam().first, GetParam().second) >= CountGpus())
    GTEST_SKIP() << "this machine has only one GPU";
  const MiniMesh mesh(
      2, absl::Milliseconds(50), [] { return OpenUcx(); }, OpenGpus);
  SnapshotTrainer first(mesh.socket(0), "first", GetParam().first);
  SnapshotTrainer second(mesh.socket(1), "second", GetParam().second);
  for (SnapshotTrainer* trainer : {&first, &second}) {
    const attach::AttachReply admitted = trainer->AwaitArena();
    ASSERT_EQ(admitted.code, attach::ReplyCode::kOk) << admitted.message;
  }
  ASSERT_EQ(first.AwaitStart().code, attach::ReplyCode::kOk);
  ASSERT_EQ(second.AwaitStart().code, attach::ReplyCode::kOk);
  for (uint64_t round = 1; round <= 8; ++round) {
    const std::byte of_first{static_cast<uint8_t>(round)};
    const std::byte of_second{static_cast<uint8_t>(100 + round)};
    first.Publish(round, of_first);
    second.Publish(round, of_second);
    EXPECT_THAT(first.Collect(round), ElementsAre(of_second, of_second)) << round;
    EXPECT_THAT(second.Collect(round), ElementsAre(of_first, of_first)) << round;
  }
}

INSTANTIATE_TEST_SUITE_P(Places, GpuOverUcx,
                         testing::Values(Places{"SameGpu", 0, 0}, Places{"TwoGpus", 0, 1},
                                         Places{"GpuAndHost", 1, std::nullopt},
                                         Places{"HostAndGpu", std::nullopt, 0}),
                         [](const auto& info) { return std::string(info.param.name); });

// On a GPU that sees remote writes late, the trainer would read old data.
TEST(GpuOverUcxTest, ASegmentThatTheGpuMayNotSeeIsNotDelivered) {
  if (!IsGpuDouble()) GTEST_SKIP() << "only the mock driver can be made to fail";
  ::setenv("WEIGHTMESH_GPU_DOUBLE_WRITES_ORDERING", "0", 1);
  ::setenv("WEIGHTMESH_GPU_DOUBLE_FAULTS", "cuFlushGPUDirectRDMAWrites:1=1", 1);
  std::atomic<int> failures{0};
  {
    const MiniMesh mesh(
        2, absl::Milliseconds(50),
        [&] { return OpenUcx([&failures](const std::string&) { ++failures; }); }, OpenGpus);
    SnapshotTrainer on_gpu(mesh.socket(0), "first", 0);
    SnapshotTrainer on_host(mesh.socket(1), "second", std::nullopt);
    ASSERT_EQ(on_gpu.AwaitArena().code, attach::ReplyCode::kOk);
    ASSERT_EQ(on_host.AwaitArena().code, attach::ReplyCode::kOk);
    ASSERT_EQ(on_gpu.AwaitStart().code, attach::ReplyCode::kOk);
    ASSERT_EQ(on_host.AwaitStart().code, attach::ReplyCode::kOk);
    on_gpu.Publish(1, std::byte{1});
    on_host.Publish(1, std::byte{2});
    EXPECT_THAT(on_gpu.Collect(1), UnorderedElementsAre(std::nullopt, std::byte{2}));
    EXPECT_THAT(on_host.Collect(1), ElementsAre(std::byte{1}, std::byte{1}));
  }
  EXPECT_EQ(failures, 1);
  ::unsetenv("WEIGHTMESH_GPU_DOUBLE_FAULTS");
  ::unsetenv("WEIGHTMESH_GPU_DOUBLE_WRITES_ORDERING");
}

}  // namespace
}  // namespace weightmesh
