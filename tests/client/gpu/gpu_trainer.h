// GpuTrainer: a trainer whose weights are in any GPU memory, and its daemon, which is a fake.
#pragma once

#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"
#include "tests/gpu_double/gpu.h"

namespace weightmesh {

// The weights that the trainer passes to a call: two tensors of kParameters values.
struct GpuWeights {
  static constexpr size_t kParameters = 5000;

  float* first;
  float* second;
  CUstream stream;
};

// Each exchange mixes peers into the weights that are all 3, with alpha 0.5.
class GpuTrainer {
 public:
  // The GPU must be current in every call but Attach, Exchange and Detach. It outlives the trainer.
  explicit GpuTrainer(const Gpu& gpu) : cuda_(gpu.cuda()) {
    options.socket_path = daemon.socket_path().c_str();
    options.run_id = "run";
    options.segments = 2;
    options.memory = WEIGHTMESH_CUDA;
    daemon.on_collect = [this](uint64_t round) {
      const std::vector<float> peer(2 * GpuWeights::kParameters, 3.0f);
      for (uint32_t k = 0; k < 2; ++k) daemon.Deliver(k, round % 2, round, 5, peer);
      return true;
    };
  }
  ~GpuTrainer() { Detach(); }
  GpuTrainer(const GpuTrainer&) = delete;
  GpuTrainer& operator=(const GpuTrainer&) = delete;

  weightmesh_status Attach(const GpuWeights& weights) {
    return Pass(weights, [this](const weightmesh_weights* given) {
      return weightmesh_attach(&options, model_.described.data(), given, &handle_);
    });
  }
  weightmesh_status Exchange(const GpuWeights& weights) {
    return Pass(weights, [this](const weightmesh_weights* given) {
      weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
      const weightmesh_status status = weightmesh_exchange(handle_, given, &round);
      warning = round.warning != nullptr ? round.warning : "";
      return status;
    });
  }
  void Detach() {
    weightmesh_detach(handle_);
    handle_ = nullptr;
  }
  std::string message() const { return weightmesh_message(handle_); }

  // Queues work that sets all weights to 1.
  void Fill(const GpuWeights& weights) const {
    for (float* const tensor : {weights.first, weights.second}) {
      Check(cuda_,
            cuda_.MemcpyAsync(Address(tensor), Address(ones_.data()), kBytes, weights.stream));
    }
  }
  void ExpectAll(float value, const GpuWeights& weights) const {
    for (float* const tensor : {weights.first, weights.second}) {
      std::vector<float> found(GpuWeights::kParameters);
      Check(cuda_,
            cuda_.MemcpyAsync(Address(found.data()), Address(tensor), kBytes, weights.stream));
      Check(cuda_, cuda_.StreamSynchronize(weights.stream));
      EXPECT_EQ(found, std::vector<float>(GpuWeights::kParameters, value));
    }
  }
  // Attaches, and exchanges once.
  void ExpectToTrain(const GpuWeights& weights) {
    Fill(weights);
    ASSERT_EQ(Attach(weights), WEIGHTMESH_OK) << message();
    EXPECT_EQ(Exchange(weights), WEIGHTMESH_OK) << message();
    ExpectAll(2, weights);
  }

  client::FakeDaemon daemon;
  weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
  std::string warning;  // of the last exchange

 private:
  static constexpr size_t kBytes = GpuWeights::kParameters * sizeof(float);

  static CUdeviceptr Address(const void* pointer) { return reinterpret_cast<CUdeviceptr>(pointer); }
  template <typename Call>
  static weightmesh_status Pass(const GpuWeights& weights, const Call& call) {
    const client::WeightsOf given({weights.first, weights.second}, weights.stream);
    return call(given);
  }

  const CudaDriver& cuda_;
  client::TestModel model_{{GpuWeights::kParameters, GpuWeights::kParameters}, 1};
  const std::vector<float> ones_ = std::vector<float>(GpuWeights::kParameters, 1.0f);
  weightmesh_handle* handle_ = nullptr;
};

}  // namespace weightmesh
