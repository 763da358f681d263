// The attach protocol: the messages between a trainer and its daemon over the daemon's Unix socket.
//
//   trainer -> daemon   kAttachRequest
//   daemon  -> trainer  kArena                 the replica is admitted; with four descriptors
//   trainer -> daemon   kArenaReady            it can use both memories
//   daemon  -> trainer  kAttachProgress *      while the run waits for its founders
//   daemon  -> trainer  kAttachReply           the run has started; a refusal may come at any time
//   trainer -> daemon   kBlob *                sets the blob for replicas that join
//   trainer -> daemon   kBlobRequest *         while it joins: asks for the others' blob
//   daemon  -> trainer  kBlobReply *           one for each request
//   trainer -> daemon   kTrainerReport *       its checkpoints and its progress
//   trainer -> daemon   kLeave                 the replica leaves the run in order
//   daemon  -> trainer  kLeaveReply
// The attachment ends when either side closes the socket, so also when the trainer dies.
//
// Each header has the sender's kProtocolVersion. MessageHeader and AttachReply are the same in all
// versions, so that a trainer of another release can read why it is refused.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "proto/arena_layout.h"
#include "proto/byte_codec.h"
#include "proto/protocol_version.h"
#include "proto/step_record.h"

namespace weightmesh::attach {

constexpr uint32_t kMagic = 0x31414d57;  // "WMA1"
constexpr uint32_t kPayloadBytesMax = 32u << 20;
constexpr uint32_t kBlobBytesMax = 64u << 10;

// kAttachProgress: the payload is text for people, without a length. kBlob, kBlobReply: the
// trainer's bytes, at most kBlobBytesMax; an empty reply means that no trainer has set a blob.
// kArenaReady, kBlobRequest, kLeave and kLeaveReply have no payload.
enum class MessageType : uint16_t {
  kAttachRequest = 1,
  kAttachProgress = 2,
  kAttachReply = 3,
  kLeave = 4,
  kLeaveReply = 5,
  kBlob = 6,
  kBlobRequest = 7,
  kBlobReply = 8,
  kArena = 9,
  kArenaReady = 10,
  // transfer.h
  kTransferRequest = 11,
  kTransferTask = 12,
  kTransferReport = 13,
  // mail.h
  kMailRequest = 14,
  kMailMembership = 15,
  kMailNotes = 16,
  kMailReport = 17,
  // steering.h
  kTrainerReport = 18,
  // collective.h
  kAgentRequest = 19,
  kAgentAnswer = 20,
  // bulk.h
  kBulkRequest = 21,
  kBulkNotes = 22,
};

struct MessageHeader {
  uint32_t magic;
  uint16_t version;        // kProtocolVersion
  uint16_t type;           // MessageType
  uint32_t payload_bytes;  // <= kPayloadBytesMax
  uint32_t reserved;       // written as 0, ignored
};
static_assert(sizeof(MessageHeader) == 16);

constexpr MessageHeader MakeHeader(MessageType type, size_t payload_bytes) {
  return {kMagic, kProtocolVersion, static_cast<uint16_t>(type),
          static_cast<uint32_t>(payload_bytes), 0};
}

// The descriptors sent with kArena, in this order.
constexpr int kControlDescriptor = 0;          // memfd, sealed against resizing
constexpr int kSnapshotDescriptor = 1;         // see SnapshotMemory
constexpr int kDaemonDoorbellDescriptor = 2;   // eventfd: the trainer rings
constexpr int kTrainerDoorbellDescriptor = 3;  // eventfd: the daemon rings
constexpr int kDescriptorCount = 4;

// Values of RunConfig on this socket; equal to those of proto/weightmesh/v1/run_config.proto.
enum class Mode : uint32_t { kLockstep = 1, kOverlap = 2, kAsync = 3 };
enum class ScheduleKind : uint32_t { kHashCycle = 1, kDerangement = 2, kExponential = 3 };

// How a run syncs its model (client/src/sync/engine.h); values as weightmesh_engine.
enum class Engine : uint32_t { kGossip = 1, kFragments = 2, kGlobal = 3 };

enum class DataType : uint32_t { kFp32 = 1 };

// How a tensor is mixed; values as weightmesh_kind in weightmesh.h.
enum class TensorKind : uint32_t { kWeight = 1, kStatistic = 2 };

struct Tensor {
  std::string name;  // not empty, unique in the model
  DataType data_type = DataType::kFp32;
  std::vector<uint64_t> shape;  // row-major; empty: a scalar
  TensorKind kind = TensorKind::kWeight;
  // 0: the tensor has its own memory. k: it shares the memory of the earlier tensor k - 1, and is
  // not in the flattened model.
  uint64_t tied_to = 0;

