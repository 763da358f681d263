// How the kernels in kernels.cu are launched: one CUDA block of kThreads threads for each Block,
// and the tables that they read and write. Plain data, in GPU memory; the client library fills them
// in.
#pragma once

#include <stdint.h>

#include "cuda/arithmetic/block_table.h"

namespace weightmesh::gpu {

constexpr uint32_t kThreads = 512;

// A tensor of the trainer, in one call.
struct Tensor {
  float* data;
  uint64_t is_statistic;  // 1: the own term of its mix is its value, not the own snapshot's
};

// A segment in one launch.
struct Segment {
  // Set by the host.
  uint64_t seed;                  // SegmentSeed of the published or delivered snapshot
  uint64_t seal;                  // offset of the seal word in a slot or inbox buffer
  uint64_t seal_word;             // of a finite snapshot
  uint64_t seal_word_non_finite;  // publish: of any other
  const uint8_t* peer;            // mix: the inbox buffer that holds it; null: leave it out
  uint32_t blocks;
  uint32_t has_distant_partner;  // stream_apply, in the rows of the first peer: as in StreamLedger

  // Set by the kernels; 0 before the launch.
  uint32_t blocks_done;       // publish
  uint32_t blocks_bad;        // mix: checksum is wrong; 0 if the seal word is not `seal_word`
  uint32_t non_finite;        // publish, find_non_finite: 1 if a weight is NaN or infinite
  uint64_t found_seal_word;   // mix: of the delivered snapshot
  double difference_squared;  // mix: as in DifferenceLanes, in another order
};

// What mix does with a block whose checksum is right.
enum class MixMode : uint32_t {
  kMix = 1,      // x += alpha · (peer - own)
  kReplace = 2,  // x = 0 + peer
  kVerify = 3,   // nothing
  kCopy = 4,     // x = peer, with the sign of a zero
};

}  // namespace weightmesh::gpu
