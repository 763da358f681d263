// Congestion control for the *datagrams* that replicas send each other, which carry the updates to
// their shared model. In each *turn*, one pass over its queue, the sender counts the datagrams in
// flight, and asks which of the waiting ones may leave.
//
// A *lane* is a send window for the receivers (*readers*) behind one bottleneck. Each *locality*
// has two: this machine, this site (the machines that share an uplink) and the other sites. The
// second lane takes the readers whose datagrams wait much longer than those of the others in their
// locality, so that one slow reader does not block the rest.
#include "daemon/core/mail/lanes.h"

#include <algorithm>

namespace weightmesh {
namespace {

// How many recent delays define "normal". Fewer would be dominated by one receiver's burst.
constexpr size_t kLaneWaitsMax = 32;
// A reader is slow after this many more long delays than normal ones. One lost packet causes fewer.
constexpr int kSlownessOfSlow = 6;
constexpr int kSlownessMax = 2 * kSlownessOfSlow;
// A busy processor alone causes delays of this size, so they never count as long.
constexpr absl::Duration kLaneJitter = absl::Milliseconds(15);
// The longest delay fades over this many datagrams. Failure detection waits for it, so it is
// capped: otherwise one pause would hide later deaths.
constexpr int kLongestDelayDatagrams = 64;
constexpr absl::Duration kLongestDelayMax = absl::Seconds(2);

}  // namespace

// Tells each window how many replicas send through its bottleneck. The replicas of this machine
// share its link into the site, and those of this site share its uplink. All replicas but the
// reader share the link of a slow reader.
void Lanes::SetReplicas(const std::array<uint32_t, kLocalities>& replicas) {
  uint32_t replicas_so_far = 0;
  for (size_t locality = 0; locality < kLocalities; ++locality) {
    lanes_[locality][0].window.set_senders(replicas_so_far);
    replicas_so_far += replicas[locality];
  }
  for (auto& [usual, slow] : lanes_) slow.window.set_senders(replicas_so_far - 1);
}

void Lanes::SetShared(bool is_shared) {
  for (auto& pair : lanes_) {
    for (Lane& lane : pair) lane.window.set_is_shared(is_shared);
  }
}

void Lanes::BeginTurn(absl::Time now) {
  now_ = now;
  ++turn_;
  for (auto& pair : lanes_) {
    for (Lane& lane : pair) lane.bytes = lane.datagrams = 0;
  }
}

// Counts a datagram in flight against its lane. One that is stuck at its reader is not counted, or
// it would block the other readers. That reader gets no more in this turn.
void Lanes::Count(Reader* reader, uint64_t bytes, absl::Time sent_at) {
  Lane& lane = LaneOf(*reader);
  if (now_ > sent_at + lane.window.HeldUpAfter(reader->round_trip)) {
    reader->held_up_in = turn_;
    return;
  }
  lane.bytes += bytes;
  ++lane.datagrams;
}

bool Lanes::Admit(Reader* reader, uint64_t bytes) {
  if (reader->held_up_in == turn_) return false;
  Lane& lane = LaneOf(*reader);
  if (!lane.window.HasRoom(lane.datagrams, lane.bytes)) {
    lane.full_at = now_;
    return false;
  }
  Count(reader, bytes, now_);
  return true;
}

void Lanes::Confirmed(Reader* reader, uint64_t bytes, absl::Time sent_at, absl::Time now) {
  Lane& lane = LaneOf(*reader);
  // The last argument says that the window has held a datagram back since this one left.
  lane.window.Confirmed(bytes, now - sent_at, reader->round_trip, lane.full_at >= sent_at);
  longest_delay_ -= longest_delay_ / kLongestDelayDatagrams;
  longest_delay_ = std::clamp(now - sent_at, longest_delay_, kLongestDelayMax);
  ClassifySpeed(reader, std::max(now - sent_at - reader->round_trip, absl::ZeroDuration()));
}

// Moves a reader between the usual lane and the slow one. Its `slowness` rises with each delay far
// above the normal one, and falls with each near it. The normal delay is the 33rd percentile and
// not the median, because half of the readers may be in another site that the user has not named.
void Lanes::ClassifySpeed(Reader* reader, absl::Duration wait) {
  std::deque<absl::Duration>& waits = waits_[reader->locality];
  if (waits.size() == kLaneWaitsMax) waits.pop_front();
  waits.push_back(wait);
  std::array<absl::Duration, kLaneWaitsMax> sorted;
  const size_t third_index = waits.size() / 3;
  const auto end = std::copy(waits.begin(), waits.end(), sorted.begin());
  std::nth_element(sorted.begin(), sorted.begin() + third_index, end);
  const absl::Duration usual = sorted[third_index] + kLaneJitter;
  if (wait > 3 * usual) {
    reader->slowness = std::min(reader->slowness + 1, kSlownessMax);
  } else if (wait < 1.5 * usual) {
    reader->slowness = std::max(reader->slowness - 1, 0);
  }
  // A slow reader stays slow until its count is back at 0, so that it does not flip between lanes.
  reader->is_slow = reader->slowness >= (reader->is_slow ? 1 : kSlownessOfSlow);
}

}  // namespace weightmesh
