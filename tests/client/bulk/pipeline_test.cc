// Tests the routes and the pipelines of large collectives (client/src/bulk) without daemons. Chunks
// move between the ranks' windows in a random order. tests/sim/job/bulk_test.cc adds the daemons.
#include "client/src/bulk/pipeline.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <deque>
#include <map>
#include <memory>
#include <random>
#include <ranges>
#include <tuple>

#include "tests/client/bulk/calls.h"
#include "tests/testing/environment.h"

namespace weightmesh::bulk::pipeline_test {
namespace {

using enum TestCollective;

// All ranks of one call, each with the smallest window.
class World {
 public:
  World(const Call& call, uint64_t seed) : call_(call), random_(seed) {
    for (uint32_t own = 0; own < call.ranks.size(); ++own) ranks.emplace_back(call, own);
  }

  // Returns false if a pipeline refuses a chunk, or if the ranks wait for each other.
  bool Run() {
    constexpr size_t kBytes = size_t{kSlotsMin} * kSlotBytes;
    for (uint32_t own = 0; own < ranks.size(); ++own) {
      windows_.push_back(std::make_unique_for_overwrite<std::byte[]>(kBytes));
      pipelines_.emplace_back(
          call_, own,
          Pipeline::Memory{
              ranks[own].data.data(), ranks[own].ResultPointers(), {windows_[own].get(), kBytes}});
    }
    while (!matched_.empty() || std::ranges::any_of(pipelines_, &Pipeline::has_work)) {
      const uint32_t own = random_() % ranks.size();
      for (const Note& note : pipelines_[own].Advance()) Post(own, note);
      if (!matched_.empty() && !MoveAny()) return false;
    }
    return open_.empty() && std::ranges::all_of(pipelines_, &Pipeline::is_done);
  }

  // The most bytes that the link of any machine has carried in one direction.
  uint64_t LinkBytesMax() const {
    uint64_t most = 0;
    for (const auto& [link, bytes] : link_bytes_) most = std::max(most, bytes);
    return most;
  }

  std::deque<TestRank> ranks;
  uint64_t damaged_chunk = 0;  // counted from 1

 private:
  struct Match {
    Note offer;
    Note fetch;
  };

  void Post(uint64_t own, const Note& note) {
    const bool is_offer = note.kind == Note::Kind::kOffer;
    const uint64_t peer = note.peer.window;
    const auto [entry, is_new] =
        open_.try_emplace({is_offer ? own : peer, is_offer ? peer : own, note.tag}, note);
    if (is_new) return;
    ASSERT_NE(entry->second.kind, note.kind);
    ASSERT_EQ(entry->second.bytes, note.bytes);
    matched_.push_back(is_offer ? Match{note, entry->second} : Match{entry->second, note});
    open_.erase(entry);
  }

  bool MoveAny() {
    std::swap(matched_[random_() % matched_.size()], matched_.back());
    auto [offer, fetch] = matched_.back();
    matched_.pop_back();
    const uint64_t from = fetch.peer.window;
    const uint64_t to = offer.peer.window;
    std::byte* const landing = &windows_[to][size_t{fetch.slot} * kSlotBytes];
    std::copy_n(&windows_[from][size_t{offer.slot} * kSlotBytes], offer.bytes, landing);
    if (++moved_ == damaged_chunk) landing[random_() % offer.bytes] ^= std::byte{1};
    if (call_.ranks[from].machine != call_.ranks[to].machine) {
      link_bytes_[{call_.ranks[from].machine, false}] += offer.bytes - kChecksumBytes;
      link_bytes_[{call_.ranks[to].machine, true}] += offer.bytes - kChecksumBytes;
    }
    offer.kind = Note::Kind::kSent;
    fetch.kind = Note::Kind::kArrived;
    return pipelines_[from].On(offer) && pipelines_[to].On(fetch);
  }

