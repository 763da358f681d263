// All schedules: hash_cycle, derangement and exponential.
//
// To add a schedule, write a class here, and add a line to MakeSchedule, a name to attach.h and
// run_config.proto, and a vector to tests/core/run/schedule_test.cc. ARCHITECTURE.md lists the
// rest.
#include "daemon/core/run/schedule.h"

#include <bit>
#include <utility>
#include <vector>

#include "daemon/core/base/check.h"
#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// Orders the replicas by Mix64(h(replica_id) ^ h(seed, round, segment)). Each replica pulls from
// its successor, so that all form one random cycle. One replica more or less changes one link of
// the cycle. Further peers are the predecessor, the second successor, and so on.
//
// With sites the order is first by the same function of the site's hash. So each site is one arc of
// the cycle, and a segment enters it once. A second successor would enter it twice, so the third
// and the fourth peer come from another cycle, and may be the same replicas as the first two.
class HashCycle final : public Schedule {
 public:
  explicit HashCycle(uint64_t seed) : seed_(seed) {}

  Partners PartnersOf(const View& view, Round round, SegmentId segment, uint32_t rank,
                      uint32_t nth) override {
    const uint64_t cycle = view.has_sites() ? nth / 2 : 0;
    const uint64_t salt = Hash64({seed_, Value(round), cycle << 32 | Value(segment)});
    Partners partners = NeighboursOf(view, salt, rank);
    for (uint32_t hop = 0; !view.has_sites() && hop < nth / 2; ++hop) {
      partners = {NeighboursOf(view, salt, partners.source).source,
                  NeighboursOf(view, salt, partners.sink).sink};
    }
    return nth % 2 == 0 ? partners : Partners{partners.sink, partners.source};
  }

  bool source_is_uniform() const override { return true; }

 private:
  static Partners NeighboursOf(const View& view, uint64_t salt, uint32_t rank) {
    const auto replica_key = [hashes = view.replica_hashes(), salt](uint32_t of) {
      return Mix64(hashes[of] ^ salt);
    };
    if (!view.has_sites()) return NeighboursBy(replica_key, view.size(), rank);
    const auto key = [&replica_key, sites = view.site_hashes(), salt](uint32_t of) {
      return __uint128_t{Mix64(sites[of] ^ salt)} << 64 | replica_key(of);
    };
    return NeighboursBy(key, view.size(), rank);
  }

  // The successor as the source, and the predecessor as the sink.
  template <typename KeyOf>
  static Partners NeighboursBy(const KeyOf& key_of, uint32_t replicas, uint32_t rank) {
    using Key = decltype(key_of(rank));
    const Key own = key_of(rank);
    // The keys form a ring. The successor has the smallest distance ahead, and the predecessor has
    // the largest. Mix64 is a bijection, so two keys are equal only if the ids have equal hashes
    // (probability 2^-64).
    Partners partners{rank, rank};
    Key smallest = ~Key{0};
    Key largest = 0;
    for (uint32_t other = 0; other < replicas; ++other) {
      if (other == rank) continue;
      const Key ahead = key_of(other) - own;
      if (ahead < smallest) {
        smallest = ahead;
        partners.source = other;
      }
      if (ahead > largest) {
        largest = ahead;
        partners.sink = other;
      }
    }
    return partners;
  }

  const uint64_t seed_;
};

// Draws a uniform random derangement: shuffles (Fisher-Yates, random numbers from a keyed counter)
// until no replica is its own source. This takes e shuffles on average. Each further peer has a
// derangement of its own, so two peers may be the same replica.
class Derangement final : public Schedule {
 public:
  explicit Derangement(uint64_t seed) : seed_(seed) {}

  Partners PartnersOf(const View& view, Round round, SegmentId segment, uint32_t rank,
                      uint32_t nth) override {
    if (view.size() == 1) return {rank, rank};
    Draw(view, round, segment, nth);
    return {sources_[rank], sinks_[rank]};
  }

  bool source_is_uniform() const override { return true; }

 private:
  void Draw(const View& view, Round round, SegmentId segment, uint32_t nth) {
    const uint64_t draw = uint64_t{nth} << 32 | Value(segment);
    const uint64_t key = Hash64({seed_, Value(round), draw, view.digest()});
    if (key == drawn_key_ && sources_.size() == view.size()) return;
    drawn_key_ = key;
    sources_.resize(view.size());
    sinks_.resize(view.size());
    CounterRng rng(key);
    do {
      for (uint32_t k = 0; k < view.size(); ++k) sources_[k] = k;
      for (uint32_t k = view.size() - 1; k > 0; --k) {
        std::swap(sources_[k], sources_[rng.Below(k + 1)]);
      }
    } while (HasFixedPoint());
    for (uint32_t k = 0; k < view.size(); ++k) sinks_[sources_[k]] = k;
  }

  bool HasFixedPoint() const {
    for (uint32_t k = 0; k < sources_.size(); ++k) {
      if (sources_[k] == k) return true;
    }
    return false;
  }

  const uint64_t seed_;
  uint64_t drawn_key_ = 0;
  std::vector<uint32_t> sources_;
  std::vector<uint32_t> sinks_;
};

// The exponential graph of SGP (arXiv 1811.10792, appendix A): in round r the nth peer of a replica
// is the rank that is 2^k ahead, with k = (r + nth) mod ceil(log2 n).
class Exponential final : public Schedule {
 public:
  uint32_t PeersMax(uint32_t replicas) const override {
    return std::bit_width(std::max(replicas, 2u) - 1);
  }

  Partners PartnersOf(const View& view, Round round, SegmentId, uint32_t rank,
                      uint32_t nth) override {
    const uint64_t n = view.size();
    if (n == 1) return {rank, rank};
    const uint64_t period = std::bit_width(n - 1);
    const uint64_t hop = uint64_t{1} << ((Value(round) + nth) % period);
    return {static_cast<uint32_t>((rank + hop) % n), static_cast<uint32_t>((rank + n - hop) % n)};
  }

  bool source_is_uniform() const override { return false; }
};

}  // namespace

std::unique_ptr<Schedule> MakeSchedule(ScheduleKind kind, uint64_t seed) {
  switch (kind) {
    case ScheduleKind::kHashCycle:
      return std::make_unique<HashCycle>(seed);
    case ScheduleKind::kDerangement:
      return std::make_unique<Derangement>(seed);
    case ScheduleKind::kExponential:
      return std::make_unique<Exponential>();
  }
  WEIGHTMESH_CHECK(false, "a schedule without a class");
  return nullptr;
}

}  // namespace weightmesh
