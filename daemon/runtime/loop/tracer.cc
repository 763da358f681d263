// Picks what belongs to rounds, pulls and transfers.
#include "daemon/runtime/loop/tracer.h"

#include <algorithm>
#include <variant>

#include "proto/wire.h"

namespace weightmesh {
namespace {

const char* Words(wire::Verdict verdict) {
  switch (verdict) {
    case wire::Verdict::kData:
      return "data";
    case wire::Verdict::kQueued:
      return "queued behind other transfers";
    case wire::Verdict::kWaiting:
      return "not published yet";
    case wire::Verdict::kGone:
      return "GONE";
    case wire::Verdict::kSkipped:
      return "SKIPPED";
    case wire::Verdict::kBusy:
      return "BUSY";
    case wire::Verdict::kDead:
      return "DEAD";
  }
  return "unknown";
}

// Why a pull has no data.
const char* Words(PullEnd end) {
  switch (end) {
    case PullEnd::kLanded:
    case PullEnd::kNoData:     // kPullAnswered says why
    case PullEnd::kCancelled:  // after kPullGivenUp
      return "";
    case PullEnd::kFailed:
      return "the link failed";
    case PullEnd::kNoRoom:
      return "this daemon was busy";
  }
  return "unknown";
}

template <typename Tag>
Digest Other(const Id128<Tag>& id) {
  return Digest{id.high, id.low};
}

// The trace event of an event or action of the core. kind 0: it is of no interest.
struct Traced {
  template <typename Anything>
  TraceEvent operator()(const Anything&) const {
    return {};
  }

  // Of a trainer's round.
  template <typename RoundEvent>
  static TraceEvent OfRound(TraceKind kind, const RoundEvent& event) {
    return {.kind = kind, .attach = event.attach, .round = event.round};
  }
  TraceEvent operator()(const Published& event) const {
    return OfRound(TraceKind::kPublished, event);
  }
  TraceEvent operator()(const PublishSkipped& event) const {
    return OfRound(TraceKind::kPublishSkipped, event);
  }
  TraceEvent operator()(const CollectRequested& event) const {
    return OfRound(TraceKind::kCollects, event);
  }
  TraceEvent operator()(const Deliver& action) const {
    return OfRound(TraceKind::kDelivered, action);
  }
  TraceEvent operator()(const Mixed& event) const { return OfRound(TraceKind::kMixed, event); }

  TraceEvent operator()(const TrainerGone& event) const {
    return {.kind = TraceKind::kLeft, .attach = event.attach};
  }

  TraceEvent operator()(const StartPull& action) const {
    if (action.chunk_bytes != 0) return {};
    const PullRequest& request = action.request;
    return {.kind = TraceKind::kPullBegan,
            .attach = action.attach,
            .round = request.round,
            .segment = request.segment,
            .id = Value(request.request_id),
            .other = Other(request.source)};
  }
  TraceEvent operator()(const PullAnswered& event) const {
    return {.kind = TraceKind::kPullAnswered,
            .id = Value(event.answer.request_id),
            .result = Words(event.answer.verdict)};
  }
  TraceEvent operator()(const CancelPull& action) const {
    return {.kind = TraceKind::kPullGivenUp, .id = Value(action.request_id)};
  }
  TraceEvent operator()(const PullEnded& event) const {
    return {
        .kind = event.end == PullEnd::kLanded ? TraceKind::kPullArrived : TraceKind::kPullFailed,
        .id = Value(event.request_id),
        .result = Words(event.end)};
  }

  TraceEvent operator()(const StartSend& action) const {
    if (action.chunk_bytes != 0) return {};
    return {.kind = TraceKind::kSendBegan,
            .attach = action.attach,
            .round = action.answer.round,
            .segment = action.answer.segment,
            .id = Value(action.send_id),
            .other = Other(action.answer.peer),
            .pull = action.answer.request_id};
  }
  TraceEvent operator()(const SendEnded& event) const {
    return {.kind = TraceKind::kSendEnded,
            .id = Value(event.send_id),
            .result = event.sent ? "" : "failed"};
  }
};

}  // namespace

void Tracer::Record(absl::Time now, const Event& event) {
  if (now < ends_at_) {
    Add(now, std::visit(Traced(), event));
  } else {
    ring_ = {};  // frees the memory
  }
}

void Tracer::Record(absl::Time now, const Action& action) {
  Add(now, std::visit(Traced(), action));
}

void Tracer::Add(absl::Time now, TraceEvent event) {
  if (event.kind == TraceKind{}) return;
  event.at = now;
  ring_[++last_ % ring_.size()] = event;
}

Tracer::Report Tracer::After(absl::Time now, uint64_t after) {
  if (!is_on()) {
    ring_.resize(kEventsKept);
    // One number stays without an event. So whoever asked before a pause finds that something is
    // lost.
    first_ = ++last_ + 1;
  }
  ends_at_ = now + kPatience;
  const uint64_t oldest = last_ >= first_ + ring_.size() ? last_ + 1 - ring_.size() : first_;
  Report report;
  report.last_sequence = last_;
  if (after != 0 && oldest > after + 1) report.lost = oldest - after - 1;
  for (uint64_t k = std::max(oldest, after + 1); k <= last_; ++k) {
    report.events.push_back(ring_[k % ring_.size()]);
  }
  return report;
}

}  // namespace weightmesh
