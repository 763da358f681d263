// fragment_bench: measures the CPU time of gossip with *fragments*, where each round syncs one part
// of the model. It times two passes: *publish* encodes a fragment in a *wire* (number) format, and
// *mix* averages it with two peers' copies and takes the outer optimizer's step.
//
// The baseline of each pass is a loop that only reads and writes as much memory. A result is the
// loop's time divided by the pass's, and its `bar` is the least acceptable value. One thread takes
// the fragments in turn, so no fragment is in cache when its turn comes.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <limits>
#include <memory>
#include <optional>
#include <random>
#include <string>
#include <string_view>
#include <vector>

#include "absl/strings/str_format.h"
#include "client/src/weights/host_streamer.h"
#include "tests/bench/best_of.h"
#include "tests/bench/library/stream_kernels.h"
#include "tests/bench/options.h"
#include "tests/bench/report.h"

namespace weightmesh::bench {
namespace {

constexpr uint32_t kFragments = 10;
constexpr uint32_t kFragmentSegments = 4;
constexpr uint32_t kFragmentPeers = 2;
constexpr SealKey kFragmentKey = {.replica_high = 1, .replica_low = 2, .round = 3, .segment = 0};
// The outer steps that are typical with many local steps, and with few. The first overwrites the
// weights with its result, and the second adds its change to them.
constexpr client::OuterStep kReplacingStep = {.rate = 0.55f, .lead = 0.4f, .replaces = true};
constexpr client::OuterStep kAddingStep = {.rate = 0.25f, .lead = 0.2f};

void Require(bool holds) {
  if (!holds) std::abort();
}

// The shortest time in seconds that each pass has taken for one fragment.
struct FragmentTimes {
  double publish = std::numeric_limits<double>::infinity();
  double mix = std::numeric_limits<double>::infinity();
};

// One replica. Its peers' data are copies of its own, which does not change the amount of work.
class StreamingSubject {
 public:
  StreamingSubject(uint64_t fragment_parameters, WireFormat wire)
      : count_(fragment_parameters), x_(count_ * kFragments), y_(count_), tensor_(x_.data()) {
    model_ = {{x_.size()}, {false}, x_.size(), kFragments, wire, {}};
    model_.arena = MakeArenaLayout(EqualSegmentBounds(count_, kFragmentSegments), wire, /*slots=*/1,
                                   /*control_bytes=*/0, kFragmentPeers);
    memory_.resize((1 + kFragmentPeers) * model_.arena.snapshot_bytes / sizeof(uint32_t));
    std::minstd_rand random(static_cast<uint32_t>(wire));
    for (float& value : x_) value = static_cast<float>(random() % 2001) * 1e-3f - 1;
    Require(MakeHostStreamer(&model_, &client::BestKernels(), &pool_, &streamer_).ok());
    Require(streamer_->Restart({&tensor_}).ok());
  }

  // Times publish and mix of every fragment once. Before each pass, other fragments' weights go
  // through the caches, as they would in the trainer's steps.
  void TimePasses(const client::OuterStep& step, FragmentTimes* times) {
    std::vector<client::Delivery> deliveries;
    for (uint32_t row = 0; row < model_.arena.rows(); ++row) {
      deliveries.push_back({Bytes(1 + row / kFragmentSegments), kFragmentKey});
      deliveries.back().key.segment = row % kFragmentSegments;
    }
    std::vector<client::SegmentMix> results(deliveries.size());
    for (uint32_t fragment = 0; fragment < kFragments; ++fragment) {
      client::Move move;
      client::ReachCount reach;
      EvictFromCaches(fragment);
      TimeOnCpu(&times->publish, [&] {
        Require(streamer_->Publish(fragment, kFragmentKey, {&tensor_}, Bytes(0), &move).ok());
      });
      for (uint32_t nth = 1; nth <= kFragmentPeers; ++nth)
        std::copy(Bytes(0), Bytes(1), Bytes(nth));
      EvictFromCaches(fragment);
      TimeOnCpu(&times->mix, [&] {
        const client::OuterStep outer[] = {step};
        Require(streamer_->Apply(deliveries, 1.0f / 3, outer, {&tensor_}, results, &reach).ok());
      });
      Require(reach.parameters == kFragmentPeers * count_ && reach.out_of_reach == 0);
    }
  }

