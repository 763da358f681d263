// Reads the events in order, and keeps what has begun.
#include "daemon/ctl/traces/trace_spans.h"

#include <algorithm>
#include <map>
#include <tuple>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh::ctl {
namespace {

int64_t TimeOf(const v1::TraceEvent& event) { return static_cast<int64_t>(event.time_ns()); }

// Pulls or transfers.
class Transfers {
 public:
  void Begin(const v1::TraceEvent& event) {
    open_[event.id()] = spans_.size();
    spans_.push_back(TransferSpan{event, 0, false, ""});
  }
  // Does nothing if the beginning was not seen.
  void Tell(const v1::TraceEvent& event, const std::string& what) {
    const auto found = open_.find(event.id());
    if (found != open_.end()) Tell(what, &spans_[found->second]);
  }
  void End(const v1::TraceEvent& event, bool failed) {
    const auto found = open_.find(event.id());
    if (found == open_.end()) return;
    TransferSpan& span = spans_[found->second];
    open_.erase(found);
    span.end_ns = TimeOf(event);
    span.failed = failed;
    Tell(event.result(), &span);
  }
  std::vector<TransferSpan> EndAll(int64_t end_ns) {
    for (const auto& [id, index] : open_) {
      spans_[index].end_ns = end_ns;
      Tell("under way at the end of the trace", &spans_[index]);
    }
    return std::move(spans_);
  }

 private:
  static void Tell(const std::string& what, TransferSpan* span) {
    if (what.empty()) return;
    absl::StrAppend(&span->story, span->story.empty() ? "" : ", ", what);
  }

  std::vector<TransferSpan> spans_;
  std::map<uint64_t, size_t> open_;  // index in spans_, by id
};

// The rounds of all replicas of a daemon.
class Rounds {
 public:
  void Add(const v1::TraceEvent& event, RoundSpan::Step step) {
    // 0 would mean that the step was not seen.
    seen_[{event.attach(), event.round()}].at_ns[step] = std::max<int64_t>(TimeOf(event), 1);
  }
  void Leave(const v1::TraceEvent& event) { left_[event.attach()] = TimeOf(event); }

  std::vector<RoundSpan> EndAll(int64_t end_ns) {
    std::vector<RoundSpan> all;
    for (auto& [key, span] : seen_) {
      std::tie(span.attach, span.round) = key;
      const auto left = left_.find(span.attach);
      Complete(left == left_.end() ? end_ns : left->second, &span);
      if (!all.empty() && all.back().attach == span.attach) {
        for (int64_t& at : all.back().at_ns) at = std::min(at, span.at_ns[0]);
      }
      all.push_back(span);
    }
    return all;
  }

 private:
  // Fills in the steps that were not seen.
  static void Complete(int64_t end_ns, RoundSpan* span) {
    const auto seen = [](int64_t at) { return at != 0; };
    auto& steps = span->at_ns;
    const auto after_last = std::find_if(steps.rbegin(), steps.rend(), seen).base();
    int64_t before = *std::find_if(steps.begin(), steps.end(), seen);
    for (auto at = steps.begin(); at != after_last; ++at) before = *at = std::max(*at, before);
    std::fill(after_last, steps.end(), std::max(end_ns, before));
  }

  std::map<std::pair<uint64_t, uint64_t>, RoundSpan> seen_;  // by attach and round
  std::map<uint64_t, int64_t> left_;                         // by attach
};

}  // namespace

Spans JoinEvents(const DaemonTrace& trace) {
  using Event = v1::TraceEvent;
  Spans spans;
  Rounds rounds;
  Transfers pulls;
  Transfers sends;
  for (const Event& event : trace.events) {
    switch (event.kind()) {
      case Event::KIND_PUBLISHED:
        rounds.Add(event, RoundSpan::kPublished);
        break;
      case Event::KIND_PUBLISH_SKIPPED:
        spans.skipped_rounds.push_back(event);
        break;
      case Event::KIND_COLLECTS:
        rounds.Add(event, RoundSpan::kCollects);
        break;
      case Event::KIND_DELIVERED:
        rounds.Add(event, RoundSpan::kDelivered);
        break;
      case Event::KIND_MIXED:
        rounds.Add(event, RoundSpan::kMixed);
        break;
      case Event::KIND_LEFT:
        rounds.Leave(event);
        break;
      case Event::KIND_PULL_BEGAN:
        pulls.Begin(event);
        break;
      case Event::KIND_PULL_ANSWERED:
        pulls.Tell(event, event.result());
        break;
      case Event::KIND_PULL_GIVEN_UP:
        pulls.Tell(event, "given up");
        break;
      case Event::KIND_PULL_ARRIVED:
        pulls.End(event, /*failed=*/false);
        break;
      case Event::KIND_PULL_FAILED:
        pulls.End(event, /*failed=*/true);
        break;
      case Event::KIND_SEND_BEGAN:
        sends.Begin(event);
        break;
      case Event::KIND_SEND_ENDED:
        sends.End(event, /*failed=*/!event.result().empty());
        break;
      default:
        break;
    }
  }
  spans.rounds = rounds.EndAll(trace.end_ns);
  spans.pulls = pulls.EndAll(trace.end_ns);
  spans.sends = sends.EndAll(trace.end_ns);
  return spans;
}

}  // namespace weightmesh::ctl
