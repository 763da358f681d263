// Checks that the GPU kernels which publish and average a fragment of the model give exactly the
// bits of the CPU: in the weights, in the outer optimizer's buffer, and in the published snapshot.
//
// The kernels run on the mock CUDA driver, or on a real GPU. A *fragment* is the part of the model
// that one gossip round syncs. A Streamer *publishes* it by encoding it into a *slot*, and then
// averages it with the peers' data from its *inbox*. With w that average and s the outer
// optimizer's buffer, an OuterStep moves s by rate · (w - s), and the weights to w + lead · (w -
// s). With `replaces`, that discards the training done since the publish.
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "client/src/gpu/gpu_processor.h"
#include "client/src/weights/fragment_plan.h"
#include "cuda/arithmetic/modulo_wire.h"
#include "tests/client/weights/stream_replica.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh {
namespace {

using client::AddNoise;
using client::Delivery;
using client::FragmentedModel;
using client::HaveEqualBits;
using client::OuterStep;
using client::StreamReplica;

// A replica on a GPU, and its twin in host memory. Each call checks that they stay equal.
class StreamTwins {
 public:
  StreamTwins(const weightmesh::Gpu& gpu, const FragmentedModel* model,
              const std::vector<float>& start)
      : on_cpu_(model, 1, start),
        x_(gpu, start),
        tensors_(client::TensorsIn(*model, x_.data())),
        weights_{tensors_.data(), gpu.stream()} {
    whole_.arena = MakeArenaLayout({0, model->parameters}, WireFormat::kFp32, /*slots=*/1,
                                   /*control_bytes=*/0);
    whole_.pieces = client::PieceMap(model->tensor_parameters, whole_.arena, WireFormat::kFp32);
    whole_.is_statistic = model->is_statistic;
    EXPECT_TRUE(
        MakeGpuProcessor(weights_, attach::SnapshotMemory::kHost, &whole_, &processor_).ok());
    const int file = memfd_create("snapshots", MFD_CLOEXEC);
    EXPECT_EQ(ftruncate(file, static_cast<off_t>(model->arena.snapshot_memory_bytes)), 0);
    EXPECT_TRUE(processor_->mapper()->Map(file, model->arena.snapshot_memory_bytes, &memory_).ok());
    close(file);
    std::copy(on_cpu_.slot.begin(), on_cpu_.slot.end(), memory_);
    EXPECT_TRUE(processor_->MakeStreamer(model, &streamer_).ok());
    EXPECT_TRUE(streamer_->Restart(weights_).ok());
    streamer_->SetDistantHalvings(3);
    on_cpu_.streamer->SetDistantHalvings(3);
  }
  ~StreamTwins() { processor_->mapper()->Unmap(memory_, arena().snapshot_memory_bytes); }
  StreamTwins(const StreamTwins&) = delete;
  StreamTwins& operator=(const StreamTwins&) = delete;

  StreamReplica& on_cpu() { return on_cpu_; }

  // Publish and Apply both begin by copying the CPU twin's weights to the GPU.
  void Publish(uint32_t fragment) {
    CopyWeights();
    const client::Move expected = on_cpu_.Publish(fragment);
    client::Move move;
    ASSERT_TRUE(streamer_->Publish(fragment, on_cpu_.key, weights_, memory_, &move).ok());
    EXPECT_EQ(move.is_finite, expected.is_finite);
    ExpectNearSums(move.squared, expected.squared);
    EXPECT_TRUE(std::equal(on_cpu_.slot.begin(), on_cpu_.slot.end(), memory_));
    EXPECT_TRUE(std::ranges::equal(std::as_bytes(move.tensors), std::as_bytes(expected.tensors)));
    std::vector<float> samples(client::CountSamples(PartsOf(*on_cpu_.model, fragment)));
    std::vector<float> expected_samples = samples;
    if (samples.empty()) return;
    EXPECT_TRUE(streamer_->Sample(weights_, samples.data()).ok());
    EXPECT_TRUE(on_cpu_.streamer->Sample({on_cpu_.tensors.data()}, expected_samples.data()).ok());
    EXPECT_TRUE(HaveEqualBits(samples, expected_samples));
  }

  client::ReachCount Apply(const std::vector<const StreamReplica*>& peers, const OuterStep& outer) {
    return ApplyEach(peers, on_cpu_.ForAllTensors(outer));
  }

