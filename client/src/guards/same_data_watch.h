// SameDataWatch: notices that the replicas train on the same batches, which happens if a script
// forgets to seed its data by replica. It gets samples of the weights at each sync *round*, and has
// no clock or I/O. A *move* is the change of those weights by training since their last sync.
//
// The *innovation* of a move is the part that does not repeat the previous move. That part comes
// from the batches, so different batches take replicas about that far apart. With the same batches
// only quantization does. So the first test divides the distance between the replicas by the
// innovation. Both are sums of absolute values, which quantization leaves unchanged on average.
//
// Each tensor *votes* with its own ratio, because single tensors mislead. A moving average is alike
// with any data, and a bias before a normalization follows the rounding errors of its gradient.
//
// Dropout, or optimizers with different histories, keep replicas apart despite the same batches. A
// second, slower test finds those by how much of their gradient noise they share (SharedNoise).
//
// To limit its cost, the watch works in *sessions*: a long one at first, then short ones with
// growing pauses. A session goes on while a test has a suspicion.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "client/src/guards/shared_noise.h"
#include "proto/arena_layout.h"

namespace weightmesh::client {

struct SameDataOptions {
  WireFormat wire = WireFormat::kFp32;  // the number format in which weights are sent
  double alpha = 0.5;                   // the weight of a peer in the average
  uint32_t fragments = 1;               // each weight is synced once in so many rounds
  // Whether replicas average weights of the same step. Otherwise only their first rounds do.
  bool is_lockstep = true;
};

struct WatchedRound {
  uint64_t step = 0;  // the trainer's step; 0: unknown
  // The share of this replica's move that the peers may have averaged in before it read their
  // weights.
  double echo = 0;
  bool is_ahead = false;  // the peers had not reached this step, and so not this batch
};

class SameDataWatch {
 public:
  explicit SameDataWatch(const SameDataOptions& options) : options_(options) {}

  // False after a finding, and between sessions. Call See only while it is true.
  bool is_watching() const { return !has_found_ && rounds_ >= session_.first_round; }
  bool is_first_session() const { return session_.first_round == 0; }
  // Takes the samples of one tensor in this round. The same `number` must always mean the same
  // weights.
  void See(size_t number, const SampledSync& sync);
  // Call it after every round, also between sessions. Returns true, once, if the replicas train on
  // the same batches.
  bool EndRound(const WatchedRound& round);

 private:
  // Sums over a tensor's sampled weights, in the syncs since its last vote.
  struct Sums {
    double distance = 0;
    double move = 0;
    double innovation = 0;
    double size = 0;       // of the weights
    uint32_t moved = 0;    // weights whose innovation survives the quantization
    uint32_t growing = 0;  // those of them that are further from 0 than at first
  };
  // The state of one tensor.
  struct TensorState {
    std::vector<float> first;  // its samples at the start of the session
    std::vector<float> last_moves;
    Sums sums;
    SharedNoise noise;
    uint64_t last_round = 0;
  };
  struct Session {
    uint64_t first_round = 0;
    std::vector<TensorState> tensors;
    // A *check* collects votes until enough weights have moved.
    std::vector<double> ratios;
    uint32_t moved = 0;
    uint32_t checks = 0;
    uint32_t suspicious_checks = 0;  // checks in a row with a small ratio
    std::vector<double> shares;      // each tensor's share of common noise in this sync
    double evidence = 0;             // the cumulative sum (CUSUM) of those shares above a limit
  };

  void Vote(const Sums& sums);
  void VoteOnNoise(const SharedNoise::Estimate& estimate);
  // The two tests, which run after each sync of the whole model. They return true for a finding.
  bool JudgeDistance();
  bool JudgeNoise(const WatchedRound& round);
  void PauseIfDue();

  const SameDataOptions options_;
  Session session_;
  uint64_t rounds_ = 0;
  uint64_t judged_step_ = 0;         // of the last JudgeNoise
  double mean_share_ = 1;            // a moving average of the estimates
  bool has_seen_low_share_ = false;  // that average has shown different batches
  bool has_found_ = false;
  std::vector<float> scratch_;
};

}  // namespace weightmesh::client
