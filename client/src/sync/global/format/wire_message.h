// WireMessage: the one generic struct through which all messages of the sync protocol (message.h)
// are serialized. ToWire and FromWire convert between it and the typed messages.
//
// Replicas sync the model in slices called *segments*. They send an *update* (their change to a
// segment), a *step* (the averaged result), a *request* for what they have missed, their *version*
// of a segment, a *copy* of its values, a *vote* (a digest of their weights after an exact
// average), or a *hello* (a heartbeat).
//
// Released libraries read this layout, so it cannot change. Its generic fields mean different
// things in different types of message. Only message.cc and the fuzzer use it, and the protocol
// works with the typed structs.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "client/src/sync/global/format/message.h"

namespace weightmesh::client::global {

struct WireMessage {
  // In the order of the alternatives of Message.
  enum class Kind : uint8_t { kHello, kUpdate, kStep, kRequest, kVersion, kCopy, kVote };

  // Whether this update is the mean of several replicas' updates.
  bool is_sum() const { return !senders.empty(); }

  Kind kind = Kind::kHello;
  uint8_t flags = 0;  // the typed message's booleans, as wire_message.cc assigns them
  uint32_t segment = 0;
  Version version = {};        // of the sender's segment; in a step, the version that it applies to
  std::vector<Tag> tags = {};  // the ids of the updates that the message holds or asks about
  uint64_t step = 0;           // a training step of the run
  // In an update or a step: its optimizer steps. In a version or a copy: the sender's latency in
  // milliseconds. In a vote: a progress counter.
  uint64_t amount = 0;
  uint64_t consensus = 0;  // the id of the exact average that it belongs to, or 0
  // In an update for an exact average: the number of members. In another update or a step: when an
  // abnormally large update in it began. In a copy: the milliseconds of a training step. In a vote:
  // the digest.
  uint64_t detail = 0;
  uint64_t began_at = 0;  // the Version::training at which an update's training began
  float normal_rms = 0;   // the size of the sender's largest normal update, for clipping outliers
  float samples = 0;      // as in UpdateMessage
  SharedCode code = {};   // the quantized values of an update, a step or a copy
  std::shared_ptr<const Record> record = {};  // in a copy: which updates the values contain
  // Only the mean of several updates has these three. They are as in UpdateMessage.
  uint32_t weight = 1;
  std::vector<uint32_t> senders = {};
  std::vector<float> spreads = {};
};

WireMessage ToWire(const Message& message);
// Ignores the fields and flags that the message's type does not have. REQUIRES: `kind` is valid.
Message FromWire(WireMessage wire);

}  // namespace weightmesh::client::global
