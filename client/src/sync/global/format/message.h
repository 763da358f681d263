// The messages with which replicas sync their model, and their serialization. Several messages for
// one replica travel together in a datagram, which may be lost, duplicated or reordered. Nothing
// here has a clock or does I/O.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - A *piece* is the part of one tensor that lies in one segment.
// - A *code* is a segment's values in the quantized form in which they are sent.
// - A *tag* identifies one update by its sender and a sequence number.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce. A nonzero
//   *key* identifies it, and the key 0 means ordinary training.
// - Version::training is a segment's logical clock. It counts the optimizer steps of all updates in
//   the segment, and is 0 while the segment has no values.
// - An *exchange* is one cycle of a segment: the updates go in, and one outer step comes out.
// - A Version names a state of a segment: `id` hashes its history, and `training` orders it. A
//   segment's Record holds its version, and says which updates were included or dropped.
//
// In ordinary training only UpdateMessage and StepMessage flow. A replica that learns of a newer
// version sends a RepairRequest. It gets the missing steps and a VersionMessage, or a CopyMessage.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <variant>
#include <vector>

#include "client/src/sync/global/format/code.h"
#include "client/src/sync/global/format/record.h"

namespace weightmesh::client::global {

using PeerId = uint64_t;  // the low half of a replica's id

// How many earlier versions of a segment are remembered. An update that began before them is too
// stale to help, and a version among them is known not to be of another branch.
constexpr size_t kStepsRemembered = 64;

// A heartbeat. It also delivers the flags of its Datagram when there is nothing else to send.
struct HelloMessage {
  bool needs_reply = false;
  // No exchange should wait for the sender until its next update.
  bool pauses_updates = false;
  // The step of the run at which the sender calls a consensus, or 0 if it calls none.
  uint64_t consensus_step = 0;
};

// Identifies one replica's update without its values. The fields are those of UpdateMessage.
struct UpdateId {
  Tag tag = {};
  uint64_t consensus = 0;
  uint64_t began_at = 0;
};

// A replica's local training of one segment, sent to the segment's owner. In a *site*, a group of
// machines behind one slow uplink, one replica sends the mean of the site's updates instead. That
// message is called a *sum*.
//
// Invariants, which ReadDatagram enforces:
// - A plain update has one tag, and no senders.
// - A sum has one sender for each tag, one spread for each piece, and weight <= tags.size().
// - `code` has exactly the pieces of the segment.
struct UpdateMessage {
  bool is_sum() const { return !senders.empty(); }
  // Whether it holds nothing but optimizer steps.
  bool is_training() const { return !sets_weights && !is_merge; }
  // REQUIRES: it is no sum.
  UpdateId id() const { return {tags.front(), consensus, began_at}; }
  // Whether the segment's record has already included or dropped any update in it.
  bool IsSettledBy(const Record& record) const {
    return std::ranges::any_of(tags,
                               [&](const Tag& tag) { return record.HasSettled(tag, began_at); });
  }

  // The index of the segment. It has this meaning in all messages.
  uint32_t segment = 0;
  Version version = {};  // the sender's version of the segment
  std::vector<Tag> tags = {};
  // The script has overwritten the weights. Other replicas may do the same at `run_step`.
  bool sets_weights = false;
  // A network partition splits a segment's history into two branches. A merge adds the losing
  // branch's training to the winner: its values are the difference from `version` to the loser.
  bool is_merge = false;
  uint64_t run_step = 0;     // the run's training step at which the sender made the update
  uint64_t local_steps = 0;  // the optimizer steps in it, summed over `tags`
  uint64_t began_at = 0;     // the Version::training from which those steps started
  // The key of the consensus that it belongs to, and that one's size. Both are 0 during training.
  uint64_t consensus = 0;
  uint64_t consensus_members = 0;
  // A *spike* is an update far larger than usual, as after a loss spike.
  // If a piece of a sum has the flag kSpike: `began_at` of the oldest update with a spike.
  uint64_t spike_began_at = 0;
  // The root mean square of the sender's largest normal update. The owner clips outliers by it.
  float normal_rms = 0;
  // The samples in one of its steps, by which it is weighted; in a sum, their mean. 0: unknown.
  float samples = 0;
  SharedCode code = {};

