// Keeps track of which updates one segment of the model contains, so that an update which is sent
// twice is applied only once.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// A Tag names an update by its sender and a sequence number. The update is *settled* once an outer
// step has included or dropped it. A sender has only one unsettled update at a time, so the record
// needs just the last settled number of each sender. To bound its size, it forgets the senders that
// it has not seen for the longest time. Times are values of the logical clock Version::training.
#include "client/src/sync/global/format/record.h"

#include <algorithm>
#include <cmath>
#include <functional>

#include "proto/invariant.h"

namespace weightmesh::client::global {

const Record::Sender* Record::Find(uint32_t sender) const {
  const auto found = std::ranges::lower_bound(senders, sender, {}, &Sender::id);
  return found != senders.end() && found->id == sender ? &*found : nullptr;
}

// `since` is when the update's training began. An unknown sender may be one that was forgotten. So
// its update counts as settled if it began before that could happen, lest it be applied twice.
bool Record::HasSettled(const Tag& tag, uint64_t since) const {
  const Sender* const sender = Find(tag.sender);
  return sender != nullptr ? tag.number <= sender->last : since < forgotten_at;
}

// Enters the updates of one outer step, and then forgets the oldest senders beyond the limit.
void Record::Add(std::span<const Tag> tags) {
  for (const Tag& tag : tags) {
    auto found = std::ranges::lower_bound(senders, tag.sender, {}, &Sender::id);
    if (found == senders.end() || found->id != tag.sender) found = senders.insert(found, Sender{});
    // Tag::count is 0 for a dropped update, and 1 for an included one. A larger count comes with an
    // update that restores several dropped ones, and is the sender's new total.
    const uint32_t added = tag.count != 0 ? 1 : 0;
    const uint32_t included = std::max(found->included + added, tag.count);
    *found = {
        .id = tag.sender, .last = tag.number, .included = included, .seen_at = version.training};
  }
  fullest_step = std::max(fullest_step, static_cast<uint32_t>(tags.size()));
  const uint32_t senders_max = std::min(2 * fullest_step + kSpareSenders, kSendersMax);
  while (senders.size() > senders_max) {
    const auto oldest = std::ranges::min_element(senders, {}, &Sender::seen_at);
    forgotten_at = std::max(forgotten_at, oldest->seen_at);
    senders.erase(oldest);
  }
  WEIGHTMESH_INVARIANT(std::ranges::is_sorted(senders, {}, &Sender::id));
}

// The largest number of updates of any one sender that this record includes and `other` does not.
// After a network partition, this shows how much training a switch to `other` would lose.
uint32_t Record::MostMissingFrom(const Record& other) const {
  uint32_t most = 0;
  for (const Sender& own : senders) {
    const Sender* const found = other.Find(own.id);
    const bool may_be_forgotten = found == nullptr && own.seen_at <= other.forgotten_at;
    if (may_be_forgotten) continue;
    const uint32_t included_there = found != nullptr ? found->included : 0;
    if (own.included > included_there) most = std::max(most, own.included - included_there);
  }
  return most;
}

// When any tensor of the segment was last rolled back to weights that the scripts have loaded.
uint64_t Record::LastReset() const {
  uint64_t last = 0;
  for (const Piece& piece : pieces) last = std::max(last, piece.reset_at);
  return last;
}

// Checks a record that has come from the network.
bool Record::IsValid() const {
  const auto has_finite_peak = [](const Piece& piece) { return std::isfinite(piece.peak); };
  const bool do_ids_ascend =
      std::ranges::adjacent_find(senders, std::greater_equal(), &Sender::id) == senders.end();
  return senders.size() <= kSendersMax && fullest_step <= kTagsMax && do_ids_ascend &&
         std::ranges::all_of(pieces, has_finite_peak);
}

}  // namespace weightmesh::client::global