  const Call call_;
  std::mt19937_64 random_;
  std::vector<std::unique_ptr<std::byte[]>> windows_;
  std::deque<Pipeline> pipelines_;
  std::map<std::tuple<uint64_t, uint64_t, uint64_t>, Note> open_;  // by sender, reader and tag
  std::vector<Match> matched_;
  std::map<std::pair<uint64_t, bool>, uint64_t> link_bytes_;  // by machine, and whether inbound
  uint64_t moved_ = 0;
};

void ExpectRightResults(World* world) {
  ASSERT_TRUE(world->Run());
  for (const TestRank& rank : world->ranks) ASSERT_TRUE(rank.results == rank.expected);
}

TEST(BulkPipeline, EachCollectiveIsRightForAnyLayoutAndOrderOfArrival) {
  for (uint64_t seed = TestSeed(); seed < TestSeed() + 5 * kTestCollectives; ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    std::vector<uint32_t> machines(1 + random() % 4);
    uint32_t count = 0;
    for (uint32_t& ranks : machines) count += ranks = 1 + random() % 3;
    const uint64_t words = random() % (random() % 4 == 0 ? 50 : 200'000);
    const auto collective = static_cast<TestCollective>(seed % kTestCollectives);
    World world(CallOf(collective, machines, words, random() % count), seed);
    ExpectRightResults(&world);
  }
}

// 53 ranks, of which two machines have more than one rank can serve.
std::vector<uint32_t> ManyMachines() {
  std::vector<uint32_t> machines(19, 1);
  machines[0] = machines[7] = 18;
  return machines;
}

TEST(BulkPipeline, ManyMachinesAndManyRanksFitTheSmallestWindow) {
  for (const TestCollective collective : {kAllReduce, kReduceScatter, kAllGather}) {
    World world(CallOf(collective, ManyMachines(), 2000), TestSeed());
    ExpectRightResults(&world);
  }
}

TEST(BulkPipeline, ALinkCarriesNoMoreThanItMust) {
  constexpr uint64_t kBytes = 3 << 18;
  for (const uint32_t local : {1U, 3U}) {
    const std::map<TestCollective, uint64_t> least = {
        {kAllReduce, kBytes * 6 / 4},     {kReduce, kBytes},
        {kReduceScatter, kBytes * 3 / 4}, {kBroadcast, kBytes},
        {kAllGather, kBytes * 3 * local}, {kGather, kBytes * 3 * local},
        {kScatter, kBytes * 3 / 4},       {kAllToAll, kBytes * 3 * local / 4},
    };
    for (const auto& [collective, bytes] : least) {
      World world(CallOf(collective, {local, local, local, local}, kBytes / 4, 1), TestSeed());
      ExpectRightResults(&world);
      EXPECT_EQ(world.LinkBytesMax(), bytes) << static_cast<int>(collective) << " " << local;
    }
  }
}

// Sums 256 from one rank and 1 from each other, in bfloat16. There 256 + 1 is 256, so a sum that is
// rounded on its way comes out too low. Returns the most bytes on a link.
uint64_t SumInHalfPrecision(TestCollective collective, const std::vector<uint32_t>& machines,
                            uint64_t words) {
  constexpr uint16_t kOne = 0x3f80;
  constexpr uint16_t k256 = 0x4380;  // the next numbers are 258, 260 and so on
  const auto repeated = [words](uint16_t bits) {
    const std::vector<uint16_t> values(2 * words, bits);
    return std::as_bytes(std::span(values)) | std::ranges::to<TestBytes>();
  };
  Call call = CallOf(collective, machines, words);
  call.reduction->element = Element::kBfloat16;
  World world(call, TestSeed());
  for (TestRank& rank : world.ranks) {
    rank.data = repeated(&rank == &world.ranks[2] ? k256 : kOne);
    if (!rank.expected[0].empty()) rank.expected[0] = repeated(k256 + world.ranks.size() / 2);
  }
  ExpectRightResults(&world);
  return world.LinkBytesMax();
}

TEST(BulkPipeline, HalfPrecisionIsRoundedOnce) {
  SumInHalfPrecision(kAllReduce, {2, 2, 1}, 200'000);
  SumInHalfPrecision(kReduce, {2, 2, 1}, 200'000);
  SumInHalfPrecision(kAllReduce, ManyMachines(), 2000);  // its widest steps nearly fill the window
  EXPECT_EQ(SumInHalfPrecision(kAllReduce, {1, 1, 1, 1, 1}, 80'000), 320'000 * 8 / 5);
}

TEST(BulkPipeline, ADamagedChunkIsRefused) {
  for (uint64_t chunk = 1; chunk <= 12; ++chunk) {
    World world(CallOf(kAllReduce, {1, 1, 1}, 1000), TestSeed());
    world.damaged_chunk = chunk;
    EXPECT_FALSE(world.Run()) << chunk;
  }
}

TEST(BulkPipeline, ACallMayWantOnlyWhatTheRanksHave) {
  const Call good = CallOf(kAllReduce, {1, 1}, 10);
  EXPECT_TRUE(good.IsValid());
  std::vector<Call> bad(5, good);
  bad[0].ranks[1].bytes += 4;
  bad[1].wants[0].end += 4;
  bad[2].wants[0].begin = 2;
  bad[3].wants[0].reader = 2;
  bad[4].ranks[0].machine = 2;
  for (const Call& call : bad) EXPECT_FALSE(call.IsValid()) << &call - bad.data();
}

}  // namespace
}  // namespace weightmesh::bulk::pipeline_test
