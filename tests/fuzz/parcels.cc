// Fuzz target: other replicas send arbitrary datagrams to the protocol of a global model, while the
// local trainer steps, loads weights and takes part in exact averages (*consensuses*). The target
// finds crashes, and aborts if the replica sends a datagram that cannot be parsed.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it.
//
// The input is a list of steps: each has a byte for its kind, and then its values. A datagram is
// either raw bytes or a well-formed message. Both get a correct checksum, so that they reach the
// parser.
#define XXH_INLINE_ALL
#include <xxhash.h>

#include <cstdlib>
#include <vector>

#include "client/src/sync/global/format/wire_message.h"
#include "client/src/sync/global/updater/updater.h"
#include "client/src/weights/host_coder.h"
#include "tests/fuzz/input.h"

namespace weightmesh::fuzz {
namespace {

namespace global = client::global;

constexpr int kDatagramStepsMax = 200;
constexpr uint32_t kOwnSender = 1;

class Datagrams {
 public:
  explicit Datagrams(Input* input) : input_(*input) { (void)updater_.Found(weights_, 0); }

  void Run() {
    SetMembership(0b111);
    for (int step = 0; step < kDatagramStepsMax && !input_.AtEnd(); ++step) {
      One();
      while (std::optional<global::Reduction> reduction = protocol_.TakeReduction()) {
        reduction->Compute(&scratch_);
        protocol_.Finish(&*reduction);
      }
      // Whatever the replica has received, its own datagrams must fit a buffer and be readable.
      while (const auto taken = protocol_.TakeDatagram(0, {1, [](auto) { return 4096; }})) {
        if (!ReadDatagram(Write(taken->second), 0, layout_).has_value()) std::abort();
        protocol_.Sent(0);
      }
    }
  }

 private:
  void One() {
    switch (input_.Byte() % 10) {
      case 0: {  // raw bytes
        const std::string body = input_.Bytes(input_.Byte());
        std::vector<uint8_t> bytes(sizeof(uint64_t));
        bytes.insert(bytes.end(), body.begin(), body.end());
        return Receive(std::move(bytes));
      }
      case 1: {  // a message with one byte overwritten
        std::vector<uint8_t> bytes = Write({.messages = {AnyMessage()}});
        const size_t place = input_.Take<uint16_t>() % bytes.size();
        bytes[place] = input_.Byte();
        return Receive(std::move(bytes));
      }
      case 2:
      case 3:
      case 4: {  // a well-formed message
        const uint8_t flags = input_.Byte() % 8;
        return Receive(
            Write({.is_slow = flags == 7, .messages = {AnyMessage()}, .is_quantized = flags == 6}));
      }
      case 5:
        for (int tick = input_.Byte() % 32; tick >= 0; --tick) protocol_.SetTime(now_ += 0.5);
        return;
      case 6:
        return SetMembership(input_.Byte());
      case 7:
        return updater_.NoteSet();  // the script has loaded weights
      case 8:                       // a consensus begins or ends
        if (protocol_.consensus().state() == global::ConsensusExchange::State::kNone)
          return updater_.BeginConsensus(1 + input_.Byte() % 2, /*members=*/2,
                                         /*is_outdated=*/false, protocol_);
        Advance();
        return updater_.EndConsensus(protocol_);
      default:  // a training step
        for (float& weight : x_) weight += 0.01F;
        updater_.BeginStep({.step = ++step_, .step_seconds = 0.1}, protocol_);
        return Advance();
    }
  }

  void Advance() {
    global::Progress progress;
    (void)updater_.Advance(protocol_, weights_, &progress);
  }

  // Sets the members from the ids 1 to 4. The low four bits say which are present, and the high
  // four bits which are in a second site (a group of machines behind one uplink).
  void SetMembership(uint8_t bits) {
    std::vector<mail::Member> members;
    for (uint64_t id = 1; id <= 4; ++id) {
      if ((bits >> (id - 1) & 1) != 0) members.push_back({id, 1U + (bits >> (id + 3) & 1U)});
    }
    protocol_.SetMembership(members);
  }

  // Returns `known` half of the time, otherwise a value close to it, and rarely any value.
  uint64_t Near(uint64_t known) {
    const uint8_t choice = input_.Byte();
    if (choice == 255) return input_.Take<uint64_t>();
    return choice < 128 ? known : known + choice % 8 - 3;
  }

