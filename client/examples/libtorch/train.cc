// An example of weightmesh's C++ interface: it trains a small libtorch model on several *replicas*,
// each a process with its own copy of the model and its own batches. The library syncs their
// weights in the background, and at the end gives all of them the exact average. The model learns
// whether a point's two coordinates have the same sign.
//
// Usage: weightmesh run --local 2 ./train
#include <torch/nn/modules/activation.h>
#include <torch/nn/modules/container/sequential.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/adam.h>
#include <torch/utils.h>

#include <cstdint>
#include <cstdio>
#include <exception>
#include <stdexcept>
#include <string>
#include <vector>
#include <weightmesh/weightmesh.hpp>

namespace {

constexpr uint64_t kSteps = 300;
constexpr int64_t kPoints = 10000;
constexpr int64_t kBatch = 64;

// Describes the parameters to the library. It changes them in place, so they must be contiguous
// float32. A model with BatchNorm would add its running means and variances as
// WEIGHTMESH_STATISTIC.
std::vector<weightmesh::Tensor> TensorsOf(const torch::nn::Module& model) {
  std::vector<weightmesh::Tensor> tensors;
  for (const auto& parameter : model.named_parameters()) {
    const torch::Tensor& values = parameter.value();
    if (!values.is_contiguous()) throw std::runtime_error(parameter.key() + " is not contiguous");
    const std::vector<uint64_t> shape(values.sizes().begin(), values.sizes().end());
    tensors.push_back({parameter.key(), shape, values.data_ptr<float>()});
  }
  return tensors;
}

void Warn(const std::string& warning) {
  if (!warning.empty()) std::fprintf(stderr, "%s\n", warning.c_str());
}

void Train() {
  torch::manual_seed(0);  // the same data and initial weights on all replicas
  const torch::Tensor points = torch::randn({kPoints, 2});
  const torch::Tensor labels = (points.prod(1) > 0).to(torch::kLong);
  torch::nn::Sequential model(torch::nn::Linear(2, 64), torch::nn::ReLU(),
                              torch::nn::Linear(64, 2));
  torch::optim::Adam optimizer(model->parameters(), /*defaults=*/0.01);

  const std::vector<weightmesh::Tensor> tensors = TensorsOf(*model);
  weightmesh::Options options;                       // the launcher gives the names and the socket
  options.copy_first_weights = true;                 // all replicas begin with the same weights
  options.requires_daemon = true;                    // fail instead of training alone
  weightmesh::CourseOptions course;                  // the sync schedule
  course.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;  // sync as often as the links allow
  auto replica = weightmesh::Replica::Enter(options, course, tensors);
  torch::manual_seed(replica.DataSeed());  // different batches on each replica

  // The library counts the steps, because a slow or late replica skips some to end with the others.
  while (replica.Plan().step < kSteps) {
    const torch::Tensor batch = torch::randint(kPoints, {kBatch}, torch::kLong);
    const torch::Tensor scores = model->forward(points.index_select(0, batch));
    const torch::Tensor loss = torch::cross_entropy_loss(scores, labels.index_select(0, batch));
    optimizer.zero_grad();
    loss.backward();
    optimizer.step();
    replica.Report("loss", loss.item<double>());     // for `weightmesh status`
    Warn(replica.Advance(tensors, kSteps).warning);  // syncs with the other replicas
  }
  // Takes the exact average of all replicas. The last argument is the distance that may remain.
  const weightmesh::Agreement average = replica.ConsensusAt(tensors, kSteps, 1e-6);
  Warn(average.warning);
  if (!average.agreed) Warn("there was no global average, so this model is the replica's own");
  replica.Leave();

  const torch::Tensor is_right = model->forward(points).argmax(1) == labels;
  std::printf("accuracy %.2f%%\n", 100 * is_right.to(torch::kDouble).mean().item<double>());
}

}  // namespace

int main() {
  try {
    Train();
  } catch (const std::exception& error) {
    std::fprintf(stderr, "train: %s\n", error.what());
    return 1;
  }
  return 0;
}
