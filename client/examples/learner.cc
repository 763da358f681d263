// Connects model, optimizer and shard.
#include "client/examples/learner.h"

#include <utility>

namespace letter {
namespace {

std::vector<size_t> LayerEnds(const Mlp& model) {
  std::vector<size_t> ends;
  for (const Layer& layer : model.layers()) ends.push_back(layer.end);
  return ends;
}

std::variant<Lars, AdamW> MakeOptimizer(Optimizer optimizer, const Mlp& model) {
  if (optimizer == Optimizer::kAdamW) return AdamW(model.layers().back().end);
  return Lars(LarsOptions{}, LayerEnds(model));
}

}  // namespace

Mlp MakeModel(uint64_t seed) { return Mlp({kFeatures, 128, 64, 64, kClasses}, seed); }

Learner::Learner(const Rows* train, size_t worker, size_t workers, uint64_t seed,
                 Optimizer optimizer)
    : Learner(BatchSampler(train, ShardRows(train->size(), worker, workers, seed),
                           SeededGenerator(seed, "batches", worker)),
              kGlobalBatch / workers, seed, optimizer) {}

Learner::Learner(BatchSampler sampler, size_t batch_size, uint64_t seed, Optimizer optimizer)
    : batch_size_(batch_size),
      sampler_(std::move(sampler)),
      model_(MakeModel(seed)),
      optimizer_(MakeOptimizer(optimizer, model_)),
      gradient_(model_.parameters().size()) {}

void Learner::SkipBatches(size_t rounds) { sampler_.Skip(rounds * batch_size_); }

double Learner::ComputeGradient() {
  sampler_.Next(batch_size_, &batch_);
  return model_.Gradient(batch_, kLabelSmoothing, gradient_);
}

void Learner::Step(double learning_rate) {
  std::visit([&](auto& chosen) { chosen.Step(model_.parameters(), gradient_, learning_rate); },
             optimizer_);
}

}  // namespace letter
