// Plan: the routes of one large collective under `weightmesh run --ddp`. Each rank computes its own
// part from the same Call, so that all parts fit together. Pure functions.
//
// A Call says which bytes each rank *wants*, of one rank's data or of the reduction of all ranks'.
// Ranks that want the same bytes share a *stream*, which is cut into chunks:
//
// - Data passes through a chain of the machines that want it, so it crosses each link once.
//   Within a machine, one rank hands it to the others.
// - A reduction is divided among the machines that want it. Partial results pass through a chain
//   to the *owner* of each part, and its result through a chain back. So a link carries
//   2 (machines - 1) / machines times the tensor. Only the owner computes a result, and all ranks
//   get its bits.
// - Partial results of half precision are twice as large as the data. So there each machine sends
//   its data straight to the owners, unless only one machine wants anything. Such a *star* is not
//   used otherwise, because several senders overflow a receiver's queue, which idles the link.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "client/src/bulk/reduction.h"
#include "proto/bulk.h"

namespace weightmesh::bulk {

// Ranks are counted within Call::ranks.
struct Rank {
  Address address = {};
  uint64_t machine = 0;  // never lower than that of the rank before
  uint64_t bytes = 0;    // of its data
};

struct Want {
  uint64_t reader = 0;
  uint64_t source = 0;  // 0 for a reduction
  uint64_t begin = 0;   // in bytes
  uint64_t end = 0;
};

struct Call {
  // Whether each want names ranks of the call, and whole elements that those have.
  bool IsValid() const;

  uint64_t number = 0;  // tells it from the job's other collectives
  std::vector<Rank> ranks = {};
  std::vector<Want> wants = {};  // at most one for a reader and a source
  std::optional<Reduction> reduction = {};
};

// What one rank does with each chunk of one stream.
struct Step {
  enum class Work : uint8_t { kCopy, kReducePartly, kReduce };
  struct Input {
    uint32_t rank = 0;  // for the own rank it is the own data
    bool is_partial = false;
  };

  uint64_t begin = 0;  // the stream's bytes within the data
  uint64_t end = 0;
  Work work = Work::kCopy;
  std::vector<Input> inputs = {};      // by rank; a copy has one
  std::vector<uint32_t> readers = {};  // they get the result
  // These number the messages that it takes and gives, below Plan::messages.
  uint64_t input_message = 0;
  uint64_t output_message = 0;
  std::optional<Want> want = {};  // this rank's want that the result belongs to
};

struct Plan {
  // All ranks order their steps alike. If each takes the first chunk of all its steps, then the
  // second and so on, their waits cannot form a cycle.
  std::vector<Step> steps;
  uint64_t messages = 0;
  uint32_t chunk_bytes = 0;  // of the data; a partial result may be larger
};

// No step needs more than kSlotsMin slots. REQUIRES: call.IsValid().
Plan MakePlan(const Call& call, uint32_t own);

}  // namespace weightmesh::bulk
