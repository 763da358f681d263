// Accounts for the datagrams in flight through each bottleneck, and moves receivers that are much
// slower than the rest into a separate lane (lanes.h). A receiver is judged by how long its
// datagrams wait beyond the round trip, compared with the other receivers in its locality.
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

// The replicas of a machine share its link, and those of a site its uplink. All replicas share the
// link of a slow reader.
void Lanes::SetReplicas(const std::array<uint32_t, kLocalities>& replicas) {
  uint32_t nearer = 0;
  for (size_t locality = 0; locality < kLocalities; ++locality) {
    lanes_[locality][0].window.set_senders(nearer);
    nearer += replicas[locality];
  }
  for (auto& [usual, slow] : lanes_) slow.window.set_senders(nearer - 1);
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

// A datagram that is stuck at its reader no longer fills the window. That reader gets no more
// meanwhile.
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
  lane.window.Confirmed(bytes, now - sent_at, reader->round_trip, lane.full_at >= sent_at);
  longest_delay_ -= longest_delay_ / kLongestDelayDatagrams;
  longest_delay_ = std::clamp(now - sent_at, longest_delay_, kLongestDelayMax);
  ClassifySpeed(reader, std::max(now - sent_at - reader->round_trip, absl::ZeroDuration()));
}

// The normal delay is the lowest third's, not the median, because half of the readers may be in
// another site that has no name.
void Lanes::ClassifySpeed(Reader* reader, absl::Duration wait) {
  std::deque<absl::Duration>& waits = waits_[reader->locality];
  if (waits.size() == kLaneWaitsMax) waits.pop_front();
  waits.push_back(wait);
  std::array<absl::Duration, kLaneWaitsMax> sorted;
  const size_t third = waits.size() / 3;
  std::nth_element(sorted.begin(), sorted.begin() + third,
                   std::copy(waits.begin(), waits.end(), sorted.begin()));
  const absl::Duration usual = sorted[third] + kLaneJitter;
  const int change = wait > 3 * usual ? 1 : wait < 1.5 * usual ? -1 : 0;
  reader->slowness = std::clamp(reader->slowness + change, 0, kSlownessMax);
  reader->is_slow = reader->slowness >= (reader->is_slow ? 1 : kSlownessOfSlow);
}

}  // namespace weightmesh