  // The remaining fields belong to a sum.
  uint32_t weight = 1;                 // how many of its updates were not dropped
  std::vector<uint32_t> senders = {};  // by tag: the low half of the PeerId
  // By piece: the mean norm of the updates divided by the norm of their mean. It measures how much
  // they disagree, by which the owner sets its momentum.
  std::vector<float> spreads = {};
};

// The outer step of one segment, which its owner broadcasts. Every replica adds the same values.
struct StepMessage {
  uint32_t segment = 0;
  Version parent = {};         // the step applies only to this version
  std::vector<Tag> tags = {};  // the updates that it includes or drops
  // These four are as in UpdateMessage, combined over all its updates.
  uint64_t run_step = 0;
  uint64_t local_steps = 0;
  uint64_t consensus = 0;
  uint64_t spike_began_at = 0;
  SharedCode code = {};
};

// Asks for everything that follows `version`. The reply is a CopyMessage, or else the missing steps
// and then a VersionMessage.
struct RepairRequest {
  uint32_t segment = 0;
  Version version = {};
  bool accepts_quantized = false;  // an 8-bit copy will do
  bool needs_copy = false;         // the sender's values are quantized, so steps would not help
  bool has_room = false;           // the sender's link can carry several replies at a time
  // The sender's update that no outer step has included or dropped yet. The reply says whether it
  // has been lost.
  std::optional<UpdateId> open_update = {};
};

// What every reply to a RepairRequest says besides the segment's state.
struct RepairStatus {
  std::optional<Tag> open_update = {};  // repeated from the request
  bool is_update_lost = false;          // the receiver should send that update again
  uint64_t latency_ms = 0;              // how long the sender's updates take to come back as steps
};

// Announces the sender's version of a segment, so that a replica that is behind asks for it.
struct VersionMessage {
  uint32_t segment = 0;
  Version version = {};
  bool is_reply = false;  // it ends the reply to a RepairRequest
  RepairStatus status = {};
};

// All values of a segment, for a replica that joins or cannot catch up by steps.
struct CopyMessage {
  const Version& version() const { return record->version; }

  uint32_t segment = 0;
  bool is_quantized = false;
  RepairStatus status = {};
  uint64_t step_ms = 0;  // the duration of a training step, by which a joiner plans its join
  std::shared_ptr<const Record> record = {};  // never null
  SharedCode code = {};
};

// Tells the other members of a consensus which weights the sender has got, so that all can check
// that they have the same.
struct VoteMessage {
  bool needs_reply = false;
  uint64_t consensus = 0;  // its key
  uint64_t progress = 0;   // rises while the sender receives the consensus's steps
  uint64_t digest = 0;     // of the sender's result, or 0 while that is incomplete
};

// The position of each alternative is its type on the wire, so only append to this list.
using Message = std::variant<HelloMessage, UpdateMessage, StepMessage, RepairRequest,
                             VersionMessage, CopyMessage, VoteMessage>;

// Returns 0 for a hello or a vote, which concern no segment.
uint32_t SegmentOf(const Message& message);
// The values of an update, a step or a copy. Null for the other messages.
const Code* CodeOf(const Message& message);
// Whether `tags` names that update, be it as included or as dropped.
bool ContainsUpdate(std::span<const Tag> tags, const Tag& update);
// The version that a step leads to.
Version After(const StepMessage& step);
// The Version::id of values that no step has led to, such as the initial ones.
uint64_t HashOf(std::span<const float> values);

struct Datagram {
  bool is_slow = false;  // its sender's link is slow, so it should own nothing and delay nobody
  std::vector<Message> messages = {};
  bool is_quantized = false;  // its sender has joined, and owns nothing until its model is exact
};

constexpr size_t kDatagramHeaderBytes = 9;  // the checksum and the flags
// The largest size of a message without its lists and its code: 10 fixed bytes, two floats and at
// most 13 varints. Those of 64 bits take up to 10 bytes each.
constexpr size_t kMessageHeaderBytesMax = 128;

// Upper bounds for the serialized size of this message, and of a datagram with any one message.
size_t BytesMax(const Message& message);
size_t DatagramBytesMax(const Layout& layout);

// Serializes a datagram, and returns its size. `lineage` identifies the run's weights and seeds the
// checksum. REQUIRES: `to` has room for the header, and for BytesMax of each message.
size_t WriteDatagram(const Datagram& datagram, uint64_t lineage, std::span<uint8_t> to);
// Returns nothing if the bytes are damaged, are of another lineage, or do not fit the layout.
std::optional<Datagram> ReadDatagram(std::span<const uint8_t> bytes, uint64_t lineage,
                                     const Layout& layout);

}  // namespace weightmesh::client::global
