// TrainerSettings and TrainerSummary: the options of a test trainer, and its results.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <fstream>
#include <string>
#include <vector>

#include "weightmesh/weightmesh.hpp"

namespace weightmesh {

struct TrainerSettings {
  Options mesh;
  std::string result_file;
  uint64_t parameters = 2000;
  uint64_t replica = 0;
  uint64_t steps = 0;  // 0, or with `paced`: until standard input ends
  uint64_t update_seed = 1;
  double learning = 0.01;  // size of an update; 0: the trainer does not change its weights
  bool own_start = false;  // initial weights differ among replicas
  uint64_t poison_step =
      0;  // in this step the first weight becomes NaN and the last infinite; 0: never
  uint64_t stop_step = 0;  // after this step the trainer sends itself SIGSTOP; 0: never
  uint64_t stall_ms_max = 0;
  uint64_t step_ms = 0;
  bool join = false;  // join a run that has started
  bool paced = false;
  bool trace = false;   // write the weights after every step to <result_file>.trace
  bool delays = false;  // write a RoundDelay for each step to <result_file>.delays
  bool marked = false;
  double consensus = -1;  // epsilon of the consensus at the end; below 0: none
  uint64_t consensus_timeout_ms = 60000;
};

struct TrainerSummary {
  uint64_t steps = 0;
  uint64_t alone = 0;    // steps without a daemon
  uint64_t skipped = 0;  // steps that published nothing
  uint64_t due = 0;      // pulls that were due
  double wait_seconds_max = 0;
  std::array<uint64_t, WEIGHTMESH_OUTCOME_COUNT> pulls = {};
  bool drained = false;
  Agreement agreement;
  uint64_t late = 0;       // late pulls since the attach, including those of the consensus
  std::string blob = "-";  // the blob of a join, without spaces

  void Add(const RoundResult& round) {
    alone += round.alone;
    due += round.segments;
    wait_seconds_max = std::max(wait_seconds_max, round.wait_seconds);
    for (size_t k = 0; k < pulls.size(); ++k) pulls[k] += round.pulls[k];
  }

  // Writes one line. GossipRun::Result reads it.
  void Write(const std::string& path) const {
    std::ofstream file(path);
    file << steps << " " << alone << " " << skipped << " " << due << " " << wait_seconds_max;
    for (uint64_t count : pulls) file << " " << count;
    file << " " << drained << " " << agreement.agreed << " " << agreement.rounds << " "
         << agreement.last_round << " " << agreement.consensus_distance << " " << late << " "
         << blob << "\n";
  }
};

// Whether the trainer should do `step` (from 1).
bool MayStep(const TrainerSettings& settings, uint64_t step);

// The bounds of equal segments, as the daemon computes them.
std::vector<uint64_t> SegmentBounds(uint64_t parameters, uint64_t segments);

// The tensors of GossipModel over `weights`.
std::vector<Tensor> MakeModel(std::vector<float>* weights);

// Publishes a MarkedModel and checks what it mixes. Returns the exit code. See marked_training.cc.
int TrainMarked(const TrainerSettings& settings);

}  // namespace weightmesh