  // Like TimePasses, but times the baseline loops.
  void TimeBaselines(FragmentTimes* times) {
    const size_t bytes = WireBytes(model_.wire, count_) / 4 * 4;
    for (uint32_t fragment = 0; fragment < kFragments; ++fragment) {
      float* const x = tensor_ + fragment * count_;
      float* const s = streamer_->outer_buffer() + fragment * count_;
      EvictFromCaches(fragment);
      TimeOnCpu(&times->publish,
                [&] { StreamFragmentPublish(x, s, count_, y_.data(), Words(0), bytes); });
      for (uint32_t nth = 1; nth <= kFragmentPeers; ++nth)
        std::copy(Bytes(0), Bytes(1), Bytes(nth));
      std::copy_n(x, count_, y_.begin());
      EvictFromCaches(fragment);
      TimeOnCpu(&times->mix,
                [&] { StreamFragmentMix(y_.data(), Words(1), Words(2), bytes, count_, s, x); });
    }
  }

 private:
  // Evicts `fragment` from the caches, by changing every cache line of the next five fragments.
  void EvictFromCaches(uint32_t fragment) {
    for (uint32_t k = 1; k <= kFragments / 2; ++k) {
      float* const x = tensor_ + (fragment + k) % kFragments * count_;
      for (size_t i = 0; i < count_; i += 16) x[i] += 1e-4f;
    }
  }
  // Buffer 0 holds what this replica publishes, and buffers 1 and 2 what its peers have sent.
  uint32_t* Words(uint32_t buffer) {
    return &memory_[buffer * model_.arena.snapshot_bytes / sizeof(uint32_t)];
  }
  std::byte* Bytes(uint32_t buffer) { return reinterpret_cast<std::byte*>(Words(buffer)); }

  const size_t count_;
  std::vector<float> x_;
  std::vector<float> y_;  // the baseline's copy of the published fragment
  float* const tensor_;
  client::FragmentedModel model_;
  std::vector<uint32_t> memory_;
  client::MixPool pool_{1};
  std::unique_ptr<client::Streamer> streamer_;
};

int Main(int argc, char** argv) {
  Options options;
  uint64_t parameters = 2'500'000;
  const std::optional<int> ended = ParseCommandLine(
      argc, argv,
      "Compares publish and mix of a fragment with loops that read and write as much. A figure\n"
      "is the loop's CPU time divided by the pass's, each the best of several.",
      &options,
      {{"--parameters", &parameters, "size of each of the 10 fragments", 1024, 100'000'000}});
  if (ended) return *ended;
  if (const client::Status status = client::CheckCpuVariable(); !status.ok()) {
    std::fprintf(stderr, "fragment_bench: %s\n", status.message.c_str());
    return 2;
  }
  if (options.smoke) parameters = 10'000;

  Report report;
  const std::pair<WireFormat, std::string> wires[] = {
      {WireFormat::kInt8, "int8"}, {WireFormat::kMod8, "mod8"}, {WireFormat::kMod4, "mod4"}};
  for (const auto& wire : wires) {
    const std::string prefix = "fragment-" + wire.second;
    const auto is_wanted = [&](const char* pass) { return options.Wants(prefix + "-" + pass); };
    if (!is_wanted("publish") && !is_wanted("mix") && !is_wanted("mix-adding")) continue;
    StreamingSubject subject(parameters, wire.first);
    FragmentTimes ours;
    FragmentTimes adding;
    FragmentTimes loop;
    for (int k = 0; k < (options.smoke ? 1 : 3); ++k) {
      subject.TimePasses(kReplacingStep, &ours);
      subject.TimePasses(kAddingStep, &adding);
      subject.TimeBaselines(&loop);
    }
    const auto add = [&](const char* pass, double seconds, double loop_seconds) {
      if (!is_wanted(pass)) return;
      const bool is_mod4_mix =
          wire.first == WireFormat::kMod4 && std::string_view(pass) != "publish";
      report.Add(
          {.name = prefix + "-" + pass,
           .what = absl::StrFormat("%s of a fragment with checksums, %s", pass, wire.second),
           .against = "a STREAM-like loop with as many reads and writes",
           .figure = loop_seconds / seconds,
           .better = Better::kMore,
           .bar = is_mod4_mix ? 0.75 : 0.6,
           .detail = absl::StrFormat("%.2f against %.2f ms", 1e3 * seconds, 1e3 * loop_seconds)});
    };
    add("publish", ours.publish, loop.publish);
    add("mix", ours.mix, loop.mix);
    add("mix-adding", adding.mix, loop.mix);
  }
  return report.Write(options.json) ? 0 : 1;
}

}  // namespace
}  // namespace weightmesh::bench

int main(int argc, char** argv) { return weightmesh::bench::Main(argc, argv); }
