// Learner: the model, the optimizer and the shard of one worker. It does not know other workers;
// group.h and training.h connect them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <variant>
#include <vector>

#include "client/examples/adamw.h"
#include "client/examples/dataset.h"
#include "client/examples/lars.h"
#include "client/examples/mlp.h"

namespace letter {

inline constexpr size_t kGlobalBatch = 2048;
inline constexpr double kLabelSmoothing = 0.1;

enum class Optimizer : uint8_t { kLars, kAdamW };

// The model before training. The same seed gives equal weights.
Mlp MakeModel(uint64_t seed);

class Learner {
 public:
  // Each batch has kGlobalBatch / workers rows of the worker's own shard of `train`, which must
  // outlive the learner. REQUIRES: worker < workers <= kGlobalBatch.
  Learner(const Rows* train, size_t worker, size_t workers, uint64_t seed,
          Optimizer optimizer = Optimizer::kLars);
  // Each batch has `batch_size` rows of `sampler`.
  Learner(BatchSampler sampler, size_t batch_size, uint64_t seed, Optimizer optimizer);

  // Skips the batches of `rounds` rounds, which others trained before this replica joined.
  void SkipBatches(size_t rounds);

  // Draws the next batch, computes gradient(), and returns the loss of the batch.
  double ComputeGradient();

  // Does one optimizer step with gradient().
  void Step(double learning_rate);

  Mlp& model() { return model_; }
  std::span<float> gradient() { return gradient_; }

 private:
  size_t batch_size_;
  BatchSampler sampler_;
  Mlp model_;
  std::variant<Lars, AdamW> optimizer_;
  Rows batch_;
  std::vector<float> gradient_;
};

}  // namespace letter
