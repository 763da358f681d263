// What the replicas of a global model say to each other, and its bytes in a datagram. Pure.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "client/src/global/code.h"
#include "client/src/global/record.h"

namespace weightmesh::client::global {

using PeerId = uint64_t;  // the low half of a replica's id

struct Message {
  enum class Kind : uint8_t {
    kHello,    // only the datagram's flags
    kUpdate,   // to the owner. Its sender has `version`.
    kStep,     // from the owner. It follows `version`, and holds the updates of `tags`.
    kRequest,  // for all that follows `version`. `tags`: the sender's open update.
    kVersion,  // the sender has `version`. It also ends each answer that is no copy.
    kCopy,     // the values of `version`, and their `record`. `detail`: milliseconds of a step
    kVote,     // of `consensus`. `steps`: the sender's progress. `detail`: its digest, or 0.
  };
  enum Flag : uint8_t {
    kIsSet = 1,          // kUpdate: the script has set weights, and others may do so at that step
    kPausesUpdates = 1,  // kHello: no exchange should wait for the sender, until its next update
    kQuantized = 1,      // kRequest; in kCopy the values are quantized
    kNeedsCopy = 2,      // kRequest: the sender's values are quantized
    kIsMerge = 2,        // kUpdate: it leads from `version` to a branch that has lost
    kHasRoom = 4,        // kRequest: the sender's link carries several answers at a time
    kWantsUpdate = 4,    // kVersion, kCopy: that of `tags` is lost, so send it again
    kIsAnswer = 8,       // kHello, kVersion, kVote: it needs none
  };

  bool Has(const Tag& tag) const {
    return std::ranges::any_of(
        tags, [&](const Tag& own) { return own.sender == tag.sender && own.number == tag.number; });
  }
  // Whether the segment's record has settled the fate of any update of `tags`.
  bool IsSettledBy(const Record& recorded) const {
    return std::ranges::any_of(tags,
                               [&](const Tag& tag) { return recorded.HasSettled(tag, since); });
  }
  bool is_sum() const { return !senders.empty(); }
  bool Is(Flag flag) const { return (flags & flag) != 0; }

  Kind kind = Kind::kHello;
  uint8_t flags = 0;
  uint32_t segment = 0;
  Version version = {};
  std::vector<Tag> tags = {};
  uint64_t step = 0;       // kUpdate, kStep: of the run. kHello: its sender calls a consensus there
  uint64_t steps = 0;      // kUpdate, kStep: how many of a replica are in it, summed over `tags`.
                           // kVersion, kCopy: the sender's Context::latency, in milliseconds
  uint64_t consensus = 0;  // the consensus that it belongs to; 0: none
  uint64_t detail = 0;     // kUpdate: how many replicas the consensus has. In a step or a sum with
                           // kSpike: the `since` of the oldest update that has a spike
  uint64_t since = 0;      // kUpdate, kRequest: the Version::training at which the update has begun
  float reach = 0;         // kUpdate: the largest usual move of any piece, as a root mean square
  SharedCode code = {};
  std::shared_ptr<const Record> record = {};

  // A kUpdate of a delegate is a *sum*: the mean of `weight` updates. Others have had no values.
  uint32_t weight = 1;
  std::vector<uint32_t> senders = {};  // by tag: the low half of a PeerId
  std::vector<float> spreads = {};     // by piece: their mean length, over the length of their mean
};

// The version that a step leads to.
Version After(const Message& step);
uint64_t HashOf(std::span<const float> values);

struct Datagram {
  bool is_slow = false;  // its sender owns nothing, and nobody waits for it
  std::vector<Message> messages = {};
  bool is_quantized = false;  // its sender has joined, and owns nothing until its model is exact
};

constexpr size_t kDatagramHeaderBytes = 9;
// Of a message without its lists and its code.
constexpr size_t kMessageHeaderBytesMax = 128;

size_t BytesMax(const Message& message);
size_t DatagramBytesMax(const Layout& layout);

// Returns the size. REQUIRES: `to` has room for the header, and for BytesMax of each message.
size_t WriteDatagram(const Datagram& datagram, uint64_t lineage, std::span<uint8_t> to);
// Nothing if the bytes are damaged, of another lineage, or do not fit the layout.
std::optional<Datagram> ReadDatagram(std::span<const uint8_t> bytes, uint64_t lineage,
                                     const Layout& layout);

}  // namespace weightmesh::client::global
