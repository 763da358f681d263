// LoneTrainer: a minimal trainer with which a test checks whether a real daemon serves trainers. It
// attaches through the C interface on the test's thread, as the only replica of a new run, and
// keeps the status for the test to compare.
#pragma once

#include <string>
#include <vector>

#include "weightmesh/weightmesh.h"

namespace weightmesh {

class LoneTrainer {
 public:
  // Attaches, and exchanges once if that has worked.
  explicit LoneTrainer(const std::string& socket, uint64_t parameters = 1000)
      : weights_(parameters, 0.5F) {
    static int runs = 0;
    const std::string run_id = "lone" + std::to_string(++runs);
    weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
    options.socket_path = socket.c_str();
    options.run_id = run_id.c_str();
    options.replica_name = "a";
    options.start_timeout_ms = 60'000;
    const weightmesh_tensor tensor = {"w", &parameters, 1, WEIGHTMESH_FP32, WEIGHTMESH_WEIGHT, {}};
    void* const data[] = {weights_.data()};
    auto weights = WEIGHTMESH_INIT(weightmesh_weights);
    weights.data = data;
    weights.count = 1;
    status_ = weightmesh_attach(&options, &tensor, &weights, &handle_);
    if (status_ == WEIGHTMESH_OK) status_ = weightmesh_exchange(handle_, &weights, nullptr);
  }
  ~LoneTrainer() { weightmesh_detach(handle_); }
  LoneTrainer(const LoneTrainer&) = delete;
  LoneTrainer& operator=(const LoneTrainer&) = delete;

  // "OK", or the name of the status and the message: "ALONE: no weightmeshd answers…".
  std::string Outcome() const {
    const std::string name = weightmesh_status_name(status_);
    return status_ == WEIGHTMESH_OK ? name : name + ": " + weightmesh_message(handle_);
  }

 private:
  std::vector<float> weights_;
  weightmesh_handle* handle_ = nullptr;
  weightmesh_status status_ = WEIGHTMESH_OK;
};

}  // namespace weightmesh
