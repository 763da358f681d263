// SameDataWatch: notices early in a run that the replicas train on the same batches. Pure.
//
// The *news* of a replica's move is the part that does not repeat its last move. That part comes
// from the batches, so different batches take replicas about that far apart. With the same batches
// only rounding does. So the watch divides the distance between the replicas by the news. Both are
// sums of magnitudes: in the mean a wire's rounding leaves such a sum as it is.
//
// Each tensor votes with its own ratio, because single tensors mislead. A moving average is alike
// with any data, and a bias before a normalization follows the rounding errors of its gradient.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "proto/arena_layout.h"

namespace weightmesh::client {

// One exchange of some weights of a tensor. The spans have equal sizes.
struct SampledTurn {
  std::span<const float> before;     // the trainer's steps
  std::span<const float> published;  // after those steps
  std::span<const float> pulls;      // what the average with the peers has added
};

struct SameDataTerms {
  WireFormat wire = WireFormat::kFp32;
  double alpha = 0.5;
  uint32_t fragments = 1;  // the rounds in which each weight has one turn
  // False: only the first rounds compare weights of the same step.
  bool is_lockstep = true;
};

class SameDataWatch {
 public:
  explicit SameDataWatch(const SameDataTerms& terms) : terms_(terms) {}

  // False after a finding, and when the run is no longer young.
  bool is_watching() const;
  // `number` names the sample. Each turn of one number has the same weights.
  void See(size_t number, const SampledTurn& turn);
  // Returns true, once, if the replicas train on the same batches.
  bool EndRound();

 private:
  // Of the turns since a sample's last vote.
  struct Sums {
    double distance = 0;
    double move = 0;
    double news = 0;
    double size = 0;       // of the weights
    uint32_t moved = 0;    // weights whose news the wire shows
    uint32_t growing = 0;  // those of them that are further from 0 than at first
  };
  struct Sample {
    std::vector<float> first;
    std::vector<float> last_moves;
    Sums sums;
  };

  void Vote(const Sums& sums);

  const SameDataTerms terms_;
  std::vector<Sample> samples_;
  // A *look* collects votes until enough weights have moved.
  std::vector<double> ratios_;
  uint32_t moved_ = 0;
  uint32_t looks_ = 0;
  uint32_t rounds_ = 0;
  uint32_t near_looks_ = 0;  // in a row
};

}  // namespace weightmesh::client
