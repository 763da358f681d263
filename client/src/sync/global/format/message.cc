// Serializes and validates the datagrams with which replicas sync their model.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. A replica that has missed steps gets a
// *copy* of the segment, along with its Record, which lists the updates in it. Machines behind one
// uplink send the mean of their updates as one *sum*.
//
// A datagram is an 8-byte checksum, a byte of flags, and its messages. Each message is a header, a
// Record if it is a copy, and its *code* (the quantized values, if any). Most numbers are varints.
// The Pass* templates list the fields once, and run with either a writer or a reader, so the two
// cannot disagree.
//
// WriteDatagram and ReadDatagram are the entry points. Both go through WireMessage, one struct with
// the fields of all types of message (ToWire, FromWire). More terms:
// - A *tag* identifies one update by its sender and a sequence number.
// - A *piece* is the part of one tensor that lies in one segment.
// - A Version has an `id`, which hashes the segment's history, and `training`, which counts the
//   optimizer steps in it.
#include "client/src/sync/global/format/message.h"

#define XXH_INLINE_ALL
#include <xxhash.h>

#include <cmath>
#include <cstring>

#include "client/src/sync/global/format/wire_message.h"

namespace weightmesh::client::global {
namespace {

// The flags of a datagram. They say that its sender has a slow link, or has only an 8-bit copy of
// the model so far. In both cases it should own no segments.
constexpr uint8_t kSlowSender = 1;
constexpr uint8_t kQuantizedSender = 2;

// The largest serialized sizes. A varint takes up to 5 bytes for 32 bits, and 10 for 64.
constexpr size_t kTagBytesMax = 14;
constexpr size_t kRecordHeaderBytesMax = 56;
constexpr size_t kRecordPieceBytesMax = 14;
constexpr size_t kRecordSenderBytesMax = 24;

// Appends fields to a buffer that is known to be large enough. Number writes a varint, List an
// array of plain values, and Rows an array of structs, whose fields `pass` lists.
struct DatagramWriter {
  void Bytes(const void* from, size_t count) {
    if (count != 0) std::memcpy(next, from, count);
    next += count;
  }
  void Number(uint64_t value) {
    for (; value >= 0x80; value >>= 7) *next++ = static_cast<uint8_t>(value | 0x80);
    *next++ = static_cast<uint8_t>(value);
  }

  template <typename Value>
  void List(const std::vector<Value>& values) {
    Number(values.size());
    Bytes(values.data(), values.size() * sizeof(Value));
  }
  template <typename Row, typename PassRow>
  void Rows(const std::vector<Row>& rows, size_t /*count_max*/, const PassRow& pass) {
    Number(rows.size());
    for (const Row& row : rows) pass(row);
  }
  // A Tag identifies an update by a sequence number, and has a count that is nearly always 1. So
  // the lowest bit of the number says whether a count follows.
  void NumberAndCount(const Tag& tag) {
    Number(uint64_t{tag.number} << 1 | (tag.count != 1 ? 1 : 0));
    if (tag.count != 1) Number(tag.count);
  }

  uint8_t* next;
};

// The counterpart of DatagramWriter, for untrusted bytes. After a read beyond the end or an
// implausible length, `is_ok` is false and nothing more is read.
struct DatagramReader {
  void Bytes(void* to, size_t count) {
    is_ok &= count <= left.size();
    if (!is_ok || count == 0) return;
    std::memcpy(to, left.data(), count);
    left = left.subspan(count);
  }
  template <typename Value>
  void Number(Value& value) {
    uint64_t sum = 0;
    uint8_t byte = 0x80;
    for (int shift = 0; is_ok && byte >= 0x80 && shift < 64; shift += 7) {
      Bytes(&byte, 1);
      sum |= uint64_t{byte & 0x7fU} << shift;
    }
    value = static_cast<Value>(sum);
  }

  template <typename Value>
  void List(std::vector<Value>& values) {
    size_t count = 0;
    Number(count);
    is_ok &= count <= left.size() / sizeof(Value);
    values.resize(is_ok ? count : 0);
    Bytes(values.data(), values.size() * sizeof(Value));
  }
  template <typename Row, typename PassRow>
  void Rows(std::vector<Row>& rows, size_t count_max, const PassRow& pass) {
    size_t count = 0;
    Number(count);
    is_ok &= count <= std::min(count_max, left.size());
    rows.resize(is_ok ? count : 0);
    for (Row& row : rows) pass(row);
  }
  void NumberAndCount(Tag& tag) {
    uint64_t both = 0;
    Number(both);
    tag.number = static_cast<uint32_t>(both >> 1);
    if (both % 2 != 0) Number(tag.count);
  }

