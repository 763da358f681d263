// Tests how a machine measures its link in each gossip round, and how it then takes part in fewer
// or more exchanges (daemon/core/run/links/link_meter.h and share_rule.h).
//
// A *round* is one exchange of weights. A machine's *share* is the fraction of the exchanges in
// which it takes part. It should fall when its link is much slower than the others', and recover
// without flapping. The tests feed in made-up rates.
#include "daemon/core/run/links/share_rule.h"

#include <gtest/gtest.h>

#include <functional>

namespace weightmesh::share_rule_test {
namespace {

// A transfer of 1000 bytes. `began` and `ended` are in seconds.
MeteredTransfer Kilobyte(uint64_t round, int began, int ended,
                         Crossing crossing = Crossing::kNone) {
  return {Round{round}, absl::FromUnixSeconds(began), absl::FromUnixSeconds(ended), 1000, crossing};
}

// Round 1 moves 4,000 bytes while the link is busy for 10 s, which gives the mean. The *peak* is
// the best rate over the transfers that ended first. Take returns the rounds before the given one.
TEST(LinkMeter, ThePeakLeavesOutASlowPeerAndNoRateCountsIdleTime) {
  LinkMeter meter;
  for (const auto& each : {Kilobyte(1, 0, 1), Kilobyte(1, 0, 1), Kilobyte(2, 2, 3),
                           Kilobyte(1, 5, 6), Kilobyte(1, 4, 13)}) {
    meter.Add(each);
  }
  const std::vector<RoundRates> rounds = meter.Take(Round{2});
  ASSERT_EQ(rounds.size(), 1U);
  EXPECT_DOUBLE_EQ(rounds[0].peak, 2000);
  EXPECT_DOUBLE_EQ(rounds[0].mean, 400);
  EXPECT_EQ(meter.Take(Round{3}).at(0).round, Round{2});
}

// Two transfers cross an uplink that several machines share, and only the kTimed one measures it.
// At that rate the two need 20 s, and so does the whole round.
TEST(LinkMeter, TheUplinkLimitsThePeak) {
  LinkMeter meter;
  for (const auto& each :
       {Kilobyte(1, 0, 1), Kilobyte(1, 0, 1), Kilobyte(1, 0, 10, Crossing::kTimed),
        Kilobyte(1, 0, 99, Crossing::kUntimed)}) {
    meter.Add(each);
  }
  EXPECT_DOUBLE_EQ(meter.Take(Round{2}).at(0).peak, 4000 / 20.0);
}

TEST(LinkMeter, RoundsFarAheadFillItForOneWindowOnly) {
  LinkMeter meter;
  for (size_t k = 0; k < LinkMeter::kTransfersMax; ++k) meter.Add(Kilobyte(1000, 0, 1));
  meter.Add(Kilobyte(1, 0, 1));
  EXPECT_TRUE(meter.Take(Round{2}).empty());
  meter.Add(Kilobyte(2, 0, 1));
  EXPECT_EQ(meter.Take(Round{3}).size(), 1U);
}

// A round takes a second on the links of three other machines.
class ShareRuleTest : public ::testing::Test {
 protected:
  static constexpr uint64_t kUsual = 1'000'000;

  // Plays `rounds` rounds, in which `part_in` gives this machine's rate as a fraction of the
  // others'. Returns how often the share has changed.
  int Play(uint64_t rounds, const std::function<double(Round)>& part_in) {
    int changes = 0;
    for (const uint64_t end = next_ + rounds; next_ < end; next_ += 2) {
      std::vector<RoundRates> own;
      for (const Round round : {Round{next_}, Round{next_ + 1}}) {
        own.push_back({round, kUsual * part_in(round), kUsual * part_in(round)});
      }
      if (hears_others_) other_.measured_from = Round{next_};
      const Round before = rule_.share().from;
      rule_.Judge({.first = Round{next_},
                   .received = own,
                   .sent = own,
                   .others = {other_, other_, other_},
                   .round_time = absl::Seconds(1),
                   .round_bytes = round_bytes_,
                   .segments = 100,
                   .announced = Round{next_ + 4}});
      changes += rule_.share().from != before ? 1 : 0;
    }
    return changes;
  }
  int Play(uint64_t rounds, double part) {
    return Play(rounds, [part](Round) { return part; });
  }

  ShareRule rule_;
  LinkShare other_{.peak_rate = kUsual, .mean_rate = kUsual};
  bool hears_others_ = true;
  uint64_t round_bytes_ = kUsual;
  uint64_t next_ = 1;
};

// The share is 1 / 2^halvings. It falls if the link is more than 2.5 times slower than the others',
// and a tenth of their rate needs 1/16. Every 16th round probes twice the share, and two good
// probes double it. So the way back takes 4 · 32 rounds.
TEST_F(ShareRuleTest, FallsAtOnceAndRisesByHalves) {
  EXPECT_EQ(Play(/*rounds=*/100, /*part=*/0.5), 0);
  EXPECT_EQ(Play(/*rounds=*/4, /*part=*/0.1), 1);
  EXPECT_EQ(rule_.share().halvings, 4U);
  EXPECT_EQ(Play(/*rounds=*/500, /*part=*/0.1), 0);
  EXPECT_EQ(Play(/*rounds=*/130, /*part=*/1), 4);
  EXPECT_EQ(rule_.share().halvings, 0U);
}

TEST_F(ShareRuleTest, NeitherAFewSlowRoundsNorOldRatesOfTheOthersCount) {
  EXPECT_EQ(Play(/*rounds=*/100, [](Round round) { return Value(round) % 4 == 0 ? 1 : 0.01; }), 0);
  hears_others_ = false;
  EXPECT_EQ(Play(/*rounds=*/100, /*part=*/0.1), 0);
  hears_others_ = true;
  EXPECT_EQ(Play(/*rounds=*/2, /*part=*/0.1), 1);
}

TEST_F(ShareRuleTest, TheDelaysOfATinyRoundAreNoSlowLink) {
  round_bytes_ = 2000;
  EXPECT_EQ(Play(/*rounds=*/100, /*part=*/0.01), 0);
}

// A router that lets short bursts pass at full speed has this effect.
TEST_F(ShareRuleTest, ALinkThatIsFastOnlyWithASmallShareIsTriedEverMoreRarely) {
  const auto part = [this](Round round) {
    return rule_.share().HalvingsIn(round) >= 3 ? 1 : 0.125;
  };
  EXPECT_LE(Play(/*rounds=*/1000, part), 7);
  EXPECT_LE(Play(/*rounds=*/4000, part), 4);
}

}  // namespace
}  // namespace weightmesh::share_rule_test