  client::ReachCount ApplyEach(const std::vector<const StreamReplica*>& peers,
                               std::span<const OuterStep> outer) {
    CopyWeights();
    const client::ReachCount expected = on_cpu_.ApplyEach(peers, outer);
    std::vector<Delivery> deliveries = on_cpu_.DeliveriesOf(peers);
    for (size_t row = 0; row < peers.size() * arena().segments.size(); ++row) {
      const auto nth = static_cast<uint32_t>(row / arena().segments.size());
      std::byte* const inbox = memory_ + arena().InboxOffset(nth);
      std::copy(peers[nth]->slot.begin(), peers[nth]->slot.end(), inbox);
      deliveries[row].snapshot = inbox;
    }
    std::vector<client::SegmentMix> results(deliveries.size());
    client::ReachCount reach;
    const float alpha = 1 / static_cast<float>(peers.size() + 1);
    EXPECT_TRUE(streamer_->Apply(deliveries, alpha, outer, weights_, results, &reach).ok());
    EXPECT_EQ(reach.parameters, expected.parameters);
    EXPECT_EQ(reach.out_of_reach, expected.out_of_reach);
    for (size_t row = 0; row < results.size(); ++row) {
      EXPECT_EQ(results[row].outcome, on_cpu_.results[row].outcome);
      EXPECT_EQ(results[row].blocks_bad, on_cpu_.results[row].blocks_bad);
      ExpectNearSums(results[row].difference_squared, on_cpu_.results[row].difference_squared);
    }
    ExpectEqualWeights();
    return reach;
  }

  void Restore() {
    EXPECT_TRUE(on_cpu_.streamer->Restore({on_cpu_.tensors.data()}).ok());
    EXPECT_TRUE(streamer_->Restore(weights_).ok());
    ExpectEqualWeights();
  }

 private:
  const ArenaLayout& arena() const { return on_cpu_.model->arena; }

  void CopyWeights() {
    EXPECT_TRUE(processor_->Copy(weights_, on_cpu_.x.data(), on_cpu_.x.size(), x_.data()).ok());
  }

  void ExpectEqualWeights() {
    std::vector<float> x(on_cpu_.x.size());
    EXPECT_TRUE(processor_->Copy(weights_, x_.data(), x.size(), x.data()).ok());
    EXPECT_TRUE(HaveEqualBits(x, on_cpu_.x));
    EXPECT_TRUE(HaveEqualBits({streamer_->outer_buffer(), x.size()}, on_cpu_.s()));
  }

  // The GPU adds in another order.
  static void ExpectNearSums(double found, double expected) {
    if (std::isfinite(expected)) {
      EXPECT_NEAR(found, expected, 1e-4 * expected);
    } else {
      EXPECT_FALSE(std::isfinite(found));
    }
  }

  StreamReplica on_cpu_;
  weightmesh::GpuArray<float> x_;
  std::vector<float*> tensors_;
  client::Weights weights_;
  client::ModelLayout whole_;
  std::unique_ptr<client::Processor> processor_;
  std::unique_ptr<client::Streamer> streamer_;
  std::byte* memory_ = nullptr;  // the slot, then the inbox buffers
};

// The twins and two peers, which all begin with equal weights.
struct TwinsAndPeers {
  TwinsAndPeers(const client::StreamShape& shape, WireFormat wire)
      : model(MakeFragmentedModel(shape, wire)),
        start(client::NoiseOf(model.parameters, 1, &random)),
        twins(gpu, &model, start),
        b(&model, 2, start),
        c(&model, 3, start) {}

  void Train() {
    for (StreamReplica* replica : {&twins.on_cpu(), &b, &c}) AddNoise(0.02f, &random, replica->x);
  }
  void Publish(uint32_t fragment) {
    twins.Publish(fragment);
    b.Publish(fragment);
    c.Publish(fragment);
  }