  void Fields(this auto& self, auto& io) {
    io(self.name, self.data_type, self.shape, self.kind, self.tied_to);
  }
};

// Where the slots and the inbox of a replica lie, and so what kSnapshotDescriptor is.
enum class SnapshotMemory : uint32_t {
  kHost = 1,  // a memfd, sealed against resizing
  // An allocation of the trainer's GPU (cuMemCreate), exported as a POSIX file descriptor. Its size
  // is ArenaOffer::snapshot_bytes, rounded up to the allocation granularity of the GPU. All bytes
  // are 0 at first.
  kCuda = 2,
};
constexpr size_t kGpuUuidBytes = 16;

struct AttachRequest {
  std::string client_version;
  std::string run_id;
  std::string replica_name;
  // RunConfig, as in run_config.proto.
  uint64_t seed = 0;
  ScheduleKind schedule = ScheduleKind::kHashCycle;
  Mode mode = Mode::kLockstep;
  WireFormat wire = WireFormat::kFp32;
  double alpha = 0.5;
  uint64_t round_deadline_ms = 5000;
  uint32_t replicas_min = 1;
  uint32_t staleness_rounds_max = 0;  // kAsync: at least 1; otherwise 0
  // The founding record.
  std::vector<Tensor> tensors;
  std::vector<uint64_t> segment_bounds;  // in parameters: 0, …, all of them; strictly ascending
  uint64_t weights_digest_high = 0;  // of the initial weights: client/src/weights/weights_digest.h
  uint64_t weights_digest_low = 0;
  // 1: initial weights are not compared. 3: the daemons copy those of one founder to the others
  // (control_page::CopyTask).
  uint32_t allow_different_init = 0;
  uint64_t start_round = 0;  // the first round is start_round + 1
  // Settings of this replica alone.
  uint64_t start_timeout_ms = 600000;
  uint32_t slots = 3;
  uint32_t joins = 0;         // 1: joins a run that has started; its own weights do not matter
  uint32_t replicas_max = 0;  // part of RunConfig
  SnapshotMemory snapshot_memory = SnapshotMemory::kHost;
  std::string gpu_uuid;  // kCuda: the kGpuUuidBytes bytes of cuDeviceGetUuid; otherwise empty
  uint32_t weights_on_gpu = 0;  // 1: the trainer's weights are on a GPU; for people only
  uint32_t peers = 1;           // part of RunConfig
  // 1: the trainer has given no round deadline, so this replica's waits go on while data moves.
  uint32_t follows_progress = 0;

  // 1: the trainer tells its steps. This and the next two fields are part of RunConfig.
  uint32_t counts_steps = 0;
  std::string settings;
  uint32_t is_transfer = 0;
  uint64_t step = 0;  // of the trainer's weights
  // Of a trainer that returns with weights that it has trained: the lineage in which it last mixed,
  // or kOwnLineage, and its step at that time. Otherwise 0.
  uint64_t lineage = 0;
  uint64_t shared_step = 0;

  // Part of RunConfig; if it is not 0, segment_bounds are those of one fragment.
  uint32_t fragments = 0;
  uint64_t outside_steps = 0;       // of `step`, this many were not taken with the run
  uint32_t takes_shares = 0;        // 1: the trainer heeds PullHalvings
  Engine engine = Engine::kGossip;  // part of RunConfig

