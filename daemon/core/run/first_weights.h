// Chooses the initial weights of a new run. The replicas that start a run (its *founders*) may come
// with different weights, from different seeds or checkpoints, and must all begin with the same
// ones. No node coordinates that: each founder's daemon calls these pure functions on the others'
// reports, and all reach the same choice.
//
// The founder with the highest step wins, and among equals the one with the lowest name. Names,
// unlike replica ids, have the same order in every run, so the shards of one model choose the same
// winner. If it dies, the next one wins.
//
// A *tag* is a hash of a founder's weights. Founders with the winner's tag are *holders*, and the
// others are *takers*, which pull the weights from them.
#pragma once

#include <cstdint>
#include <vector>

#include "daemon/core/run/run.h"

namespace weightmesh {

// What one founder must do next. Replicas are named by their numbers in the run's list of members.
struct FirstWeights {
  enum class Action : uint8_t {
    kCopy,   // some founders lack the chosen weights, and must pull them
    kEqual,  // this founder has the run's weights, and may train
    kWait,   // most founders cannot be reached, and may be choosing other weights
    kJoin,   // others train already from other weights, so this one must join as a late replica
  };

  Action action = Action::kWait;
  uint64_t tag = 0;               // of the chosen weights
  std::vector<uint32_t> holders;  // kCopy: who has those weights; at least one
  std::vector<uint32_t> takers;   // kCopy: who lacks them; at least one
};

// REQUIRES: the run has started, and `own` is a live founder that has not begun to train.
FirstWeights ChooseFirstWeights(const Run& run, const Member& own);

// The highest training step that any founder reports for the initial weights `tag`.
uint64_t FirstStepOf(const Run& run, uint64_t tag);
// Whether a founder has brought the weights `tag` from another run's checkpoint.
bool AreForeign(const Run& run, uint64_t tag);

// Returns, for each segment of the model, the replica from which the taker `own` pulls it. A *pass*
// is one attempt to pull all missing segments, counted from 0. In the first pass, if takers
// outnumber holders, one taker pulls a segment from a holder, and all others from that taker. With
// one site and many segments for each taker, nobody then sends much more than one model. Later
// passes fetch what is missing from the holders.
//
// If `view` groups the replicas into sites (machines that share an uplink), the first passes spare
// the uplinks. A site with a holder serves itself. Any other site has one taker for each segment
// that pulls it from outside, and passes it on. So a replica may send the model about twice: once
// within its site, and once to other sites.
std::vector<uint32_t> FirstWeightsSources(const FirstWeights& weights, const RoundView& view,
                                          uint32_t own, uint32_t segments, uint32_t pass);

}  // namespace weightmesh
