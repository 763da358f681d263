// The large collectives that tests run (client/src/bulk), with their data and the right results.
// Reductions are sums of 32-bit integers, which are exact in any order.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <vector>

#include "client/src/bulk/plan.h"

namespace weightmesh::bulk {

using TestBytes = std::vector<std::byte>;

enum class TestCollective : uint8_t {
  kAllReduce,
  kReduce,
  kReduceScatter,
  kBroadcast,
  kAllGather,
  kGather,
  kScatter,
  kAllToAll,
};
constexpr uint32_t kTestCollectives = 8;

// `machines` has the number of ranks of each, and each rank has `words` integers. The window of
// rank k is number k.
inline Call CallOf(TestCollective collective, const std::vector<uint32_t>& machines, uint64_t words,
                   uint64_t root = 0) {
  using enum TestCollective;
  Call call;
  for (uint64_t machine = 0; machine < machines.size(); ++machine) {
    for (uint32_t k = 0; k < machines[machine]; ++k)
      call.ranks.push_back({{.window = call.ranks.size()}, machine, 4 * words});
  }
  const uint64_t count = call.ranks.size();
  if (collective <= kReduceScatter) call.reduction = {.element = Element::kUint32};
  const bool is_divided =
      collective == kReduceScatter || collective == kScatter || collective == kAllToAll;
  for (uint64_t reader = 0; reader < count; ++reader) {
    if ((collective == kReduce || collective == kGather) && reader != root) continue;
    for (uint64_t source = 0; source < (call.reduction.has_value() ? 1 : count); ++source) {
      if ((collective == kBroadcast || collective == kScatter) && source != root) continue;
      call.wants.push_back({reader, source, is_divided ? words * reader / count * 4 : 0,
                            is_divided ? words * (reader + 1) / count * 4 : 4 * words});
    }
  }
  return call;
}

// Word k of a rank is (rank + 1) * (k + 1), so a sum has a closed form.
inline TestBytes WordsOf(uint64_t factor, uint64_t begin, uint64_t end) {
  TestBytes bytes(end - begin);
  for (uint64_t offset = begin; offset < end; offset += 4) {
    const auto word = static_cast<uint32_t>(factor * (offset / 4 + 1));
    std::memcpy(&bytes[offset - begin], &word, sizeof word);
  }
  return bytes;
}

// One rank's data and results.
struct TestRank {
  TestRank(const Call& call, uint32_t own)
      : data(WordsOf(own + 1, 0, call.ranks[own].bytes)), results(call.ranks.size()) {
    const uint64_t count = call.ranks.size();
    expected.resize(count);
    for (const Want& want : call.wants) {
      if (want.reader != own) continue;
      const uint64_t factor =
          call.reduction.has_value() ? count * (count + 1) / 2 : want.source + 1;
      expected[want.source] = WordsOf(factor, want.begin, want.end);
      results[want.source].resize(want.end - want.begin);
    }
  }
  std::vector<std::byte*> ResultPointers() {
    std::vector<std::byte*> pointers(results.size());
    std::ranges::transform(results, pointers.begin(), [](TestBytes& each) { return each.data(); });
    return pointers;
  }

  TestBytes data;
  std::vector<TestBytes> results;  // by source
  std::vector<TestBytes> expected;
};

}  // namespace weightmesh::bulk
