// Flow control for one replica's pulls in a gossip round. The replica must *pull* (request) every
// segment of the model from some peer, its *source*. A *row* is one such pull. Asking for all at
// once would overflow the queues of the network.
//
// So each source has a queue of rows, and a row starts, in the order of the round, when HasRoom
// allows it. This file also times the round, separately for *near* sources and for *far* ones,
// which are in another site, behind a shared uplink.
//
// Each round starts with Begin, and then Admit for each row. The owner reports every change of a
// pull's state by Change, and its success by Landed. Whenever room may have come free, it calls
// TakeNext until that returns nothing.
//
// A pull's Use is kNone before it is requested and after its end, kWaiting while its source has not
// published its weights, and otherwise kInFlight. in_flight_ and bytes_in_flight_ count only the
// last kind, so a late source takes no room from the others. A Source's `pulls` and `bytes` count
// both kinds. sources_ is indexed by a replica's number in the run, and active_ lists those of this
// round. Each queue is a linked list from Source::first to `last` through queued_, where `place` is
// a row's position in the round's order. meter_ measures rate(), the bytes a second from all
// sources. WindowBytes is what must be in flight to keep a link busy.
#include "daemon/core/sink/pull_window.h"

#include <algorithm>
#include <utility>

namespace weightmesh {
namespace {

// However large the segments are, this many pulls fit for one source, and for all together. So one
// can move while the next is asked for.
constexpr uint32_t kPullsOfSourceMin = 2;
constexpr uint32_t kPullsMin = 4;

}  // namespace

// The segment with which all replicas begin their pulls in `round`. It varies, so that all segments
// are exchanged equally often even if only a part of each round arrives. Steps of the golden ratio
// leave the most even gaps, so it is floor(frac((round - 1) * golden ratio) * segments).
uint32_t FirstSegmentOf(Round round, uint32_t segments) {
  constexpr uint64_t kGoldenRatio = 0x9e3779b97f4a7c15;               // its fraction, times 2^64
  const uint64_t fraction = (Value(round) - 1) * kGoldenRatio >> 32;  // in units of 2^-32
  return static_cast<uint32_t>(fraction * segments >> 32);
}

PullWindow::PullWindow(const Run* run, StepContext* context,
                       const std::vector<uint64_t>* segment_bytes)
    : run_(run),
      context_(context),
      segment_bytes_(segment_bytes),
      is_moving_(segment_bytes->size() * run->config().peers * kBuffersPerPeer),
      queued_(segment_bytes->size() * run->config().peers) {}

// `view` lists the round's replicas with their sites, and `own` is this replica's number. Pulls
// that cannot end by `hard_deadline` are held back.
void PullWindow::Begin(absl::Time hard_deadline, const RoundView* view, uint32_t own) {
  view_ = view;
  own_ = own;
  has_sites_ = view->SiteOf(own, own) != SourceSite::kNoSites;
  for (uint32_t source : active_) sources_[source] = Source{};
  active_.clear();
  sources_.resize(run_->roster_size());
  next_place_ = 0;
  busy_time_ = absl::ZeroDuration();
  hard_deadline_ = hard_deadline;
  near_ = far_ = {};
}

// Returns true if `row` may be requested at once. Otherwise it is queued.
bool PullWindow::Admit(uint32_t row, uint32_t source) {
  Source& from = sources_[source];
  if (!from.is_active) {
    from.is_active = true;
    active_.push_back(source);
    from.is_far = view_->SiteOf(source, own_) == SourceSite::kOther;
    ++GroupOf(from).active;
    longest_round_trip_.reset();
  }
  if (from.first == kNoRow && HasRoom(row, source)) return true;
  // Append the row to the source's queue.
  queued_[row] = {kNoRow, next_place_++};
  if (from.first == kNoRow) {
    from.first = row;
  } else {
    queued_[from.last].next = row;
  }
  from.last = row;
  ++rows_queued_;
  return false;
}

// Of the rows at the heads of the queues, takes the earliest one that has room.
std::optional<uint32_t> PullWindow::TakeNext() {
  if (rows_queued_ == 0) return std::nullopt;
  std::optional<uint32_t> best;
  for (uint32_t source : active_) {
    const uint32_t row = sources_[source].first;
    if (row == kNoRow) continue;
    if (best.has_value() && queued_[sources_[*best].first].place < queued_[row].place) continue;
    if (HasRoom(row, source)) best = source;
  }
  return best.has_value() ? TakeQueued(*best) : std::nullopt;
}

// Takes the first row out of one source's queue, whether there is room or not.
std::optional<uint32_t> PullWindow::TakeQueued(uint32_t source) {
  Source& from = sources_[source];
  if (from.first == kNoRow) return std::nullopt;
  --rows_queued_;
  return std::exchange(from.first, queued_[from.first].next);
}

// Whether `row` may start now. A small amount always may. Beyond that it must be able to end by the
// deadline. Then a source's first pull may start, and further ones if they fit both the window of
// all sources and that of this source's link.
bool PullWindow::HasRoom(uint32_t row, uint32_t source) {
  const Source& from = sources_[source];
  const uint64_t source_bytes = from.bytes + BytesOf(row);
  const uint64_t total_bytes = bytes_in_flight_ + BytesOf(row);
  if (std::max(source_bytes, total_bytes) <= kWindowBytesMin) return true;
  // Pulls share the link. Too many at once would all miss the deadline, and delay the next round.
  const double seconds_left = absl::ToDoubleSeconds(hard_deadline_ - context_->now());
  const bool is_rate_known = rate() > 0;
  const bool would_be_late =
      is_rate_known && static_cast<double>(total_bytes) > rate() * seconds_left;
  if (would_be_late && in_flight_ > 0) return false;  // one pull may always try
  if (from.pulls == 0) return true;
  if (in_flight_ >= kPullsMin && total_bytes > meter_.WindowBytes(LongestRoundTrip())) return false;
  const NodeId node = run_->MemberAt(source).node;
  return from.pulls < kPullsOfSourceMin ||
         source_bytes <= context_->link(node).inbound.WindowBytes(context_->LeastRoundTrip(node));
}

absl::Duration PullWindow::LongestRoundTrip() {
  if (longest_round_trip_.has_value()) return *longest_round_trip_;
  absl::Duration longest;
  for (uint32_t source : active_) {
    longest = std::max(longest, context_->LeastRoundTrip(run_->MemberAt(source).node));
  }
  return longest_round_trip_.emplace(longest);
}

// Takes the pull out of the counts for its old use, and adds it to those for its new one. A Group
// is all near sources, or all far ones. A *busy time* is the time with a pull in flight.
void PullWindow::Change(uint32_t row, uint32_t source, Use before, Use after) {
  Source& from = sources_[source];
  Group& group = GroupOf(from);
  const uint64_t bytes = BytesOf(row);
  if (before == Use::kNone) {
    if (from.pulls == 0) ++group.with_pulls;
    ++from.pulls;
    from.bytes += bytes;
  } else if (before == Use::kWaiting) {
    --from.waiting;
  } else {  // kInFlight
    --in_flight_;
    --group.in_flight;
    if (in_flight_ == 0) busy_time_ += context_->now() - busy_since_;
    if (group.in_flight == 0) group.busy_time += context_->now() - group.busy_since;
    bytes_in_flight_ -= bytes;
  }
  if (after == Use::kNone) {
    --from.pulls;
    if (from.pulls == 0) --group.with_pulls;
    from.bytes -= bytes;
  } else if (after == Use::kWaiting) {
    ++from.waiting;
  } else {  // kInFlight
    if (in_flight_ == 0) busy_since_ = context_->now();
    if (group.in_flight == 0) group.busy_since = context_->now();
    ++in_flight_;
    ++group.in_flight;
    bytes_in_flight_ += bytes;
  }
}

// This and TransferEnded feed the rate meters. is_moving_ makes each transfer count exactly once. A
// row has two buffers, because a late transfer may outlive its round.
void PullWindow::TransferBegan(uint32_t row, uint32_t buffer, LinkStatistics* link) {
  if (std::exchange(is_moving_[row * kBuffersPerPeer + buffer], 1) == 1) return;
  link->inbound.Begin(context_->now(), BytesOf(row));
  meter_.Begin(context_->now(), BytesOf(row));
}

void PullWindow::TransferEnded(uint32_t row, uint32_t buffer, bool landed, LinkStatistics* link) {
  if (std::exchange(is_moving_[row * kBuffersPerPeer + buffer], 0) == 0) return;
  link->inbound.End(context_->now(), BytesOf(row), landed);
  meter_.End(context_->now(), BytesOf(row), landed);
}

// All data of a pull from `source` has arrived.
void PullWindow::Landed(uint32_t source) {
  Source& from = sources_[source];
  from.landed_at = context_->now();
  if (from.pulls > 0 || from.first != kNoRow) return;
  Group& group = GroupOf(from);
  // This source has sent everything. The median is reached when as many have ended as still work.
  ++group.ended;
  if (group.ended >= group.with_pulls) {
    group.median_ended_at = std::min(group.median_ended_at, from.landed_at);
  }
}

// When half of the sources had sent everything, or InfiniteFuture until then. The owner gives up on
// sources that take much longer. With sites it must hold for both groups, because the uplink sets
// the pace of a round.
absl::Time PullWindow::median_source_ended_at() const {
  if (!has_sites_) return near_.median_ended_at;
  if (near_.active == 0) return far_.median_ended_at;
  return std::max(near_.median_ended_at, far_.median_ended_at);
}

}  // namespace weightmesh
