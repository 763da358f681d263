// WireMessage: the one layout in which all messages of message.h are serialized.
//
// Released libraries read this layout, so it cannot change. Its generic fields mean different
// things in different types of message. Only message.cc and the fuzzer use it; the protocol works
// with the typed structs. wire_message.cc has the mapping between the two.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "client/src/global/message.h"

namespace weightmesh::client::global {

struct WireMessage {
  // In the order of the alternatives of Message.
  enum class Kind : uint8_t { kHello, kUpdate, kStep, kRequest, kVersion, kCopy, kVote };

  bool is_sum() const { return !senders.empty(); }

  Kind kind = Kind::kHello;
  uint8_t flags = 0;
  uint32_t segment = 0;
  Version version = {};
  std::vector<Tag> tags = {};
  uint64_t step = 0;
  uint64_t amount = 0;  // local steps, a latency or a vote's progress
  uint64_t consensus = 0;
  uint64_t detail = 0;  // a number of members, a spike's beginning, a step's duration or a digest
  uint64_t began_at = 0;
  float reach = 0;
  SharedCode code = {};
  std::shared_ptr<const Record> record = {};
  uint32_t weight = 1;
  std::vector<uint32_t> senders = {};
  std::vector<float> spreads = {};
};

WireMessage ToWire(const Message& message);
// Ignores the fields and flags that the message's type does not have. REQUIRES: `kind` is valid.
Message FromWire(WireMessage wire);

}  // namespace weightmesh::client::global
