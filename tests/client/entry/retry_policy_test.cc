// Tests weightmesh_next_try (weightmesh/retry.h), which says for each kind of failure whether and
// when a replica tries again to enter its run.
#include <gtest/gtest.h>

#include <cstdint>
#include <tuple>

#include "client/include/weightmesh/retry.h"

namespace weightmesh::client::retry_policy_test {
namespace {

// The inputs of one call, and then the expected answer. `setback` is the kind of failure, and
// `patience_ms` how long the next try waits for other replicas (0: as long as the first). A kind
// with a limit has a row on each side of it.
struct Case {
  weightmesh_setback setback;
  uint64_t failures, elapsed_ms, last_try_ms;
  uint64_t again, pause_ms, patience_ms;
};

TEST(RetryPolicyTest, EachSetbackHasItsLimitAndItsPause) {
  constexpr uint64_t kMany = UINT64_MAX;
  const Case cases[] = {
      // setback, failures, elapsed_ms, last_try_ms; then again, pause_ms, patience_ms
      {WEIGHTMESH_NO_DAEMON, 59, 59'999, 0, 1, 1000, 0},
      {WEIGHTMESH_NO_DAEMON, 1, 60'000, 0, 0, 1000, 0},
      {WEIGHTMESH_RUN_NOT_READY, kMany, kMany, kMany, 1, 200, 0},
      {WEIGHTMESH_STALE_NEWS, 20, 3999, 0, 1, 200, 0},
      {WEIGHTMESH_STALE_NEWS, 1, 4000, 0, 0, 200, 0},
      // The pause is ten times as long as the last try, but between 1 and 10 s.
      {WEIGHTMESH_STILL_ALONE, 0, 0, 0, 1, 1000, 30'000},
      {WEIGHTMESH_STILL_ALONE, 1, 0, 250, 1, 2500, 30'000},
      {WEIGHTMESH_STILL_ALONE, kMany, kMany, kMany, 1, 10'000, 30'000},
      {WEIGHTMESH_FOUNDER_LOST, 2, kMany, 0, 1, 0, 0},
      {WEIGHTMESH_FOUNDER_LOST, 3, 0, 0, 0, 0, 0},
      {WEIGHTMESH_SHARDS_APART, 4, kMany, 0, 1, 0, 0},
      {WEIGHTMESH_SHARDS_APART, 5, 0, 0, 0, 0, 0},
      {WEIGHTMESH_NO_BLOB, 50, 9999, 0, 1, 200, 0},
      {WEIGHTMESH_NO_BLOB, 1, 10'000, 0, 0, 200, 0},
      // The wait for a replica that sends its weights doubles with each failure, from 5 to 120 s.
      {WEIGHTMESH_NO_DONOR, 0, 0, 0, 1, 200, 5000},
      {WEIGHTMESH_NO_DONOR, 3, 0, 0, 1, 200, 40'000},
      {WEIGHTMESH_NO_DONOR, kMany, kMany, 0, 1, 200, 120'000},
      {WEIGHTMESH_NO_EXACT_WEIGHTS, 1, kMany, 0, 1, 200, 10'000},
      {WEIGHTMESH_NO_EXACT_WEIGHTS, 2, 0, 0, 0, 200, 20'000},
  };
  for (const Case& one : cases) {
    SCOPED_TRACE(&one - cases);
    weightmesh_retry retry = WEIGHTMESH_INIT(weightmesh_retry);
    ASSERT_EQ(
        weightmesh_next_try(one.setback, one.failures, one.elapsed_ms, one.last_try_ms, &retry),
        WEIGHTMESH_OK);
    EXPECT_EQ(std::tie(retry.again, retry.pause_ms, retry.patience_ms),
              std::tie(one.again, one.pause_ms, one.patience_ms));
  }
}

TEST(RetryPolicyTest, WrongArgumentsAreRefused) {
  weightmesh_retry retry = WEIGHTMESH_INIT(weightmesh_retry);
  EXPECT_EQ(weightmesh_next_try(0, 1, 0, 0, &retry), WEIGHTMESH_INVALID);
  EXPECT_EQ(weightmesh_next_try(10, 1, 0, 0, &retry), WEIGHTMESH_INVALID);
  EXPECT_EQ(weightmesh_next_try(WEIGHTMESH_NO_DONOR, 1, 0, 0, nullptr), WEIGHTMESH_INVALID);
  retry.struct_size = 0;
  EXPECT_EQ(weightmesh_next_try(WEIGHTMESH_NO_DONOR, 1, 0, 0, &retry), WEIGHTMESH_INVALID);
  EXPECT_EQ(retry.again, 0);
}

}  // namespace
}  // namespace weightmesh::client::retry_policy_test
