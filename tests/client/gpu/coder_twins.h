// CoderTwins: runs the same random passes of the global model (encode an update, apply steps) on a
// GPU's Coder and on the CPU's, so that a test can compare their bits.
//
// A Coder works on *tiles*, rectangular parts of the trainer's weights x. It encodes the difference
// between x and the global model g, the reference weights that all replicas share, into a *code* of
// 0 to 32 bits per weight. It also applies *steps*, encoded changes of g, to x. A *measure* holds
// the statistics that it collects while it encodes a tile.
#pragma once

#include <gtest/gtest.h>

#include <cmath>
#include <random>

#include "client/src/gpu/coder_trial.h"
#include "client/src/weights/host_coder.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh::client {

class CoderTwins {
 public:
  struct Shape {
    uint32_t rows;
    uint32_t columns;
  };

  // Makes one tile for each shape. Three unused floats follow each row, which tests strided access.
  // Every fifth tile is a running statistic, like those of batch norm.
  explicit CoderTwins(const std::vector<Shape>& shapes) {
    for (const auto [rows, columns] : shapes) {
      const uint32_t is_statistic = tiles_.size() % 5 == 4 ? 1 : 0;
      tiles_.push_back({.tile = {.weights = nullptr,
                                 .stride = columns + 3,
                                 .columns = columns,
                                 .count = rows * columns,
                                 .is_statistic = is_statistic},
                        .in_x = x_.size(),
                        .in_g = g_.size()});
      const std::vector<float> x = RandomValues(rows * (columns + 3));
      const std::vector<float> g = RandomValues(rows * columns);
      x_.insert(x_.end(), x.begin(), x.end());
      g_.insert(g_.end(), g.begin(), g.end());
    }
    on_gpu_ = std::make_unique<weightmesh::GpuArray<float>>(device_, x_);
    EXPECT_TRUE(Gpu::Open(on_gpu_->data(), &gpu_).ok());
  }

  // `memory` says whether the GPU keeps a copy of g, or reads it in host memory.
  Status MakeCoder(weightmesh_memory memory) {
    return MakeTriedCoder(gpu_.get(), device_.stream(), g_, memory, &coder_, &warning_);
  }
  const std::string& warning() const { return warning_; }

  // Applies random steps to all tiles and encodes them, on both coders. Expects equal codes,
  // measures and weights.
  void ExpectEqualExchange() {
    std::vector<update_code::ApplyPass> applies;
    std::vector<update_code::EncodePass> encodes;
    for (const Place& place : tiles_) {
      applies.push_back(RandomApply(place));
      const float* const global = place.tile.is_statistic != 0 ? nullptr : &g_[place.in_g];
      encodes.push_back(
          {.tile = place.tile, .global = global, .code = nullptr, .bits = RandomBits()});
    }
    MixPool pool(1);
    HostCoder cpu(&pool);
    const std::vector<Bytes> expected = Run(&cpu, x_.data(), applies, encodes);
    const std::vector<Bytes> found = Run(coder_.get(), on_gpu_->data(), applies, encodes);
    for (size_t k = 0; k < found.size(); ++k) ASSERT_TRUE(found[k] == expected[k]) << "tile " << k;
    EXPECT_EQ(std::memcmp(on_gpu_->Read().data(), x_.data(), x_.size() * sizeof(float)), 0);
  }

  // Sets the first weight to `value`, applies an empty step on the GPU, and returns the measure of
  // the first tile.
  update_code::Measure MeasureWith(float value) {
    x_[0] = value;
    on_gpu_->Write(x_);
    update_code::Tile tile = tiles_[0].tile;
    tile.weights = on_gpu_->data();
    Bytes code = EmptyCode(4, tile.count);
    const update_code::ApplyPass apply = {.tile = tile,
                                          .global = g_.data(),
                                          .moves_global = 0,
                                          .step_count = 1,
                                          .steps = {code.data()},
                                          .own = nullptr,
                                          .low = -1,
                                          .high = 1};
    const update_code::EncodePass encode = {
        .tile = tile, .global = g_.data(), .code = code.data(), .bits = 4};
    update_code::Measure measure = {};
    EXPECT_TRUE(
        coder_->Run({.stream = device_.stream()}, {&apply, 1}, {&encode, 1}, {&measure, 1}).ok());
    return measure;
  }

