// Hashes the blocks of all tensors.
#include "client/src/weights/weights_digest.h"

#define XXH_INLINE_ALL
#include <xxhash.h>

#include <algorithm>
#include <cstring>

#include "client/src/kernels/kernels.h"
#include "proto/arena_layout.h"

namespace weightmesh::client {

WeightsDigest DigestWeights(const float* const* weights,
                            const std::vector<uint64_t>& tensor_parameters) {
  const Kernels& kernels = BestKernels();
  std::vector<char> padded(kBlockBytes);
  std::vector<uint64_t> hashes;
  for (size_t i = 0; i < tensor_parameters.size(); ++i) {
    const char* const data = reinterpret_cast<const char*>(weights[i]);
    const uint64_t bytes = tensor_parameters[i] * sizeof(float);
    for (uint64_t offset = 0; offset < bytes; offset += kBlockBytes) {
      const uint64_t block_bytes = std::min(kBlockBytes, bytes - offset);
      const uint64_t padded_bytes = AlignUp(block_bytes, kPaddingBytes);
      const char* block = data + offset;
      if (padded_bytes != block_bytes) {
        std::memcpy(padded.data(), block, block_bytes);
        std::fill(padded.data() + block_bytes, padded.data() + padded_bytes, '\0');
        block = padded.data();
      }
      hashes.push_back(kernels.checksum(block, padded_bytes, 0));
    }
  }
  return DigestOfHashes(hashes);
}

WeightsDigest DigestOfHashes(const std::vector<uint64_t>& hashes) {
  const XXH128_hash_t digest = XXH3_128bits(hashes.data(), hashes.size() * sizeof(uint64_t));
  return {digest.high64, digest.low64};
}

}  // namespace weightmesh::client