  std::span<const uint8_t> left;
  bool is_ok = true;
};

// Writes or reads the fields of a WireMessage, the generic form of all types of message.
template <typename Stream, typename AnyMessage>
void PassHeader(Stream& stream, AnyMessage& message) {
  stream.Bytes(&message.kind, 1);
  stream.Bytes(&message.flags, 1);
  stream.Bytes(&message.version.id, sizeof message.version.id);
  stream.Number(message.segment);
  for (auto* number : {&message.version.training, &message.version.step, &message.step,
                       &message.amount, &message.consensus, &message.detail, &message.began_at}) {
    stream.Number(*number);
  }
  stream.Rows(message.tags, kTagsMax, [&](auto& tag) {
    stream.Bytes(&tag.sender, sizeof tag.sender);
    stream.NumberAndCount(tag);
  });
  if (message.kind != WireMessage::Kind::kUpdate) return;
  // Only an update has the remaining fields. `normal_rms` is its sender's usual size of updates.
  // Only a sum has `senders`, a `weight` (how many updates count), and `spreads` (how much they
  // disagree).
  stream.Bytes(&message.normal_rms, sizeof message.normal_rms);
  stream.Bytes(&message.samples, sizeof message.samples);
  stream.List(message.senders);
  if (!message.is_sum()) return;
  stream.Number(message.weight);
  stream.List(message.spreads);
}

// Writes or reads a Record. The record's version is not repeated, because the message's header has
// it.
template <typename Stream, typename AnyRecord>
void PassRecord(Stream& stream, AnyRecord& record) {
  stream.Bytes(&record.origin, sizeof record.origin);
  stream.Number(record.consensus);
  stream.Number(record.fullest_step);
  stream.Number(record.forgotten_at);
  stream.Rows(record.pieces, update_code::kPieceMax, [&](auto& piece) {
    stream.Bytes(&piece.peak, sizeof piece.peak);
    stream.Number(piece.reset_at);
  });
  stream.Rows(record.senders, Record::kSendersMax, [&](auto& sender) {
    stream.Bytes(&sender.id, sizeof sender.id);
    stream.Number(sender.last);
    stream.Number(sender.included);
    stream.Number(sender.seen_at);
  });
}

size_t RecordBytesMax(size_t pieces, size_t senders) {
  return kRecordHeaderBytesMax + pieces * kRecordPieceBytesMax + senders * kRecordSenderBytesMax;
}

// The bytes of each type of message beyond its header and its code. `open_update` is the tag of an
// update that a request asks about, and that the reply repeats.
size_t ListBytesMax(const HelloMessage& /*hello*/) { return 0; }
size_t ListBytesMax(const VoteMessage& /*vote*/) { return 0; }
size_t ListBytesMax(const StepMessage& step) { return step.tags.size() * kTagBytesMax; }
size_t ListBytesMax(const UpdateMessage& update) {
  return update.tags.size() * kTagBytesMax + update.senders.size() * sizeof(uint32_t) +
         update.spreads.size() * sizeof(float);
}
size_t ListBytesMax(const RepairRequest& request) {
  return request.open_update.has_value() ? kTagBytesMax : 0;
}
size_t ListBytesMax(const VersionMessage& announced) {
  return announced.status.open_update.has_value() ? kTagBytesMax : 0;
}
size_t ListBytesMax(const CopyMessage& copy) {
  return (copy.status.open_update.has_value() ? kTagBytesMax : 0) +
         RecordBytesMax(copy.record->pieces.size(), copy.record->senders.size());
}

// Validates a message from a peer, so that the protocol can index by its fields without checks.
bool FitsLayout(const WireMessage& message, const Layout& layout) {
  using Kind = WireMessage::Kind;
  // kVote is the last kind of message.
  if (message.kind > Kind::kVote || message.segment >= layout.count()) return false;
  const Segment& segment = layout.segments[message.segment];
  // A reply repeats the tags of its request, and must still fit into one datagram.
  const bool may_have_many_tags = message.kind == Kind::kUpdate || message.kind == Kind::kStep;
  if (!may_have_many_tags && message.tags.size() > 1) return false;
  // Only a copy has a record.
  if (message.record != nullptr) {
    if (!message.record->IsValid()) return false;
    if (message.record->pieces.size() != segment.pieces.size()) return false;
  }
  // A plain update has one tag, and a sum has one for each sender.
  const size_t update_tags = std::max<size_t>(message.senders.size(), 1);
  if (message.kind == Kind::kUpdate && message.tags.size() != update_tags) return false;
  if (!std::isfinite(message.samples) || message.samples < 0) return false;
  if (message.is_sum()) {
    if (message.spreads.size() != segment.pieces.size()) return false;
    if (message.weight > message.tags.size()) return false;
  }
  const bool has_values =
      message.kind == Kind::kUpdate || message.kind == Kind::kStep || message.kind == Kind::kCopy;
  if (message.code == nullptr) return !has_values;
  // PiecesOf returns nothing if the code's size does not match the segment.
  return has_values && !PiecesOf(segment, *message.code).empty();
}

}  // namespace

// Returns 0 for the types of message that concern no segment.
uint32_t SegmentOf(const Message& message) {
  return std::visit(
      [](const auto& typed) -> uint32_t {
        if constexpr (requires { typed.segment; }) return typed.segment;
        return 0;
      },
      message);
}

// Returns null for the types of message that carry no values.
const Code* CodeOf(const Message& message) {
  return std::visit(
      [](const auto& typed) -> const Code* {
        if constexpr (requires { typed.code; }) return typed.code.get();
        return nullptr;
      },
      message);
}

// Ignores Tag::count, so an update is found whether it was included or dropped.
bool ContainsUpdate(std::span<const Tag> tags, const Tag& update) {
  return std::ranges::any_of(tags, [&](const Tag& tag) {
    return tag.sender == update.sender && tag.number == update.number;
  });
}

// The version that an outer step leads to. Its id hashes the parent's id and the step, so equal ids
// mean equal histories. Its `training` always rises, so that it compares greater than the parent.
Version After(const StepMessage& step) {
  uint64_t id =
      XXH3_64bits_withSeed(step.code->data(), step.code->size(), step.parent.id + step.consensus);
  id = XXH3_64bits_withSeed(step.tags.data(), step.tags.size() * sizeof(Tag), id);
  return {.training = step.parent.training + std::max<uint64_t>(step.local_steps, 1),
          .id = id,
          .step = step.run_step};
}

// The Version::id of values that no outer step has led to, such as the initial ones.
uint64_t HashOf(std::span<const float> values) {
  return XXH3_64bits(values.data(), values.size_bytes());
}

size_t BytesMax(const Message& message) {
  const Code* const code = CodeOf(message);
  const auto list_bytes = [](const auto& typed) { return ListBytesMax(typed); };
  return kMessageHeaderBytesMax + std::visit(list_bytes, message) +
         (code != nullptr ? code->size() : 0);
}

// An upper bound for a datagram with one message, which is largest for an exact copy. Each piece
// (part of a tensor) gets one block of slack, because padding can make a tiny piece larger with 8
// bits than with 32. A step's tags never take more room than the fullest record does.
size_t DatagramBytesMax(const Layout& layout) {
  size_t largest = 0;
  for (const Segment& segment : layout.segments) {
    largest =
        std::max(largest, segment.CodeBytes(32) + segment.pieces.size() * update_code::kBlock +
                              RecordBytesMax(segment.pieces.size(), Record::kSendersMax));
  }
  return kDatagramHeaderBytes + kMessageHeaderBytesMax + kTagBytesMax + largest;
}

// `lineage` identifies the run's weights. It seeds the checksum, so that a replica rejects
// datagrams that belong to other weights.
size_t WriteDatagram(const Datagram& datagram, uint64_t lineage, std::span<uint8_t> to) {
  uint8_t* const body = to.data() + sizeof(uint64_t);
  DatagramWriter out{body};
  out.Number((datagram.is_slow ? kSlowSender : 0) | (datagram.is_quantized ? kQuantizedSender : 0));
  for (const Message& typed : datagram.messages) {
    const WireMessage message = ToWire(typed);
    PassHeader(out, message);
    if (message.kind == WireMessage::Kind::kCopy) PassRecord(out, *message.record);
    if (message.code != nullptr) {
      out.List(*message.code);
    } else {
      out.Number(0);  // the length of an empty list
    }
  }
  const uint64_t checksum = XXH3_64bits_withSeed(body, out.next - body, lineage);
  std::memcpy(to.data(), &checksum, sizeof checksum);
  return out.next - to.data();
}

// Parses a datagram from a peer. If its checksum or any of its messages is wrong, all of it is
// discarded, as if the network had lost it.
std::optional<Datagram> ReadDatagram(std::span<const uint8_t> bytes, uint64_t lineage,
                                     const Layout& layout) {
  DatagramReader in{bytes};
  uint64_t checksum = 0;
  in.Bytes(&checksum, sizeof checksum);
  if (checksum != XXH3_64bits_withSeed(in.left.data(), in.left.size(), lineage))
    return std::nullopt;
  uint8_t flags = 0;
  in.Number(flags);
  Datagram datagram = {.is_slow = (flags & kSlowSender) != 0,
                       .is_quantized = (flags & kQuantizedSender) != 0};
  while (in.is_ok && !in.left.empty()) {
    WireMessage message;
    PassHeader(in, message);
    if (message.kind == WireMessage::Kind::kCopy) {
      Record record = {message.version};
      PassRecord(in, record);
      message.record = std::make_shared<Record>(std::move(record));
    }
    Code code;
    in.List(code);
    if (!code.empty()) message.code = std::make_shared<Code>(std::move(code));
    in.is_ok &= FitsLayout(message, layout);
    if (in.is_ok) datagram.messages.push_back(FromWire(std::move(message)));
  }
  return in.is_ok ? std::optional(std::move(datagram)) : std::nullopt;
}

}  // namespace weightmesh::client::global
