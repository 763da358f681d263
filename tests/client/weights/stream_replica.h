// Test replicas that sync fragments of a model within one process, without a daemon. Each has
// weights, a Streamer, and a buffer in place of its shared-memory slot.
//
// A *fragment* is the part of the model that one gossip round syncs, and it travels in slices
// called *segments*. The Streamer does the arithmetic: Publish encodes a fragment into the slot in
// a *wire* (number) format, and Apply averages it with the peers' slots and takes the outer
// optimizer's step.
#pragma once

#include <gtest/gtest.h>

#include <cstring>
#include <memory>
#include <numeric>
#include <random>
#include <vector>

#include "client/src/weights/host_streamer.h"

namespace weightmesh::client {

constexpr WireFormat kStreamWires[] = {WireFormat::kFp32, WireFormat::kBf16, WireFormat::kInt8,
                                       WireFormat::kMod8, WireFormat::kMod4};
// These send only each weight's low bits. So they can decode a peer's weight only within a limited
// distance of the replica's own, the *reach*.
constexpr WireFormat kModuloWires[] = {WireFormat::kMod8, WireFormat::kMod4};
// The library's step for 30 or more local steps. With w the average and s the outer optimizer's
// buffer, it sets x = w + lead · (w - s), and then s += rate · (w - s).
constexpr OuterStep kUsualOuterStep = {.rate = 0.55f, .lead = 0.40f, .replaces = true};

struct StreamShape {
  std::vector<uint64_t> tensors;        // the size of each
  std::vector<size_t> statistics = {};  // indices of the tensors that are running statistics
  uint32_t fragments = 1;
  uint32_t segments = 1;
};

inline FragmentedModel MakeFragmentedModel(const StreamShape& shape, WireFormat wire) {
  FragmentedModel model;
  model.tensor_parameters = shape.tensors;
  model.is_statistic.resize(shape.tensors.size());
  for (const size_t tensor : shape.statistics) model.is_statistic[tensor] = true;
  model.parameters = std::accumulate(shape.tensors.begin(), shape.tensors.end(), uint64_t{0});
  model.fragments = shape.fragments;
  model.wire = wire;
  const uint64_t longest = FragmentParameters(model.parameters, shape.fragments);
  model.arena = MakeArenaLayout(EqualSegmentBounds(longest, shape.segments), wire, /*slots=*/1,
                                /*control_bytes=*/0, /*peers=*/2);
  return model;
}

// Shapes that cover the edge cases: whole and short checksum blocks, incomplete vector rows, tied
// tensors, statistics, tiny tensors that share a quantization header, short fragments with an empty
// segment, and empty fragments.
inline std::vector<StreamShape> AwkwardShapes() {
  StreamShape crowded = {.tensors = {}, .statistics = {}, .fragments = 1, .segments = 2};
  for (uint64_t k = 0; k < 700; ++k) {
    crowded.tensors.push_back(k == 300 ? 3001 : 1 + k % 11);
    if (k % 5 == 0) crowded.statistics.push_back(k);
  }
  return {
      {.tensors = {5, 0, 129001, 300, 2500, 0}, .statistics = {3}, .fragments = 1, .segments = 1},
      {.tensors = {4100, 7, 0, 6001}, .statistics = {1}, .fragments = 3, .segments = 2},
      {.tensors = {1980}, .statistics = {}, .fragments = 1, .segments = 1},
      {.tensors = {4, 3}, .statistics = {1}, .fragments = 2, .segments = 4},
      {.tensors = {2}, .statistics = {}, .fragments = 3, .segments = 1},
      crowded};
}

// Adds a number between -size and size to each value.
inline void AddNoise(float size, std::mt19937* random, std::span<float> values) {
  for (float& value : values) {
    const auto bits = static_cast<uint32_t>((*random)());
    // The product of two gives a few large moves among many small ones.
    const float one = static_cast<float>(bits >> 16) / 32768 - 1;
    const float other = static_cast<float>(bits & 0xffff) / 65536;
    value += size * one * other;
  }
}

inline std::vector<float> NoiseOf(size_t count, float size, std::mt19937* random) {
  std::vector<float> values(count);
  AddNoise(size, random, values);
  return values;
}

inline bool HaveEqualBits(std::span<const float> a, std::span<const float> b) {
  return a.size() == b.size() && std::memcmp(a.data(), b.data(), a.size_bytes()) == 0;
}

// Returns where each tensor begins, if they lie back to back in `values`. A tied tensor has no
// weights of its own, and gets null.
inline std::vector<float*> TensorsIn(const FragmentedModel& model, float* values) {
  std::vector<float*> tensors;
  for (const uint64_t parameters : model.tensor_parameters) {
    tensors.push_back(parameters == 0 ? nullptr : values);
    values += parameters;
  }
  return tensors;
}

struct StreamReplica {
  StreamReplica(const FragmentedModel* fragmented, uint64_t id, std::vector<float> weights,
                const Kernels* kernels = &BestKernels(), uint32_t threads = 1)
      : model(fragmented),
        key{.replica_high = 7, .replica_low = id, .round = 0, .segment = 0},
        x(std::move(weights)),
        tensors(TensorsIn(*model, x.data())),
        slot(model->arena.snapshot_bytes, std::byte{0xa5}),
        pool(threads) {
    EXPECT_TRUE(MakeHostStreamer(model, kernels, &pool, &streamer).ok());
    EXPECT_TRUE(streamer->Restart({tensors.data()}).ok());
  }

