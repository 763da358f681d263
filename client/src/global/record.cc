// Keeps track of which updates one segment of the global model contains (record.h). For each sender
// it stores only the number of the last settled update, which suffices because a sender has one
// open update at a time. The senders that were seen longest ago are forgotten to bound the size.
#include "client/src/global/record.h"

#include <algorithm>
#include <cmath>
#include <functional>

#include "proto/invariant.h"

namespace weightmesh::client::global {

const Record::Sender* Record::Find(uint32_t sender) const {
  const auto found = std::ranges::lower_bound(senders, sender, {}, &Sender::id);
  return found != senders.end() && found->id == sender ? &*found : nullptr;
}

bool Record::HasSettled(const Tag& tag, uint64_t since) const {
  const Sender* const sender = Find(tag.sender);
  return sender != nullptr ? tag.number <= sender->last : since < forgotten_at;
}

void Record::Add(std::span<const Tag> tags) {
  for (const Tag& tag : tags) {
    auto found = std::ranges::lower_bound(senders, tag.sender, {}, &Sender::id);
    if (found == senders.end() || found->id != tag.sender) found = senders.insert(found, Sender{});
    const uint32_t included = std::max(found->included + std::min(tag.count, 1U), tag.count);
    *found = {tag.sender, tag.number, included, version.training};
  }
  fullest_step = std::max(fullest_step, static_cast<uint32_t>(tags.size()));
  while (senders.size() > std::min(2 * fullest_step + kSpareSenders, kSendersMax)) {
    const auto oldest = std::ranges::min_element(senders, {}, &Sender::seen_at);
    forgotten_at = std::max(forgotten_at, oldest->seen_at);
    senders.erase(oldest);
  }
  WEIGHTMESH_INVARIANT(std::ranges::is_sorted(senders, {}, &Sender::id));
}

uint32_t Record::MostMissingFrom(const Record& other) const {
  uint32_t most = 0;
  for (const Sender& own : senders) {
    const Sender* const found = other.Find(own.id);
    if (found == nullptr && own.seen_at <= other.forgotten_at) continue;
    most = std::max(most, own.included - std::min(own.included, found ? found->included : 0));
  }
  return most;
}

uint64_t Record::LastReset() const {
  uint64_t last = 0;
  for (const Piece& piece : pieces) last = std::max(last, piece.reset_at);
  return last;
}

bool Record::IsValid() const {
  const auto has_peak = [](const Piece& piece) { return std::isfinite(piece.peak); };
  return senders.size() <= kSendersMax && fullest_step <= kTagsMax &&
         std::ranges::all_of(pieces, has_peak) &&
         std::ranges::adjacent_find(senders, std::greater_equal(), &Sender::id) == senders.end();
}

}  // namespace weightmesh::client::global
