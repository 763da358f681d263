// Converts the typed messages of the sync protocol to and from WireMessage, the one generic struct
// in which they are all serialized. Released libraries read that layout, so the mapping cannot
// change. `client_global_wire_test` pins the resulting bytes.
//
// Replicas sync the model in slices called *segments*, with these messages:
//
//   hello    a heartbeat
//   update   one replica's change to a segment
//   step     the averaged result, which every replica applies
//   request  asks for the steps that the sender has missed
//   version  announces the sender's version of a segment, or ends the reply to a request
//   copy     all values of a segment
//   vote     a digest of the sender's weights after an exact average (a *consensus*)
//
// Each Fill below writes one type's fields, and FromWire reads them back. The generic fields
// `amount` and `detail` have another meaning in each type.
// Several fields name updates by their *tag*, which is a sender and a sequence number. An *open*
// update is one whose step has not come back yet.
#include "client/src/sync/global/format/wire_message.h"

#include <utility>

namespace weightmesh::client::global {
namespace {

using Kind = WireMessage::Kind;

// The bits of WireMessage::flags. Different types of message reuse the same bits. They mean:
// - kPausesUpdates: nobody should wait for the sender's updates for now.
// - kSetsWeights: the script has overwritten the weights, so the change is no training.
// - kIsMerge: the change is training that was done apart during a network partition.
// - kQuantized: 8-bit values will do (request), or the values have 8 bits (copy).
// - kNeedsCopy: the sender has only 8-bit values, so steps would not help it.
// - kHasRoom: the sender's link can carry several replies at a time.
// - kUpdateIsLost: the open update that the request asked about must be sent again.
// - kIsReply: a hello or a vote needs no answer, and a version ends the reply to a request.
constexpr uint8_t kPausesUpdates = 1;  // hello
constexpr uint8_t kSetsWeights = 1;    // update
constexpr uint8_t kIsMerge = 2;        // update
constexpr uint8_t kQuantized = 1;      // request, copy
constexpr uint8_t kNeedsCopy = 2;      // request
constexpr uint8_t kHasRoom = 4;        // request
constexpr uint8_t kUpdateIsLost = 4;   // version, copy
constexpr uint8_t kIsReply = 8;        // hello, version, vote

void SetFlag(uint8_t flag, bool is_set, WireMessage* wire) { wire->flags |= is_set ? flag : 0; }
bool HasFlag(uint8_t flag, const WireMessage& wire) { return (wire.flags & flag) != 0; }

// The fields that both kinds of reply, version and copy, share.
// The request may have asked about its sender's open update, and the reply repeats that tag.
void Fill(const RepairStatus& status, WireMessage* wire) {
  if (status.open_update.has_value()) wire->tags = {*status.open_update};
  SetFlag(kUpdateIsLost, status.is_update_lost, wire);
  wire->amount = status.latency_ms;
}

void Fill(const HelloMessage& hello, WireMessage* wire) {
  SetFlag(kIsReply, !hello.needs_reply, wire);
  SetFlag(kPausesUpdates, hello.pauses_updates, wire);
  // The training step at which the sender waits in a consensus, or 0.
  wire->step = hello.consensus_step;
}

// `detail` holds the number of members in a consensus, and otherwise when an abnormally large
// update (a spike) began. A consensus reports no spikes, so it never needs both.
void Fill(const UpdateMessage& update, WireMessage* wire) {
  SetFlag(kSetsWeights, update.sets_weights, wire);
  SetFlag(kIsMerge, update.is_merge, wire);
  wire->version = update.version;
  wire->tags = update.tags;
  wire->step = update.run_step;
  wire->amount = update.local_steps;
  wire->consensus = update.consensus;
  wire->detail = update.consensus != 0 ? update.consensus_members : update.spike_began_at;
  wire->began_at = update.began_at;
  wire->normal_rms = update.normal_rms;
  wire->samples = update.samples;
  wire->code = update.code;
  // These three matter only if the message is the mean of several replicas' updates.
  wire->weight = update.weight;
  wire->senders = update.senders;
  wire->spreads = update.spreads;
}

// `parent` is the version to which the step applies, and `tags` names the updates in it.
void Fill(const StepMessage& step, WireMessage* wire) {
  wire->version = step.parent;
  wire->tags = step.tags;
  wire->step = step.run_step;
  wire->amount = step.local_steps;
  wire->consensus = step.consensus;
  wire->detail = step.spike_began_at;
  wire->code = step.code;
}

void Fill(const RepairRequest& request, WireMessage* wire) {
  SetFlag(kQuantized, request.accepts_quantized, wire);
  SetFlag(kNeedsCopy, request.needs_copy, wire);
  SetFlag(kHasRoom, request.has_room, wire);
  wire->version = request.version;
  if (!request.open_update.has_value()) return;
  wire->tags = {request.open_update->tag};
  wire->consensus = request.open_update->consensus;
  wire->began_at = request.open_update->began_at;
}

void Fill(const VersionMessage& announced, WireMessage* wire) {
  SetFlag(kIsReply, announced.is_reply, wire);
  wire->version = announced.version;
  Fill(announced.status, wire);
}

// `step_ms` is the duration of a training step, and `record` says which updates the values contain.
void Fill(const CopyMessage& copy, WireMessage* wire) {
  SetFlag(kQuantized, copy.is_quantized, wire);
  wire->version = copy.version();
  Fill(copy.status, wire);
  wire->detail = copy.step_ms;
  wire->record = copy.record;
  wire->code = copy.code;
}

// `progress` rises while the sender still receives the consensus's results.
void Fill(const VoteMessage& vote, WireMessage* wire) {
  SetFlag(kIsReply, !vote.needs_reply, wire);
  wire->consensus = vote.consensus;
  wire->amount = vote.progress;
  wire->detail = vote.digest;
}

RepairStatus ReadRepairStatus(const WireMessage& wire) {
  RepairStatus status = {.is_update_lost = HasFlag(kUpdateIsLost, wire), .latency_ms = wire.amount};
  if (!wire.tags.empty()) status.open_update = wire.tags.front();
  return status;
}

UpdateMessage ReadUpdate(WireMessage wire) {
  return {.segment = wire.segment,
          .version = wire.version,
          .tags = std::move(wire.tags),
          .sets_weights = HasFlag(kSetsWeights, wire),
          .is_merge = HasFlag(kIsMerge, wire),
          .run_step = wire.step,
          .local_steps = wire.amount,
          .began_at = wire.began_at,
          .consensus = wire.consensus,
          .consensus_members = wire.consensus != 0 ? wire.detail : 0,
          .spike_began_at = wire.consensus != 0 ? 0 : wire.detail,
          .normal_rms = wire.normal_rms,
          .samples = wire.samples,
          .code = std::move(wire.code),
          .weight = wire.weight,
          .senders = std::move(wire.senders),
          .spreads = std::move(wire.spreads)};
}

RepairRequest ReadRequest(const WireMessage& wire) {
  RepairRequest request = {.segment = wire.segment,
                           .version = wire.version,
                           .accepts_quantized = HasFlag(kQuantized, wire),
                           .needs_copy = HasFlag(kNeedsCopy, wire),
                           .has_room = HasFlag(kHasRoom, wire)};
  if (!wire.tags.empty())
    request.open_update = UpdateId{wire.tags.front(), wire.consensus, wire.began_at};
  return request;
}

}  // namespace

// Kind lists the types in the order of the variant Message, so the index is the kind.
WireMessage ToWire(const Message& message) {
  WireMessage wire = {.kind = static_cast<Kind>(message.index()), .segment = SegmentOf(message)};
  std::visit([&wire](const auto& typed) { Fill(typed, &wire); }, message);
  return wire;
}

// The inverse of ToWire. It ignores the fields and flags that the message's type does not have.
Message FromWire(WireMessage wire) {
  switch (wire.kind) {
    case Kind::kHello:
      break;  // handled below, so that every path returns a value
    case Kind::kUpdate:
      return ReadUpdate(std::move(wire));
    case Kind::kStep:
      return StepMessage{.segment = wire.segment,
                         .parent = wire.version,
                         .tags = std::move(wire.tags),
                         .run_step = wire.step,
                         .local_steps = wire.amount,
                         .consensus = wire.consensus,
                         .spike_began_at = wire.detail,
                         .code = std::move(wire.code)};
    case Kind::kRequest:
      return ReadRequest(wire);
    case Kind::kVersion:
      return VersionMessage{.segment = wire.segment,
                            .version = wire.version,
                            .is_reply = HasFlag(kIsReply, wire),
                            .status = ReadRepairStatus(wire)};
    case Kind::kCopy:
      return CopyMessage{.segment = wire.segment,
                         .is_quantized = HasFlag(kQuantized, wire),
                         .status = ReadRepairStatus(wire),
                         .step_ms = wire.detail,
                         .record = std::move(wire.record),
                         .code = std::move(wire.code)};
    case Kind::kVote:
      return VoteMessage{.needs_reply = !HasFlag(kIsReply, wire),
                         .consensus = wire.consensus,
                         .progress = wire.amount,
                         .digest = wire.detail};
  }
  return HelloMessage{.needs_reply = !HasFlag(kIsReply, wire),
                      .pauses_updates = HasFlag(kPausesUpdates, wire),
                      .consensus_step = wire.step};
}

}  // namespace weightmesh::client::global