  weightmesh::Gpu gpu;
  std::mt19937 random{5};
  FragmentedModel model;
  std::vector<float> start;
  StreamTwins twins;
  StreamReplica b;
  StreamReplica c;
};

TEST(GpuStreamerTest, GivesTheBitsOfTheCpuInEveryShape) {
  const OuterStep steps[] = {{},
                             client::kUsualOuterStep,
                             {.rate = 0.55f, .lead = 0.4f, .replaces = false},
                             {.rate = 1, .lead = 0, .replaces = true},
                             {.rate = 0.25f, .lead = 0.2f}};
  for (const WireFormat wire : client::kStreamWires) {
    for (const client::StreamShape& shape : client::AwkwardShapes()) {
      TwinsAndPeers run(shape, wire);
      SCOPED_TRACE(testing::Message()
                   << "wire " << static_cast<int>(wire) << ", parameters " << run.model.parameters);
      for (uint32_t round = 0; round < std::size(steps); ++round) {
        run.Train();
        run.Publish(round % shape.fragments);
        run.Train();
        std::vector<const StreamReplica*> peers = {&run.b, &run.c};
        if (round == 2) peers.clear();
        if (round == 3) peers.pop_back();
        run.twins.Apply(peers, steps[round]);
      }
      run.twins.Restore();
    }
  }
}

TEST(GpuStreamerTest, GivesTheBitsOfTheCpuWithPrunedWeightsAndLimits) {
  // One step for each tensor. A weight that has moved further than `far` since the publish is not
  // replaced. `low` and `high` limit the momentum, and `floor` and `ceiling` the average, too.
  const OuterStep steps[] = {
      {.rate = 0.55f, .lead = 0.4f, .replaces = true, .far = 0.01f},
      {.rate = 0.2f, .lead = 0.1f, .replaces = false, .far = 1, .low = -0.3f, .high = 0.3f},
      {.rate = 0.55f,
       .lead = 0.4f,
       .replaces = true,
       .far = 1,
       .low = -0.3f,
       .high = 0.3f,
       .floor = -0.3f,
       .ceiling = 0.3f},
      {}};
  for (const WireFormat wire : client::kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    TwinsAndPeers run({.tensors = {700, 2100, 3001, 90}}, wire);
    std::vector<float>& x = run.twins.on_cpu().x;
    for (size_t round = 0; round < 3; ++round) {
      run.Train();
      for (size_t i = round; i < x.size(); i += 7) x[i] = 0;
      run.Publish(0);
      run.Train();
      for (size_t i = round; i < x.size(); i += 5) x[i] = i % 2 == 0 ? 0.0f : -0.0f;
      run.twins.ApplyEach({&run.b, &run.c}, steps);
    }
  }
}

// A peer on a slow link takes part in 1 of 2^halvings rounds. Here it is *distant* from 3 halvings
// on, and an average with it gets no momentum.
TEST(GpuStreamerTest, GivesTheBitsOfTheCpuWithADistantPartner) {
  for (const WireFormat wire : client::kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    TwinsAndPeers run(
        {.tensors = {4100, 7, 6001}, .statistics = {1}, .fragments = 1, .segments = 2}, wire);
    for (int round = 0; round < 4; ++round) {
      run.c.halvings = round == 1 ? 3 : 0;
      run.twins.on_cpu().next_readers_halvings = round == 1 ? 3 : 0;
      run.Train();
      run.Publish(0);
      run.twins.Apply({&run.b, &run.c}, client::kUsualOuterStep);
    }
  }
}

// The faults are a weight that is too far away, an infinity, a NaN, damaged data, and a damaged
// *seal*, the word that identifies a segment. The formats mod8 and mod4 send only low bits, so they
// cannot decode the far weight, and skip the kStreamRangeParameters weights that share its header.
TEST(GpuStreamerTest, LeavesOutWhatTheCpuLeavesOut) {
  for (const WireFormat wire : client::kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    TwinsAndPeers run({.tensors = {9000, 3000}, .statistics = {1}, .fragments = 1, .segments = 4},
                      wire);
    const std::vector<SegmentPlace>& segments = run.model.arena.segments;
    run.b.x[10] += 3;
    ASSERT_TRUE(run.b.streamer->Restart({run.b.tensors.data()}).ok());
    run.Train();
    run.c.x[100] = std::numeric_limits<float>::infinity();
    run.twins.on_cpu().x[8500] = std::numeric_limits<float>::quiet_NaN();
    run.Publish(0);
    run.b.slot[segments[1].offset + 9] ^= std::byte{1};
    run.c.slot[segments[3].seal_offset + 5] ^= std::byte{1};
    EXPECT_EQ(run.twins.Apply({&run.b, &run.c}, client::kUsualOuterStep).out_of_reach,
              IsModulo(wire) ? kStreamRangeParameters : 0);
    run.twins.Publish(0);
  }
}

TEST(GpuStreamerTest, GivesTheBitsOfTheCpuAtTheEndsOfFp32) {
  const float extremes[] = {-kLargestFp32, 3e38f, 1e-42f, -0.0f, 1e-25f};
  for (const WireFormat wire : client::kStreamWires) {
    SCOPED_TRACE(static_cast<int>(wire));
    TwinsAndPeers run({.tensors = std::vector<uint64_t>(10, 200), .statistics = {5, 6, 7, 8, 9}},
                      wire);
    for (int round = 0; round < 3; ++round) {
      for (size_t i = 0; i < run.model.parameters; ++i) {
        const float value = extremes[i / 200 % 5];
        run.twins.on_cpu().x[i] = value;
        run.b.x[i] = i % 3 == 0 ? value : value / 2;
        run.c.x[i] = value;
      }
      run.Publish(0);
      run.twins.Apply({&run.b, &run.c}, client::kUsualOuterStep);
    }
  }
}

}  // namespace
}  // namespace weightmesh
