// Tests that the optional fields of attach messages are encoded, decoded and validated.
#include <gtest/gtest.h>

#include "proto/attach.h"

namespace weightmesh::attach {
namespace {

AttachRequest GpuRequest() {
  AttachRequest request;
  request.snapshot_memory = SnapshotMemory::kCuda;
  request.gpu_uuid = std::string("\0\1\2\3", 4) + "0123456789ab";
  return request;
}

TEST(AttachFields, ARequestForGpuMemoryNamesTheGpu) {
  AttachRequest read;
  ASSERT_TRUE(Decode(Encode(GpuRequest()), &read));
  EXPECT_EQ(read.snapshot_memory, SnapshotMemory::kCuda);
  EXPECT_EQ(read.gpu_uuid, GpuRequest().gpu_uuid);
  EXPECT_EQ(read.replicas_max, 0u);
}

TEST(AttachFields, ARequestTellsWhetherTheWeightsAreOnAGpu) {
  for (AttachRequest request : {AttachRequest(), GpuRequest()}) {
    AttachRequest read;
    ASSERT_TRUE(Decode(Encode(request), &read));
    EXPECT_EQ(read.weights_on_gpu, 0u);
    request.weights_on_gpu = 1;
    ASSERT_TRUE(Decode(Encode(request), &read));
    EXPECT_EQ(read.weights_on_gpu, 1u);
    EXPECT_EQ(read.snapshot_memory, request.snapshot_memory);
    request.weights_on_gpu = 2;
    EXPECT_FALSE(Decode(Encode(request), &read));
  }
}

TEST(AttachFields, ARequestWithAnotherKindOfMemoryOrAHalfUuidIsMalformed) {
  AttachRequest read;
  AttachRequest request = GpuRequest();
  request.snapshot_memory = SnapshotMemory{3};
  EXPECT_FALSE(Decode(Encode(request), &read));
  request = GpuRequest();
  request.gpu_uuid.pop_back();
  EXPECT_FALSE(Decode(Encode(request), &read));
}

TEST(AttachFields, AnOfferNamesTheMemory) {
  ArenaOffer offer;
  offer.snapshot_memory = SnapshotMemory::kCuda;
  ArenaOffer read;
  ASSERT_TRUE(Decode(Encode(offer), &read));
  EXPECT_EQ(read.snapshot_memory, SnapshotMemory::kCuda);
  offer.snapshot_memory = SnapshotMemory{3};
  EXPECT_FALSE(Decode(Encode(offer), &read));
}

TEST(AttachFields, ARequestHasOneToFourPeers) {
  for (AttachRequest request : {AttachRequest(), GpuRequest()}) {
    for (request.peers = 0; request.peers <= kPeersMax + 1; ++request.peers) {
      AttachRequest read;
      EXPECT_EQ(Decode(Encode(request), &read), request.peers >= 1 && request.peers <= kPeersMax);
      EXPECT_EQ(read.peers, request.peers);
    }
  }
}

}  // namespace
}  // namespace weightmesh::attach
