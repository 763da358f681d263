// Options: the command line of letter_trainer.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "client/examples/dataset.h"
#include "client/examples/training.h"

namespace letter {

enum class Method {
  kMesh,       // one replica; weightmesh connects it with the others
  kAllReduce,  // all replicas in this process, with the exact mean of their gradients
  kUnfair,     // all replicas in this process, with gossip without fair peer selection
  kNone,       // no communication: one replica, or all replicas one after the other
};

struct Options {
  Method method = Method::kMesh;
  bool all_replicas = false;  // with kNone: train every replica
  TrainingOptions training;
  MeshOptions mesh;
  ScoreOn score_on = ScoreOn::kTest;
  std::string data_file;
  std::string result_file;            // empty: none
  std::string weights_file;           // empty: none
  std::vector<std::string> evaluate;  // weights files to score instead of training
};

// What `weightmesh run` tells its trainers by their environment. Empty: not set.
struct JobVariables {
  std::string run_id;        // WEIGHTMESH_RUN_ID
  std::string replicas_min;  // WEIGHTMESH_REPLICAS_MIN
  std::string replica_name;  // <WEIGHTMESH_REPLICA_PREFIX>/<LOCAL_RANK or 0>, as in the library
};

// With --method mesh, `job` has the defaults of --run-id, --replicas and --replica.
//
// Returns nullopt after printing the help, or an error that names the option and the cure. Then the
// process should end with `*exit_code`.
std::optional<Options> ParseCommandLine(int argc, const char* const* argv, int* exit_code,
                                        const JobVariables& job = {});

// The mode as --mode takes it: "lockstep" and so on.
std::string ModeName(weightmesh_mode mode);

// The default peak learning rate; deploy/demo/paper/README.md says how it was chosen.
double DefaultLearningRate(Method method);

}  // namespace letter
