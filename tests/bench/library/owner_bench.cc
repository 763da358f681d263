// owner_bench: how fast the library's threads reduce and orthogonalize the updates of two replicas,
// on two cores and on one. The owner has the machine to itself. The times are those of the clock.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. This benchmark
// checks that the owner's work scales: two cores should be at least 1.7 times as fast as one. The
// model is one square matrix, and there is no network.
#include <sched.h>

#include <cstdio>
#include <optional>
#include <random>
#include <thread>
#include <vector>

#include "absl/strings/str_format.h"
#include "client/src/base/spare_cores.h"
#include "client/src/sync/global/reducers.h"
#include "tests/bench/best_of.h"
#include "tests/bench/options.h"
#include "tests/bench/report.h"

namespace weightmesh::bench {
namespace {

namespace global = client::global;

class OwnerSubject {
 public:
  explicit OwnerSubject(uint64_t width)
      : layout_(std::vector<global::TensorShape>{{width * width, width}}, 2) {
    std::minstd_rand random(width);
    std::vector<float> values(layout_.segments[0].size);
    for (global::SharedCode& code : codes_) {
      for (float& value : values) value = std::normal_distribution<float>()(random);
      code = EncodeSegment(layout_.segments[0], values, 2);
    }
    model_.Found(0);
    protocol_.context().latency = 0;
    protocol_.SetMembership(std::vector<mail::Member>{{1}, {2}});
    sched_getaffinity(0, sizeof allowed_, &allowed_);
  }

  void Exchange(int cores) {
    cpu_set_t some = {};
    for (int core = 0; CPU_COUNT(&some) < cores; ++core) {
      if (CPU_ISSET(core, &allowed_)) CPU_SET(core, &some);
    }
    sched_setaffinity(0, sizeof some, &some);
    SubmitUpdates();
    std::mutex mutex;
    uint32_t left = layout_.count();
    client::Reducers reducers(&protocol_, &mutex, [&](const auto&) {
      if (--left == 0) reducers.Stop();
    });
    std::vector<std::jthread> threads(client::Reducers::CountFor(layout_));
    for (std::jthread& thread : threads) thread = std::jthread([&] { reducers.Run([] {}); });
  }

 private:
  // Gives the owner two updates for every segment. The other replica claims to hold only a
  // quantized copy of the model, which bars it from owning, so this replica owns all segments.
  void SubmitUpdates() {
    protocol_.context().outbox.Forget(2);
    ++number_;
    for (uint32_t k = 0; k < layout_.count(); ++k) {
      global::UpdateMessage update = {.segment = k,
                                      .version = model_.VersionOf(k),
                                      .tags = {{2, number_}},
                                      .local_steps = 10,
                                      .code = codes_[0]};
      protocol_.Receive(2, {.messages = {update}, .is_quantized = true});
      update.code = codes_[1];
      protocol_.updates().Submit(update);
    }
  }

  const global::Layout layout_;
  global::SharedCode codes_[2];
  global::GlobalModel model_{&layout_};
  global::Protocol protocol_{&model_, 1, 1};
  uint32_t number_ = 0;
  cpu_set_t allowed_ = {};
};

int Main(int argc, char** argv) {
  Options options;
  const std::optional<int> ended = ParseCommandLine(
      argc, argv, "Compares an owner's speed on two cores with that on one.", &options, {});
  if (ended) return *ended;
  if (client::AllowedCores() < 2) {
    std::puts("owner-cores: left out, because there is one core");
    return 0;
  }
  const uint64_t width = options.smoke ? 1024 : 4096;
  OwnerSubject subject(width);
  const std::vector<double> seconds =
      BestOf(options.smoke ? 1 : 9, {[&] { subject.Exchange(1); }, [&] { subject.Exchange(2); }});
  const double to_ns = 1e9 / static_cast<double>(width * width);
  Report report;
  report.Add({.name = "owner-cores",
              .what = "an owner's speed on two cores",
              .against = "one core",
              .figure = seconds[0] / seconds[1],
              .bar = 1.7,
              .detail = absl::StrFormat("%.1f against %.1f ns a weight", seconds[1] * to_ns,
                                        seconds[0] * to_ns)});
  return report.Write(options.json) ? 0 : 1;
}

}  // namespace
}  // namespace weightmesh::bench

int main(int argc, char** argv) { return weightmesh::bench::Main(argc, argv); }
