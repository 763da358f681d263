// The training loops: one replica on the mesh, and three ways without the mesh to compare it
// with. Read TrainOnMesh to learn how a trainer uses weightmesh.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>
#include <weightmesh/weightmesh.hpp>

#include "client/examples/dataset.h"
#include "client/examples/learner.h"

namespace letter {

// The state of a replica after a round.
struct Progress {
  size_t round = 0;  // 1 … rounds
  double loss = 0;   // of this replica's batch
  double accuracy = 0;
  double learning_rate = 0;
};

struct TrainingOptions {
  size_t replica = 0;
  // Not empty: the replica has this name from `weightmesh run`, and no number. Machines come and go
  // there, so the data has no fixed shards. The replica draws from all rows, in an order that
  // follows from its name.
  std::string name;
  size_t replicas = 1;
  size_t workers = 1;  // of each replica: see group.h
  size_t rounds = 280;
  uint64_t seed = 1;  // of weights, shards and batches
  Optimizer optimizer = Optimizer::kLars;
  double peak_learning_rate = 4;
  std::chrono::milliseconds pace{0};   // least time of a round
  std::chrono::milliseconds stall{0};  // before each round, a random pause of up to this
  size_t report_every = 10;            // calls on_progress every so many rounds

  std::function<void(const Progress&)> on_progress = [](const Progress&) {};
  std::function<void(const std::string&)> on_notice = [](const std::string&) {};  // messages
};

// Options of TrainOnMesh. TrainOnMesh sets replicas_min, and the name of a replica with a number.
struct MeshOptions : weightmesh::Options {
  bool join = false;  // only join a run that has started; never start one
  // Overlap and async: a replica that was held up skips the rounds that it missed, and ends with
  // the others. Without keep_up it trains all its rounds, and ends later.
  bool keep_up = false;
  // When the daemon drains, train on alone and join again once it is back, instead of ending.
  bool outlives_drain = false;
  // If set, the replicas exchange without training after the last round, until the consensus
  // distance is at most this. Then the weights of any replica are the common model.
  std::optional<double> consensus;
  // Written when an operator asks. A start resumes from it, and the last round removes it.
  std::string checkpoint = "letter.checkpoint";
  weightmesh::CourseOptions course;  // of TrainWithLocalSteps
};

struct TrainingResult {
  double accuracy = 0;  // share of the score rows, of the final weights
  double final_loss = 0;
  std::vector<Progress> progress;
  size_t rounds = 0;   // the last round; below TrainingOptions::rounds if the daemon was drained
  double seconds = 0;  // time of all rounds, without loading and attaching
  std::vector<float> weights;

  // On the mesh only:
  size_t first_round = 1;           // first round of this replica; above 1 if it joined later
  size_t rejoins = 0;               // how often it joined again after its daemon had gone
  size_t rounds_alone = 0;          // rounds without a daemon
  bool alone = false;               // there was no daemon at the end
  bool drained = false;             // the daemon was drained, and did not come back
  bool stopped = false;             // by an operator
  weightmesh::Agreement agreement;  // if MeshOptions::consensus is set
  size_t rounds_published = 0;
  size_t rounds_mixed = 0;
  std::array<uint64_t, WEIGHTMESH_OUTCOME_COUNT> pulls = {};  // by weightmesh_outcome
  double wait_seconds = 0;
  size_t local_steps = 1;  // at the end
};

// Trains replica `options.replica`, and exchanges weights over the mesh in `mesh.mode`. Starts when
// all `options.replicas` are there. If the run has started, it joins: training goes
// on from the run's current round, with its learning rate, to the same last round.
//
// While there is no daemon, it trains on alone and reports that by on_notice. Throws
// weightmesh::Error when the daemon refuses the replica, when there is no run to join, or when
// `mesh.requires_daemon` and there is none at the start.
TrainingResult TrainOnMesh(const Split& split, const TrainingOptions& options, MeshOptions mesh);

// The same for slow links, by `mesh.course`: the library decides after which steps a fragment is
// exchanged. A "round" is a step here. A slow replica skips some, and ends with the others.
TrainingResult TrainWithLocalSteps(const Split& split, const TrainingOptions& options,
                                   MeshOptions mesh);

// Trains replica `options.replica` on its own shard, without communication.
TrainingResult TrainAlone(const Split& split, const TrainingOptions& options);

// Trains all `options.replicas` in this process as all-reduce does: their weights are equal, and
// each step uses the mean of their gradients. Ignores `options.replica`.
TrainingResult TrainAllReduce(const Split& split, const TrainingOptions& options);

// Trains all `options.replicas` (at least 2) in this process, with the gossip of unfair_gossip.h.
// The final accuracy is the mean of all replicas; progress and weights are those of the first one.
TrainingResult TrainUnfairly(const Split& split, const TrainingOptions& options, size_t segments);

}  // namespace letter
