// Limits how many *segments* (slices) of the shared model a replica requests at once. A reply is a
// few small outer steps, or a large *copy* of the segment.
//
// Two kinds of replica request much. One that is *left out* has a far slower link than the others.
// A joiner first fetches 8-bit copies (kQuantized), and may then train while it fetches the exact
// ones (kRefining).
#include "client/src/sync/global/repair/request_window.h"

#include <algorithm>

namespace weightmesh::client::global {
namespace {

// Copies from many sources at once would overrun a slow link, so the window grows only while
// replies take less than this. A joiner that does not train yet allows more time: it has nothing
// else on its link, and its copies queue behind the run's traffic at their sources.
constexpr double kQuickCopySeconds = 0.5;
constexpr double kQuickFirstCopySeconds = 2;
// Copies queue behind the run's updates and steps, whose number in flight grows with the model. So
// the window has one more request for this many segments, which gives copies about half of the
// link.
constexpr size_t kSegmentsPerExactRequest = 128;
constexpr size_t kSegmentsPerQuantizedRequest = 16;

}  // namespace

// How many requests may be open. A slow link starts with one copy at a time, because several would
// take so long that the daemon would consider them hung. So does a joiner that trains, whose steps
// queue behind the copies.
size_t RequestWindow::Limit() const {
  // This is 1 while `adaptive_limit_` is at its minimum.
  const size_t small_window = adaptive_limit_ + 1 - kRequestsMin;
  if (context_.is_left_out()) return small_window;
  const size_t adaptive = precision_ == Precision::kRefining ? small_window : adaptive_limit_;
  const size_t segments_per_request =
      precision_ == Precision::kQuantized ? kSegmentsPerQuantizedRequest : kSegmentsPerExactRequest;
  return adaptive + context_.model.layout().count() / segments_per_request;
}

double RequestWindow::FastReplySeconds() const {
  if (!is_joining()) return context_.FastReplySeconds();
  return precision_ == Precision::kQuantized ? kQuickFirstCopySeconds : kQuickCopySeconds;
}

// A fast reply raises the limit by one. A slow one lowers it, and marks the link as congested.
void RequestWindow::Close(uint32_t segment, bool adapts_limit) {
  const auto request = requested_at_.extract(segment);
  if (request.empty()) return;
  const double seconds = context_.now - request.mapped();
  const bool is_fast = seconds < FastReplySeconds();
  congested_until_ = is_fast ? 0 : context_.now + std::min(2 * seconds, context_.ReplyTimeout());
  if (!adapts_limit) return;
  adaptive_limit_ =
      std::clamp(is_fast ? adaptive_limit_ + 1 : adaptive_limit_ - 1, kRequestsMin, kRequestsMax);
}

// Steps are small, so a few fast replies with steps do not show that more copies would fit.
void RequestWindow::CloseWithSteps(uint32_t segment, size_t demand) {
  Close(segment, /*adapts_limit=*/!is_joining() && demand >= Limit());
}

// A slow link's timeout allows for an exact copy, so a quantized one gets less time.
void RequestWindow::CancelOverdue() {
  const bool is_shorter = precision_ == Precision::kQuantized && context_.is_left_out();
  const double timeout = context_.ReplyTimeout() * (is_shorter ? kQuantizedCopyBits / 32.0 : 1);
  for (const uint32_t segment : round_robin_.Next(requested_at_)) {
    if (context_.IsOverdue(requested_at_[segment], timeout)) Cancel(segment);
  }
}

void RequestWindow::BackOff() {
  requested_at_.clear();
  congested_until_ = context_.now + context_.ReplyTimeout();
  ShrinkToMinimum();
}

}  // namespace weightmesh::client::global
