// Chooses whose initial weights the replicas that start a run (its *founders*) take, and from whom
// each pulls them. Pure.
//
// The founder with the highest step wins, and among equals the one with the lowest name. Names,
// unlike replica ids, have the same order in every run, so the shards of one model choose the same
// winner. If it dies, the next one wins.
#pragma once

#include <cstdint>
#include <vector>

#include "daemon/core/run/run.h"

namespace weightmesh {

// What follows for one founder from the others' reports. Replicas are numbers in the run's list of
// members.
struct FirstWeights {
  enum class Action : uint8_t {
    kCopy,   // some founders lack the weights `tag`
    kEqual,  // this founder may train
    kWait,   // most founders are out of reach, and may choose other weights
    kJoin,   // others train already, from other weights
  };

  Action action = Action::kWait;
  uint64_t tag = 0;
  std::vector<uint32_t> holders;  // kCopy: who has those weights; at least one
  std::vector<uint32_t> takers;   // kCopy: who lacks them; at least one
};

// REQUIRES: the run has started, and `own` is a live member of it that copies.
FirstWeights ChooseFirstWeights(const Run& run, const Member& own);

// The highest step that a founder gives to the initial weights `tag`.
uint64_t FirstStepOf(const Run& run, uint64_t tag);
// Whether a founder has brought them from another run.
bool AreForeign(const Run& run, uint64_t tag);

// From whom the taker `own` pulls each segment in its `pass` (from 0). In the first pass one taker
// pulls a segment from a holder, and all others from that taker. So no link carries more than one
// model, however many takers there are. Later passes fetch what is missing from the holders.
//
// If `view` has sites, the first passes keep to them. A site with a holder serves itself. Any other
// site has one taker for each segment that pulls it from outside, and passes it on.
std::vector<uint32_t> FirstWeightsSources(const FirstWeights& weights, const RoundView& view,
                                          uint32_t own, uint32_t segments, uint32_t pass);

}  // namespace weightmesh