  std::span<float> s() const { return {streamer->outer_buffer(), model->parameters}; }

  Move Publish(uint32_t fragment = 0) {
    ++key.round;
    Move move;
    EXPECT_TRUE(streamer->Publish(fragment, key, {tensors.data()}, slot.data(), &move).ok());
    return move;
  }

  // Builds the inbox of one round: all segments of each of `peers`. The other rows stay empty.
  std::vector<Delivery> DeliveriesOf(const std::vector<const StreamReplica*>& peers) const {
    std::vector<Delivery> deliveries(model->arena.rows());
    const size_t segments = model->arena.segments.size();
    for (Delivery& delivery : deliveries) delivery.halvings = {halvings, 0, next_readers_halvings};
    for (size_t row = 0; row < peers.size() * segments; ++row) {
      deliveries[row] = {peers[row / segments]->slot.data(), peers[row / segments]->key};
      deliveries[row].key.segment = row % segments;
      deliveries[row].halvings = {halvings, peers[row / segments]->halvings, next_readers_halvings};
      if (site == 0) continue;
      const bool is_own = peers[row / segments]->site == site;
      deliveries[row].source_site = is_own ? SourceSite::kOwn : SourceSite::kOther;
    }
    return deliveries;
  }

  std::vector<OuterStep> ForAllTensors(const OuterStep& outer) const {
    return std::vector<OuterStep>(tensors.size(), outer);
  }

  ReachCount Apply(const std::vector<const StreamReplica*>& peers, const OuterStep& outer = {}) {
    return ApplyEach(peers, ForAllTensors(outer));
  }

  ReachCount ApplyEach(const std::vector<const StreamReplica*>& peers,
                       std::span<const OuterStep> outer) {
    results.assign(model->arena.rows(), {});
    ReachCount reach;
    const float alpha = 1 / static_cast<float>(peers.size() + 1);
    EXPECT_TRUE(
        streamer->Apply(DeliveriesOf(peers), alpha, outer, {tensors.data()}, results, &reach).ok());
    return reach;
  }

  const FragmentedModel* model;
  SealKey key;
  int site = 0;  // its group of machines behind one uplink; 0: the run has no sites
  // A replica on a slow link takes part in 1 of 2^halvings rounds. The second value is that of the
  // peers that read from this replica in the next round.
  uint8_t halvings = 0;
  uint8_t next_readers_halvings = 0;
  std::vector<float> x;
  std::vector<float*> tensors;
  std::vector<std::byte> slot;
  std::vector<SegmentMix> results;  // of the last Apply
  MixPool pool;
  std::unique_ptr<Streamer> streamer;
};

}  // namespace weightmesh::client