  global::Message AnyMessage() {
    using Kind = global::WireMessage::Kind;
    global::WireMessage message;
    message.kind = static_cast<Kind>(input_.Byte() % 7);
    message.flags = input_.Byte();
    message.segment = input_.Byte() % layout_.count();
    const global::Segment& segment = layout_.segments[message.segment];
    global::Record record = model_.RecordOf(message.segment);
    message.version = {Near(record.version.training), Near(record.version.id), Near(step_)};
    message.step = Near(step_);
    message.amount = Near(3);
    message.consensus = Near(0);
    message.detail = Near(2);
    message.began_at = Near(record.version.training);
    for (int count = input_.Byte() % 4 == 3 ? 2 : 1; count > 0; --count) {
      message.tags.push_back(
          {kOwnSender + input_.Byte() % 4U, input_.Byte(), static_cast<uint32_t>(Near(1))});
      if (message.flags >= 128) message.senders.push_back(input_.Byte() % 5);
    }
    message.weight = Near(1);
    message.spreads.assign(segment.pieces.size(), static_cast<float>(input_.Byte()));
    if (message.kind == Kind::kCopy) {
      record.version = message.version;
      record.origin = Near(record.origin);
      record.consensus = message.consensus;
      if (input_.Byte() % 2 != 0) record.senders.clear();
      record.Add(message.tags);
      message.record = std::make_shared<global::Record>(record);
    } else if (message.kind != Kind::kUpdate && message.kind != Kind::kStep) {
      return FromWire(std::move(message));
    }
    auto code = std::make_shared<global::Code>();
    for (const global::Piece& piece : segment.pieces) {
      constexpr uint32_t kBits[] = {0, 2, 4, 8, 32};
      const uint32_t bits = kBits[input_.Byte() % 5];
      const size_t offset = AddPiece(piece, bits, input_.Byte(), 0, code.get());
      std::fill(code->begin() + static_cast<ptrdiff_t>(offset) + 2, code->end(), input_.Byte());
    }
    message.code = std::move(code);
    return FromWire(std::move(message));
  }

  std::vector<uint8_t> Write(const global::Datagram& datagram) const {
    size_t size = global::kDatagramHeaderBytes;
    for (const global::Message& message : datagram.messages) size += BytesMax(message);
    if (size > DatagramBytesMax(layout_)) std::abort();
    std::vector<uint8_t> bytes(size);
    bytes.resize(WriteDatagram(datagram, 0, bytes));
    return bytes;
  }

  void Receive(std::vector<uint8_t> bytes) {
    const uint64_t checksum =
        XXH3_64bits_withSeed(bytes.data() + sizeof checksum, bytes.size() - sizeof checksum, 0);
    std::memcpy(bytes.data(), &checksum, sizeof checksum);
    if (const auto datagram = ReadDatagram(bytes, 0, layout_))
      protocol_.Receive(1 + input_.Byte() % 5, *datagram);
  }

  Input& input_;
  // The model has a matrix, a vector, a tiny tensor and a running statistic.
  const global::Layout layout_{
      std::vector<global::TensorShape>{{.parameters = 384, .rows = 16},
                                       {.parameters = 700},
                                       {.parameters = 3},
                                       {.parameters = 8, .rows = 8, .is_statistic = true}},
      /*replicas=*/3};
  std::vector<float> x_ = std::vector<float>(layout_.parameters, 1);
  float* const tensors_[4] = {x_.data(), &x_[384], &x_[1084], &x_[1087]};
  const client::Weights weights_ = {tensors_};
  client::MixPool pool_{1};
  client::HostCoder coder_{&pool_};
  global::GlobalModel model_{&layout_};
  global::Updater updater_{&model_, {&coder_}};
  global::Protocol protocol_{&model_, 1, kOwnSender};
  global::Scratch scratch_;
  double now_ = 0;
  uint64_t step_ = 0;
};

}  // namespace
}  // namespace weightmesh::fuzz

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  weightmesh::fuzz::Input input(data, size);
  weightmesh::fuzz::Datagrams(&input).Run();
  return 0;
}