 private:
  using Bytes = std::vector<uint8_t>;
  struct Place {
    update_code::Tile tile;
    size_t in_x;
    size_t in_g;
  };

  bool OneIn(uint32_t cases) { return dice_() % cases == 0; }
  uint32_t RandomBits() { return std::array{0U, 2U, 2U, 4U, 8U, 32U}[dice_() % 6]; }

  std::vector<float> RandomValues(uint32_t count) {
    const float scale = std::array{1.0F, 1.0F, 1.0F, 0.01F, 0.0F, 1e-39F, 1e9F}[dice_() % 7];
    const uint32_t zeros = OneIn(2) ? 4 : 1000;
    std::vector<float> values(count);
    for (float& value : values) {
      const uint32_t number = dice_();
      value = (static_cast<float>(number) * 0x1p-31F - 1) * (number % zeros == 0 ? 0 : scale);
    }
    return values;
  }

  static Bytes EmptyCode(uint32_t bits, uint32_t count) {
    Bytes code(update_code::PieceBytes(bits, count));
    code[0] = static_cast<uint8_t>(bits);
    return code;
  }

  const uint8_t* RandomCode(uint32_t count) {
    uint8_t* const code = codes_.emplace_back(EmptyCode(RandomBits(), count)).data();
    EXPECT_TRUE(BestCodeKernels().encode(RandomValues(count).data(), count, code));
    return code;
  }

  // Returns a random pass for one tile. Also adds its steps to g, as a Coder expects.
  update_code::ApplyPass RandomApply(const Place& place) {
    const update_code::Tile& tile = place.tile;
    if (OneIn(8))
      return {.tile = tile,
              .global = nullptr,
              .moves_global = 0,
              .step_count = 1,
              .steps = {RandomCode(tile.count)},
              .own = nullptr,
              .low = 0,
              .high = 0};
    const float bound = OneIn(2) ? 0.75F : INFINITY;
    const uint8_t* const own = OneIn(4) ? nullptr : RandomCode(tile.count);
    update_code::ApplyPass pass = {.tile = tile,
                                   .global = &g_[place.in_g],
                                   .moves_global = 1,
                                   .step_count = 0,
                                   .steps = {},
                                   .own = own,
                                   .low = -bound,
                                   .high = bound};
    pass.step_count = dice_() % (update_code::kStepsAtOnce + 1);
    for (const uint8_t*& step : std::span(pass.steps, pass.step_count)) {
      step = RandomCode(tile.count);
      BestCodeKernels().add_step(step, tile.count, tile.is_statistic != 0, pass.global);
    }
    if (OneIn(4)) {
      pass.global[0] += 1;
      pass.moves_global = 0;
    }
    return pass;
  }

  // Runs the passes on the weights `x`. Returns, for each tile, its code followed by its measure.
  std::vector<Bytes> Run(Coder* coder, float* x, std::span<update_code::ApplyPass> applies,
                         std::span<update_code::EncodePass> encodes) {
    std::vector<Bytes> results;
    for (size_t k = 0; k < tiles_.size(); ++k) {
      applies[k].tile.weights = encodes[k].tile.weights = x + tiles_[k].in_x;
      encodes[k].code =
          results.emplace_back(EmptyCode(encodes[k].bits, encodes[k].tile.count)).data();
    }
    std::vector<update_code::Measure> measures(tiles_.size());
    EXPECT_EQ(coder->Run({.stream = device_.stream()}, applies, encodes, measures).message, "");
    for (size_t k = 0; k < tiles_.size(); ++k) {
      const auto* const bytes = reinterpret_cast<const uint8_t*>(&measures[k]);
      results[k].insert(results[k].end(), bytes, bytes + sizeof measures[k]);
    }
    return results;
  }

  std::mt19937 dice_{1};
  std::vector<Place> tiles_;
  std::vector<float> x_;
  std::vector<float> g_;
  std::vector<Bytes> codes_;
  const weightmesh::Gpu device_;
  std::unique_ptr<weightmesh::GpuArray<float>> on_gpu_;
  std::unique_ptr<Gpu> gpu_;
  std::unique_ptr<Coder> coder_;
  std::string warning_;
};

}  // namespace weightmesh::client
