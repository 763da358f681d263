// Tests in virtual time how many parallel gRPC streams (*pipes*) a daemon opens to one peer. The
// number must grow while that raises the throughput, and stay at one on a near or slow link.
//
// One TCP connection often cannot fill a long link. So PipeCount doubles the number in a *trial*,
// up to kPipesOfLinkMax = 8, and keeps it if the rate rises by a quarter. After each failed trial
// it waits longer.
#include "daemon/transport/stream/pipe_count.h"

#include <gtest/gtest.h>

#include <algorithm>

namespace weightmesh {
namespace {

// A model of one link, which feeds a real PipeCount with the times of its transfers.
struct CountedLink {
  double link_rate = 0;  // in bytes a second
  double pipe_rate = 0;  // the most that one connection carries
  absl::Duration round_trip;
  PipeCount count = {};
  absl::Time now = {};
  int doublings = 0;

  // Transfers bursts of 100 slices of a model, a minute apart, until the link has been busy for
  // `busy`. Returns the least number of pipes in the second half.
  size_t Run(absl::Duration busy) {
    constexpr uint64_t kBytes = 128 << 10;
    size_t least = kPipesOfLinkMax;
    for (absl::Duration done; done < busy; now += absl::Minutes(1)) {
      for (int left = 99; left >= 0; --left) {
        const size_t pipes = count.wanted();
        const absl::Duration time =
            absl::Seconds(kBytes / std::min(link_rate, pipe_rate * static_cast<double>(pipes)));
        done += time;
        now += time;
        count.Landed(now, kBytes, /*has_more=*/left > 0, round_trip);
        doublings += count.wanted() > pipes ? 1 : 0;
        if (2 * done > busy) least = std::min(least, pipes);
      }
    }
    return least;
  }
};

TEST(PipeCount, GrowsUntilTheLinkIsFull) {
  const absl::Duration far = absl::Milliseconds(150);
  EXPECT_EQ((CountedLink{.link_rate = 125e6, .pipe_rate = 1.5e6, .round_trip = far}.Run(
                absl::Seconds(20))),
            kPipesOfLinkMax);
  EXPECT_EQ(
      (CountedLink{.link_rate = 5e6, .pipe_rate = 1.5e6, .round_trip = far}.Run(absl::Seconds(20))),
      4U);
  EXPECT_EQ(
      (CountedLink{.link_rate = 12e9, .pipe_rate = 1e9, .round_trip = absl::Microseconds(200)}.Run(
          absl::Seconds(20))),
      8U);
}

// A trial needs a reason: a known round trip of at least 10 ms with 48 KiB in flight, or a rate of
// 400 MB/s, at which one core may be the limit.
TEST(PipeCount, ANearOrSlowLinkHasNoTrials) {
  for (CountedLink link :
       {CountedLink{.link_rate = 125e6, .pipe_rate = 1e9, .round_trip = absl::Milliseconds(2)},
        CountedLink{.link_rate = 200e3, .pipe_rate = 1e9, .round_trip = absl::Milliseconds(150)},
        CountedLink{.link_rate = 125e6, .pipe_rate = 1e6, .round_trip = absl::ZeroDuration()}}) {
    link.Run(absl::Minutes(2));
    EXPECT_EQ(link.doublings, 0);
  }
}

TEST(PipeCount, TrialsOnAFullLinkBecomeRare) {
  CountedLink link{.link_rate = 12e6, .pipe_rate = 1e9, .round_trip = absl::Milliseconds(50)};
  EXPECT_EQ(link.Run(absl::Hours(1)), 1U);
  EXPECT_GE(link.doublings, 5);
  EXPECT_LE(link.doublings, 10);
}

TEST(PipeCount, ShrinksWhenTheLinkHasBecomeSlow) {
  CountedLink link{.link_rate = 125e6, .pipe_rate = 1.5e6, .round_trip = absl::Milliseconds(150)};
  ASSERT_EQ(link.Run(absl::Seconds(20)), kPipesOfLinkMax);
  link.link_rate = 100e3;
  EXPECT_EQ(link.Run(absl::Hours(2)), 1U);
}

}  // namespace
}  // namespace weightmesh
