// Pulls between replicas whose snapshots lie on GPUs or on the host. Runs with two GPUs.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <memory>
#include <string>
#include <vector>

#include "cuda/cuda_device.h"
#include "cuda/host_device.h"
#include "cuda/memory_copier.h"
#include "daemon/transport/loopback.h"
#include "tests/testing/scripted_pipes.h"
#include "tests/transport/transport_node.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;

constexpr size_t kBytes = 3'000'000;

// A daemon with an arena on each GPU and one on the host.
class GpuCopies : public testing::Test {
 protected:
  void SetUp() override {
    absl::StatusOr<Gpus> gpus = OpenGpus();
    ASSERT_TRUE(gpus.ok()) << gpus.status();
    gpus_ = *std::move(gpus);
    ASSERT_TRUE(transport_.Start(&sink_).ok());
    transport_.Connect(PeerLink{kSelf, transport_.address(), 7, 7});
    AddArena(&host_);
    for (auto& [name, gpu] : gpus_) {
      ASSERT_TRUE(gpu.ok()) << gpu.status();
      AddArena(gpu->get());
    }
    ASSERT_EQ(arenas_.size(), 3u);
  }
  void TearDown() override {
    for (const auto& arena : arenas_) transport_.Unregister(arena->region());
    transport_.Stop();
  }

  // The end of a pull of all but the first and the last `margin` bytes.
  PullEnd Pull(const MemoryRegion& from, const MemoryRegion& to, size_t margin) {
    PullRequest request;
    request.request_id = RequestId{++last_request_};
    request.peer = kSelf;
    transport_.Pull(request, PartOf(to, margin, to.bytes - 2 * margin));
    EXPECT_TRUE(
        sink_.WaitFor([&](const auto& sink) { return sink.requests.size() == last_request_; }));
    PullAnswer answer;
    answer.peer = kSelf;
    answer.request_id = request.request_id;
    transport_.Send(answer, PartOf(from, margin, from.bytes - 2 * margin), SendId{last_request_});
    PullEnd end{};
    EXPECT_TRUE(sink_.WaitFor([&](const RecordingSink& sink) {
      const auto pulled = sink.pulls.find(request.request_id);
      if (pulled == sink.pulls.end() || pulled->second.ends.empty()) return false;
      end = pulled->second.ends[0];
      return true;
    }));
    return end;
  }

  void Fill(const MemoryRegion& memory, std::byte value) {
    const std::vector<std::byte> bytes(memory.bytes, value);
    ASSERT_TRUE(copier_.Copy(HostRegion(bytes), memory).ok());
  }
  std::vector<std::byte> Read(const MemoryRegion& memory) {
    std::vector<std::byte> bytes(memory.bytes);
    EXPECT_TRUE(copier_.Copy(memory, HostRegion(bytes)).ok());
    return bytes;
  }

  static constexpr NodeId kSelf{1, 1};
  HostDevice host_;
  Gpus gpus_;
  MemoryCopier copier_;
  RecordingSink sink_;
  const LoopbackHub hub_;
  std::vector<std::string> failures_;
  LoopbackTransport transport_{
      hub_, {.on_copy_failed = [this](const std::string& why) { failures_.push_back(why); }}};
  std::vector<std::unique_ptr<DeviceMemory>> arenas_;
  uint64_t last_request_ = 0;

 private:
  void AddArena(Device* device) {
    auto memory = device->Allocate(kBytes);
    ASSERT_TRUE(memory.ok()) << memory.status();
    ASSERT_TRUE(transport_.Register((*memory)->region()).ok());
    arenas_.push_back(*std::move(memory));
  }
};

TEST_F(GpuCopies, MoveSegmentsBetweenAllKindsOfMemory) {
  constexpr size_t kMargin = 1001;
  for (const auto& from : arenas_) {
    for (const auto& to : arenas_) {
      if (from == to) continue;
      Fill(from->region(), std::byte{7});
      Fill(to->region(), kUntouched);
      EXPECT_EQ(Pull(from->region(), to->region(), kMargin), PullEnd::kLanded);
      std::vector<std::byte> expected(kBytes, std::byte{7});
      std::fill_n(expected.begin(), kMargin, kUntouched);
      std::fill_n(expected.rbegin(), kMargin, kUntouched);
      EXPECT_TRUE(Read(to->region()) == expected);
    }
  }
  EXPECT_TRUE(failures_.empty());
}

TEST_F(GpuCopies, TheStreamMovesThemBetweenDaemons) {
  constexpr NodeId kSource{2, 2};
  constexpr uint64_t kToken = 7;
  std::vector<std::byte> sent(kBytes);
  for (size_t k = 0; k < kBytes; ++k) sent[k] = static_cast<std::byte>(k % 251);
  for (const auto& from : arenas_) {
    for (const auto& to : arenas_) {
      if (from == to) continue;
      ASSERT_TRUE(copier_.Copy(HostRegion(sent), from->region()).ok());
      Fill(to->region(), kUntouched);
      ScriptedStream source({});
      ScriptedStream sink({});
      source.links.Connect({kSelf, "sink", kToken, kToken});
      sink.links.Connect({kSource, "source", kToken, kToken});
      PullRequest request;
      request.request_id = RequestId{1};
      request.peer = kSource;
      sink.links.Pull(request, to->region());
      request.peer = kSelf;
      source.links.Send(AnswerTo(request, wire::Verdict::kData), from->region(), SendId{1});
      while (source.pipes[0]->unsent_bytes() > 0) {
        for (PipeFrame& frame : source.pipes[0]->Drain()) sink.pipes[0]->Bring(std::move(frame));
        source.Settle();
      }
      sink.Settle();
      EXPECT_EQ(sink.pulls_ended.at(request.request_id), PullEnd::kLanded);
      EXPECT_TRUE(Read(to->region()) == sent);
    }
  }
}

TEST_F(GpuCopies, AnErrorOfTheDriverEndsThePullAsFailed) {
  const MemoryRegion from = arenas_[1]->region();
  const MemoryRegion to = arenas_[0]->region();
  ASSERT_EQ(Pull(from, to, 0), PullEnd::kLanded);
  ::setenv("WEIGHTMESH_GPU_DOUBLE_FAULTS", "cuMemcpyAsync:1=1,cuMemcpyAsync:2=1", 1);
  EXPECT_EQ(Pull(from, to, 0), PullEnd::kFailed);
  EXPECT_EQ(Pull(from, to, 0), PullEnd::kFailed);
  EXPECT_EQ(Pull(from, to, 0), PullEnd::kLanded);
  ::unsetenv("WEIGHTMESH_GPU_DOUBLE_FAULTS");
  ASSERT_EQ(failures_.size(), 1u) << "the same reason is reported once";
  EXPECT_THAT(failures_[0], HasSubstr("CUDA_ERROR_INVALID_VALUE"));
  EXPECT_EQ(transport_.Paths()[0].reason, failures_[0]);
}

}  // namespace
}  // namespace weightmesh
