// RequestWindow: congestion control for a replica that fetches missing *segments* (slices) of the
// shared model. It tracks the open requests, at most one for each segment, and limits their number.
// The limit grows while replies are fast, and shrinks when they are slow. It has no clock or I/O.
#pragma once

#include <cmath>
#include <cstdint>
#include <map>

#include "client/src/sync/global/repair/precision.h"
#include "client/src/sync/global/state/context.h"
#include "client/src/sync/global/state/round_robin.h"

namespace weightmesh::client::global {

class RequestWindow {
 public:
  // The limits of the adaptive window. The lower one keeps a link busy despite the round trip. The
  // upper one bounds the memory of the copies that are under way.
  static constexpr size_t kRequestsMin = 3;
  static constexpr size_t kRequestsMax = 128;

  // Both must outlive this. `precision` is that of the replica's requests, and may change.
  RequestWindow(const Context* context, const Precision* precision)
      : context_(*context), precision_(*precision) {}

  // How many requests may be open.
  size_t Limit() const;
  size_t open_count() const { return requested_at_.size(); }
  bool IsOpen(uint32_t segment) const { return requested_at_.contains(segment); }
  // Whether a recent reply was slow, and whether the last one was.
  bool is_congested() const { return context_.now < congested_until_; }
  bool was_last_reply_slow() const { return congested_until_ != 0; }

  void Open(uint32_t segment) { requested_at_[segment] = context_.now; }
  // Reopens a request that has timed out, so that its reply counts as slow.
  void ReopenIfExpired(uint32_t segment) { requested_at_.try_emplace(segment, -INFINITY); }
  // Ends a request whose reply was a copy of the segment, and adapts the limit to its duration.
  void CloseWithCopy(uint32_t segment) { Close(segment, /*adapts_limit=*/true); }
  // The same for a reply with outer steps. Those are small, so they adapt the limit only outside a
  // join, and if `demand`, the number of segments that need a request, fills the window.
  void CloseWithSteps(uint32_t segment, size_t demand);
  // This and CancelOverdue end requests without measuring them.
  void Cancel(uint32_t segment) { requested_at_.erase(segment); }
  // Checks only one batch of the open requests in each call.
  void CancelOverdue();

  void ShrinkToMinimum() { adaptive_limit_ = kRequestsMin; }
  // Cancels all requests, and starts again as on a congested link.
  void BackOff();

 private:
  // A replica that is left out for its slow link takes quantized values, too, but is no joiner.
  bool is_joining() const { return precision_ != Precision::kExact && !context_.is_left_out(); }
  double FastReplySeconds() const;  // a reply that takes this long or longer is slow
  void Close(uint32_t segment, bool adapts_limit);

  const Context& context_;
  const Precision& precision_;
  std::map<uint32_t, double> requested_at_;  // by segment
  RoundRobin round_robin_;                   // over requested_at_
  size_t adaptive_limit_ = kRequestsMin + 1;
  double congested_until_ = 0;  // 0 after a fast reply
};

}  // namespace weightmesh::client::global
