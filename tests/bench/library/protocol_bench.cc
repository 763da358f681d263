// protocol_bench: what the protocol of a global model costs with the segments of a large model.
//
// One replica of four runs the real protocol, and the others answer at once. Each segment has four
// weights, so no time goes into arithmetic. The times are those of one thread's CPU.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. A large model
// has about 100,000 segments, so the bookkeeping alone could slow down each training step, or the
// *join* in which a new replica fetches a copy of every segment.
#include <deque>
#include <optional>
#include <vector>

#include "absl/strings/str_format.h"
#include "client/src/sync/global/updater/schedule.h"
#include "tests/bench/best_of.h"
#include "tests/bench/options.h"
#include "tests/bench/report.h"

namespace weightmesh::bench {
namespace {

namespace global = client::global;

constexpr uint32_t kSegmentWeights = 4;
constexpr global::PeerId kSelf = 1;
// About this many real segments can be exchanged at 100 Mbit/s during a step of one second.
constexpr size_t kExchangesOfStep = 500;

global::Layout TinySegments(uint32_t count) {
  global::Layout layout({}, 4);
  for (; layout.pieces < count; ++layout.pieces, layout.parameters += kSegmentWeights)
    layout.segments.push_back({layout.parameters,
                               kSegmentWeights,
                               {{.number = layout.pieces, .columns = kSegmentWeights}}});
  return layout;
}

class ProtocolSubject {
 public:
  explicit ProtocolSubject(uint32_t segments) : layout_(TinySegments(segments)) {}

  double JoinSeconds() {
    double seconds = INFINITY;
    TimeOnCpu(&seconds, [this] {
      SetMembership(/*joins=*/true);
      const auto record =
          std::make_shared<global::Record>(global::Record{.version = {1, 1}, .pieces = {{}}});
      for (uint32_t copies = 0; copies < layout_.count();) {
        protocol_.SetTime(now_ += global::Protocol::kTickSeconds);
        for (const auto& [to, request] : TakeMessages<global::RepairRequest>()) {
          Receive(to,
                  global::CopyMessage{.segment = request.segment, .record = record, .code = code_});
          ++copies;
        }
      }
    });
    return seconds;
  }

  // Returns the mean time that one training step spends on choosing the segments to send and on the
  // protocol's timers. Message handling is not timed, and `steps` more steps come first to warm up.
  double StepSeconds(uint64_t steps) {
    SetMembership(/*joins=*/false);
    global::Schedule schedule(&layout_);
    std::deque<uint32_t> open;
    double sum = 0;
    for (uint64_t step = 1; step <= 2 * steps; ++step) {
      std::vector<uint32_t> due;
      double seconds = INFINITY;
      TimeOnCpu(&seconds, [&] {
        protocol_.SetTime(now_ += global::Protocol::kTickSeconds);
        schedule.BeginStep({.step = step, .step_seconds = 1}, &protocol_.context());
        due = schedule.TakeDue(protocol_);
        waits_ = schedule.IsOverdue(/*is_behind=*/false) || schedule.IsLate();
      });
      sum += step > steps ? seconds : 0;
      for (const uint32_t segment : due)
        protocol_.updates().Submit(
            {.segment = segment, .run_step = step, .local_steps = 1, .code = code_});
      open.insert(open.end(), due.begin(), due.end());
      TakeMessages<global::UpdateMessage>();
      for (size_t k = 0; k < kExchangesOfStep && !open.empty(); ++k, open.pop_front()) {
        const global::UpdateMessage& update = *protocol_.updates().Find(open.front());
        Receive(2 + k % 3, global::StepMessage{.segment = update.segment,
                                               .parent = update.version,
                                               .tags = update.tags,
                                               .run_step = update.run_step,
                                               .local_steps = update.local_steps,
                                               .code = update.code});
      }
      model_.changes().clear();
    }
    return sum / static_cast<double>(steps);
  }

 private:
  void SetMembership(bool joins) {
    protocol_.SetMembership(
        std::vector<mail::Member>{{.id = kSelf, .is_joining = joins}, {2}, {3}, {4}});
  }
  void Receive(global::PeerId from, const global::Message& message) {
    protocol_.Receive(from, {.messages = {message}});
  }
  template <typename Typed>
  std::vector<std::pair<global::PeerId, Typed>> TakeMessages() {
    std::vector<std::pair<global::PeerId, Typed>> messages;
    while (const auto taken = protocol_.TakeDatagram(0, {1, [](auto) { return 1 << 20; }})) {
      protocol_.Sent(0);
      for (const global::Message& message : taken->second.messages) {
        if (const auto* typed = std::get_if<Typed>(&message))
          messages.emplace_back(taken->first, *typed);
      }
    }
    return messages;
  }

  const global::Layout layout_;
  const global::SharedCode code_ =
      EncodeSegment(layout_.segments[0], std::vector<float>(kSegmentWeights), 32);
  global::GlobalModel model_{&layout_};
  global::Protocol protocol_{&model_, kSelf, 1};
  double now_ = 0;
  volatile bool waits_ = false;  // keeps the compiler from dropping the timed calls
};

int Main(int argc, char** argv) {
  Options options;
  uint64_t segments = 102'821;
  const std::optional<int> ended = ParseCommandLine(
      argc, argv, "Times a join and a step in the protocol of a global model.", &options,
      {{"--segments", &segments, "by default those of 7 billion parameters", 16, 1 << 22}});
  if (ended) return *ended;
  if (options.smoke) segments = 1000;
  ProtocolSubject subject(segments);
  const double join = subject.JoinSeconds();
  const double step = subject.StepSeconds(options.smoke ? 5 : 250);
  Report report;
  for (const auto& [what, seconds] : {std::pair("join", join), {"step", step}}) {
    const std::string name = absl::StrFormat("protocol-%s", what);
    if (!options.Wants(name)) continue;
    report.Add(
        {.name = name,
         .what = absl::StrFormat("a %s with %d segments, without arithmetic", what, segments),
         .figure = 1e3 * seconds,
         .unit = "ms",
         .better = Better::kLess});
  }
  return report.Write(options.json) ? 0 : 1;
}

}  // namespace
}  // namespace weightmesh::bench

int main(int argc, char** argv) { return weightmesh::bench::Main(argc, argv); }
