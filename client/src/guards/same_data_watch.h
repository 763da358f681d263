// SameDataWatch: notices that the replicas train on the same batches. Pure.
//
// The *innovation* of a replica's move is the part that does not repeat its last move. That part
// comes from the batches, so different batches take replicas about that far apart. With the same
// batches only rounding does. So the watch divides the distance between the replicas by the
// innovation. Both are sums of magnitudes: in the mean a wire's rounding leaves such a sum as it
// is.
//
// Each tensor votes with its own ratio, because single tensors mislead. A moving average is alike
// with any data, and a bias before a normalization follows the rounding errors of its gradient.
//
// Dropout, or optimizers with different pasts, keep replicas apart despite the same batches. A
// second, slower test finds those by SharedNoise.
//
// The watch works in *sessions*: a long one at first, then short ones with growing pauses. A
// session goes on while a test has a suspicion.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "client/src/guards/shared_noise.h"
#include "proto/arena_layout.h"

namespace weightmesh::client {

struct SameDataOptions {
  WireFormat wire = WireFormat::kFp32;
  double alpha = 0.5;
  uint32_t fragments = 1;  // the rounds in which each weight has one turn
  // False: only the first rounds compare weights of the same step.
  bool is_lockstep = true;
};

struct WatchedRound {
  uint64_t step = 0;  // of the trainer; 0: unknown
  double echo = 0;  // the share of the replica's move that its peers may have mixed before the pull
  bool is_ahead = false;  // the peers had not come to the replica's step, and so not to its batch
};

class SameDataWatch {
 public:
  explicit SameDataWatch(const SameDataOptions& terms) : terms_(terms) {}

  // False after a finding, and between sessions. Call See only while it is true.
  bool is_watching() const { return !has_found_ && rounds_ >= session_.first_round; }
  bool is_first_session() const { return session_.first_round == 0; }
  // `number` names the sample. Each turn of one number has the same weights.
  void See(size_t number, const SampledTurn& turn);
  // Call it between sessions, too. Returns true, once, if the replicas train on the same batches.
  bool EndRound(const WatchedRound& round);

 private:
  // Of the turns since a sample's last vote.
  struct Sums {
    double distance = 0;
    double move = 0;
    double innovation = 0;
    double size = 0;       // of the weights
    uint32_t moved = 0;    // weights whose innovation the wire shows
    uint32_t growing = 0;  // those of them that are further from 0 than at first
  };
  struct Sample {
    std::vector<float> first;
    std::vector<float> last_moves;
    Sums sums;
    SharedNoise noise;
    uint64_t last_round = 0;
  };
  struct Session {
    uint64_t first_round = 0;
    std::vector<Sample> samples;
    // A *look* collects votes until enough weights have moved.
    std::vector<double> ratios;
    uint32_t moved = 0;
    uint32_t looks = 0;
    uint32_t near_looks = 0;     // in a row
    std::vector<double> shares;  // of SharedNoise, in this turn
    double evidence = 0;         // their cumulative sum (CUSUM) above the limit
  };

  void Vote(const Sums& sums);
  void VoteOnNoise(const SharedNoise::Estimate& estimate);
  // The two tests. Each ends a turn, and returns true for a finding.
  bool JudgeDistance();
  bool JudgeNoise(const WatchedRound& round);
  void PauseIfDue();

  const SameDataOptions terms_;
  Session session_;
  uint64_t rounds_ = 0;
  uint64_t judged_step_ = 0;   // of the last JudgeNoise
  double mean_share_ = 1;      // a moving average of the estimates
  bool has_differed_ = false;  // that average has shown different batches
  bool has_found_ = false;
  std::vector<float> scratch_;
};

}  // namespace weightmesh::client