  void Fields(this auto& self, auto& io) {
    io(self.client_version, self.run_id, self.replica_name, self.seed, self.schedule, self.mode,
       self.wire, self.alpha, self.round_deadline_ms, self.replicas_min, self.staleness_rounds_max,
       self.tensors, self.segment_bounds, self.weights_digest_high, self.weights_digest_low,
       self.allow_different_init, self.start_round, self.start_timeout_ms, self.slots, self.joins,
       self.replicas_max, self.snapshot_memory, self.gpu_uuid, self.weights_on_gpu, self.peers,
       self.follows_progress, self.counts_steps, self.settings, self.is_transfer, self.step,
       self.lineage, self.shared_step, self.fragments, self.outside_steps, self.takes_shares,
       self.engine);
  }
};

// The payload of kArena. The trainer compares the sizes with the layout that it has computed, and
// snapshot_memory with what it has asked for.
struct ArenaOffer {
  uint64_t replica_high = 0;  // replica_id
  uint64_t replica_low = 0;
  uint64_t control_bytes = 0;   // of the control memory
  uint64_t snapshot_bytes = 0;  // of the snapshot memory
  SnapshotMemory snapshot_memory = SnapshotMemory::kHost;

  void Fields(this auto& self, auto& io) {
    io(self.replica_high, self.replica_low, self.control_bytes, self.snapshot_bytes,
       self.snapshot_memory);
  }
};

// Why an attach failed; a trainer chooses by it what to do.
enum class ReplyCode : uint32_t {
  kOk = 0,
  kInvalid = 1,       // the request is wrong
  kMismatch = 2,      // RunConfig, schema or initial weights differ from the run's
  kNameInUse = 3,     // a live replica has the same name
  kTooLate = 4,       // the run has started without this replica
  kLimit = 5,         // the daemon has reached a limit: replicas, segments, bytes
  kStartTimeout = 6,  // not all founders have attached in time
  kVersion = 7,       // the trainer has another kProtocolVersion
  kUnavailable = 8,   // the daemon stops
  kNoRun = 9,         // a join: the daemon does not know the run, or no replica of it is left
};

struct AttachReply {
  ReplyCode code = ReplyCode::kOk;
  std::string message;  // for people: the reason, and what to do; empty when kOk
};

inline std::string Encode(const AttachRequest& request) { return ToBytes(request); }
inline std::string Encode(const ArenaOffer& offer) { return ToBytes(offer); }
inline std::string Encode(const AttachReply& reply) { return ToBytes(reply.code, reply.message); }

// Each returns false if `payload` is too short for its message, or a value is outside its enum.
inline bool Decode(std::string_view payload, AttachRequest* request) {
  if (!ByteReader(payload)(*request)) return false;
  const bool on_gpu = request->snapshot_memory == SnapshotMemory::kCuda;
  const auto within = [](auto value, auto last) {
    return static_cast<uint32_t>(value) >= 1 &&
           static_cast<uint32_t>(value) <= static_cast<uint32_t>(last);
  };
  for (const Tensor& tensor : request->tensors) {
    if (tensor.data_type != DataType::kFp32 || !within(tensor.kind, TensorKind::kStatistic))
      return false;
  }
  return within(request->engine, Engine::kGlobal) && request->joins <= 1 &&
         request->weights_on_gpu <= 1 && within(request->peers, kPeersMax) &&
         within(request->schedule, ScheduleKind::kExponential) &&
         within(request->mode, Mode::kAsync) && within(request->wire, WireFormat::kMod4) &&
         request->fragments <= kFragmentsMax &&
         within(request->snapshot_memory, SnapshotMemory::kCuda) &&
         request->gpu_uuid.size() == (on_gpu ? kGpuUuidBytes : 0);
}

inline bool Decode(std::string_view payload, ArenaOffer* offer) {
  return ByteReader(payload)(*offer) && (offer->snapshot_memory == SnapshotMemory::kHost ||
                                         offer->snapshot_memory == SnapshotMemory::kCuda);
}

inline bool Decode(std::string_view payload, AttachReply* reply) {
  return ByteReader(payload)(reply->code, reply->message) && reply->code <= ReplyCode::kNoRun;
}

}  // namespace weightmesh::attach
