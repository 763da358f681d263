// A trainer's side of an exact copy of bytes between trainers, such as an optimizer's state for a
// replica that joins. The member with the highest rank is the *winner*, and the others get its
// bytes. The bytes are numbered *parts*, which the trainer's callbacks read and write.
//
// 1. Each member hashes its parts into a *manifest* of sizes and checksums (ComputeManifest).
// 2. The winner's manifest is sent first, as part 0. So on the wire, the trainer's part k is k + 1.
// 3. Each member tells its daemon which parts differ from its own (ReportWantedParts).
// 4. The daemons move those in *chunks*, through the slots of a shared-memory *window*. They give
//    the trainer a *task* for each chunk: to Fill it, or to verify and Take it.
//
// Each chunk has a checksum against damage on one hop, and each part has one from end to end.
//
// A member constructs a Transfer, calls KeepAlive while it prepares its parts, and then Run.
// - `piece_` holds the last bytes read from the trainer, of which `piece_used_` have been sent.
// - `window_` is empty until Open has connected `channel_`, the socket to the daemon.
#include "client/src/transfer/transfer.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "client/src/base/host_mapping.h"
#include "proto/segment_seal.h"
#include "proto/shortfall.h"

namespace weightmesh::client {
namespace {

using transfer::Report;

// In tasks and reports, the manifest is this part, and the trainer's part k is k + 1.
constexpr uint32_t kManifestPart = 0;
// The daemon sends heartbeats, so one that says nothing for this long hangs.
constexpr std::chrono::seconds kDaemonAnswerTime{60};
// Damaged chunks are fetched again. After this many in a row, the damage is no accident.
constexpr int kDamagedInARowMax = 32;

uint64_t ChunkChecksum(const transfer::Task& task, std::span<const std::byte> chunk) {
  return XXH3_64bits_withSeed(chunk.data(), chunk.size(), task.offset + task.part);
}

// Turns the return value of a trainer's callback into a status.
Status StatusOfCallback(const char* callback, int result) {
  if (result == 0) return {};
  return {WEIGHTMESH_INTERRUPTED, std::string("transfer.") + callback + " ended the transfer"};
}

std::string ChangedText(uint64_t part) {
  return "part " + std::to_string(part) +
         " of the state has changed during the transfer: its sender must send a copy";
}

}  // namespace

Status CheckTransferField(const char* name, uint64_t value, uint64_t least, uint64_t most) {
  if (least <= value && value <= most) return {};
  return Invalid(std::string("transfer.") + name + " is " + std::to_string(value) + ": give " +
                 std::to_string(least) + " to " + std::to_string(most));
}

// Validates the trainer's C struct, and wraps its callbacks.
Status PartsOf(const weightmesh_transfer& given, Parts* parts) {
  if (given.end != nullptr) {
    parts->end = [given](const Status& status) {
      given.end(status.code, status.message.c_str(), given.context);
    };
  }
  for (const Status& status :
       {CheckTransferField("parts", given.parts, 1, transfer::kPartsMax),
        CheckTransferField("window_bytes", given.window_bytes, 0, 1 << 30)}) {
    if (!status.ok()) return status;
  }
  if (given.window_bytes % sizeof(float) != 0) {
    return Invalid("transfer.window_bytes is no multiple of 4: round it");
  }
  if (given.sizes == nullptr || given.read == nullptr || given.wants == nullptr ||
      given.write == nullptr) {
    return Invalid("transfer.sizes, read, wants or write is null: give all of them");
  }
  parts->sizes.assign(given.sizes, given.sizes + given.parts);
  parts->read = [given](uint64_t part, uint64_t offset, std::span<std::byte> to) {
    return StatusOfCallback("read", given.read(part, offset, to.data(), to.size(), given.context));
  };
  parts->wants = [given](uint64_t part, uint64_t size) {
    return given.wants(part, size, given.context) != 0;
  };
  parts->write = [given](uint64_t part, uint64_t offset, std::span<const std::byte> from) {
    return StatusOfCallback("write",
                            given.write(part, offset, from.data(), from.size(), given.context));
  };
  if (given.window_bytes != 0)
    parts->piece_bytes_max = std::min(parts->piece_bytes_max, given.window_bytes);
  return CheckTransferField("sizes[]", std::ranges::max(parts->sizes), 0, transfer::kPartBytesMax);
}

// The Parts of a member that has one empty part, and receives the winner's into `stage`. It wants
// that part only if the size fits, and sets `*has_come` then, before the bytes arrive.
Parts PartInto(std::span<float> stage, bool* has_come) {
  Parts parts{.sizes = {0}};
  parts.wants = [=](uint64_t, uint64_t size) {
    *has_come = size == stage.size_bytes();
    return *has_come;
  };
  parts.write = [stage](uint64_t, uint64_t offset, std::span<const std::byte> from) {
    std::memcpy(&stage[offset / sizeof(float)], from.data(), from.size());
    return Status{};
  };
  return parts;
}

// The running checksum of the part that is being read or received, in order from offset 0.
class Transfer::PartHash {
 public:
  // Returns size and checksum of the part up to the end of `bytes`.
  transfer::ManifestEntry Add(uint64_t offset, std::span<const std::byte> bytes) {
    if (offset == 0) XXH3_64bits_reset(&state_);
    XXH3_64bits_update(&state_, bytes.data(), bytes.size());
    return {offset + bytes.size(), XXH3_64bits_digest(&state_)};
  }
  // Returns false if `bytes` end the part, and it is not the `expected` one.
  bool Check(uint64_t offset, std::span<const std::byte> bytes, transfer::ManifestEntry expected) {
    const transfer::ManifestEntry so_far = Add(offset, bytes);
    return so_far.bytes < expected.bytes || so_far == expected;
  }

 private:
  XXH3_state_t state_ = {};
};

// During waits, `ends_wait` is asked about once a second whether to give up, and is told how much
// has arrived.
Transfer::Transfer(const AttachPlan& plan, transfer::Request request, EndsWait ends_wait)
    : socket_path_(plan.socket_path),
      ends_wait_(std::move(ends_wait)),
      request_(std::move(request)) {
  request_.run_id = plan.request.run_id;
  request_.replica_name = plan.request.replica_name;
  const auto on_progress = [](const char*, void* context) {
    const Transfer& self = *static_cast<Transfer*>(context);
    const auto text = [](uint64_t bytes) {
      return RoundedNumber(static_cast<double>(bytes) / 1e6);
    };
    const std::string done =
        " [" + text(self.bytes_taken_) + " of " + text(self.bytes_wanted_) + " MB]";
    return self.ends_wait_(self.bytes_wanted_ > 0 ? done : "") ? 1 : 0;
  };
  if (ends_wait_ != nullptr) channel_.progress().Set(on_progress, this);
}

Transfer::~Transfer() {
  // A forked child does not inherit the mapping, and so has nothing to unmap.
  if (!window_.empty() && !channel_.in_child()) UnmapHostMemory(window_.data(), window_.size());
}

// Connects to the daemon, sends the request, and maps the window.
Status Transfer::Open() {
  const Clock::time_point deadline = Clock::now() + kDaemonAnswerTime;
  if (Status status = channel_.Connect(socket_path_); !status.ok()) return status;
  // After a failure the daemon's answer has the cause.
  (void)channel_.Send(attach::MessageType::kTransferRequest, transfer::Encode(request_), deadline);
  attach::MessageType type;
  std::string payload;
  if (Status status = channel_.Receive(deadline, &type, &payload); !status.ok()) return status;
  const std::vector<UniqueFd> descriptors = channel_.TakeDescriptors();
  attach::ArenaOffer offer;
  // The daemon answers with the window's descriptor and size. Anything else is a refusal.
  if (descriptors.size() != 1 || !attach::Decode(payload, &offer)) {
    return StatusOfEnd(type == attach::MessageType::kAttachReply ? payload : "");
  }
  std::byte* address = nullptr;
  Status status =
      MapHostMemory("window bytes", descriptors[0].get(), offer.snapshot_bytes, &address);
  if (status.ok()) window_ = {address, offer.snapshot_bytes};
  return status;
}

// The status for the daemon's final reply. An empty `reply` stands for a violation of the protocol.
Status Transfer::StatusOfEnd(const std::string& reply) const {
  attach::AttachReply end;
  switch (attach::Decode(reply, &end) ? end.code : attach::ReplyCode::kInvalid) {
    case attach::ReplyCode::kOk:
      return {};
    case attach::ReplyCode::kStartTimeout:
      return {WEIGHTMESH_START_TIMEOUT, end.message};
    case attach::ReplyCode::kMismatch:
      return Refused(end.message);
    case attach::ReplyCode::kInvalid:
      return Refused("weightmeshd at " + socket_path_ + " refuses a transfer (" + end.message +
                     "): update it if it is older than the trainer");
    default:
      return Alone(end.message);
  }
}

// Opens the transfer if necessary, and tells the daemon once a second that the trainer is busy.
Status Transfer::KeepAlive() {
  if (window_.empty()) return Open();
  if (channel_.progress().EndsWait()) return Interrupted();
  return Clock::now() < heartbeat_at_ ? Status{} : Send({Report::Kind::kHeartbeat});
}

// Any report shows the daemon that the trainer is alive, so it postpones the next heartbeat.
Status Transfer::Send(const Report& report) {
  heartbeat_at_ = Clock::now() + kProgressInterval;
  return channel_.Send(attach::MessageType::kTransferReport, transfer::Encode(report),
                       heartbeat_at_ + kDaemonAnswerTime);
}

// Runs the whole transfer, and tells the trainer's `end` callback the outcome.
Status Transfer::Run(const Parts& parts) {
  parts_ = &parts;
  Status status = DoTasks();
  channel_.Close();
  if (!changed_part_error_.ok()) status = changed_part_error_;
  parts.end(status);
  return status;
}

// Does the daemon's tasks until its final reply. Each is confirmed with kDone, or with kRejected if
// its chunk must be fetched again.
Status Transfer::DoTasks() {
  PartHash filled;        // of the part that is being sent
  PartHash taken;         // of the part that is being received
  uint64_t arrivals = 0;  // how many chunks have been taken
  Status status = KeepAlive();
  if (status.ok()) status = ComputeManifest(&filled);
  for (int damaged = 0; status.ok() && damaged < kDamagedInARowMax;) {
    if (channel_.progress().EndsWait()) return Interrupted();
    attach::MessageType type;
    std::string payload;
    if (status = channel_.Receive(Clock::now() + kDaemonAnswerTime, &type, &payload); !status.ok())
      break;
    if (type == attach::MessageType::kAttachReply) return StatusOfEnd(payload);
    transfer::Task task;
    if (type != attach::MessageType::kTransferTask || payload.size() < sizeof task) continue;
    std::memcpy(&task, payload.data(), sizeof task);
    const bool fits_window =
        task.slot < window_.size() / transfer::kSlotBytes && task.bytes <= transfer::kChunkBytes;
    const bool is_manifest = task.part == kManifestPart;
    const bool fits_parts = is_manifest ? task.bytes == std::span(own_manifest_).size_bytes()
                                        : task.part <= own_manifest_.size();
    if (!fits_window || !fits_parts) return StatusOfEnd("");
    const std::span<std::byte> chunk =
        window_.subspan(task.slot * transfer::kSlotBytes, task.bytes);
    // Chunks that have arrived are numbered from 1, and must be taken in that order. 0 asks for a
    // chunk to send. In both cases the checksum follows the chunk.
    const bool is_outgoing = task.arrival == 0;
    const bool is_next = task.arrival == arrivals + 1;
    if (is_outgoing) status = Fill(task, chunk, &filled);
    const uint64_t checksum = ChunkChecksum(task, chunk);
    std::byte* const trailer = chunk.data() + chunk.size();
    if (is_outgoing) {
      std::memcpy(trailer, &checksum, sizeof checksum);
    } else if (is_next && std::memcmp(trailer, &checksum, sizeof checksum) == 0) {
      ++arrivals;
      damaged = 0;
      status = Take(task, chunk, &taken);
    } else {
      // The chunk is damaged, or out of order. Only damage counts towards the limit.
      if (is_next) ++damaged;
      status = Send({Report::Kind::kRejected});
      continue;
    }
    if (status.ok()) status = Send({Report::Kind::kDone});
    // Once the manifest has been sent or received, this member can say which parts it wants.
    if (status.ok() && is_manifest) status = ReportWantedParts();
  }
  if (!status.ok()) return status;
  return Alone("data arrives damaged again and again: look for a faulty network card or memory");
}

// Reads a *piece*, which is as much of a part as one call of the trainer's callback delivers.
Status Transfer::ReadPiece(uint64_t part, uint64_t offset) {
  piece_.resize(std::min(parts_->piece_bytes_max, parts_->sizes[part] - offset));
  piece_used_ = 0;
  return parts_->read(part, offset, piece_);
}

// Computes this member's manifest. That also stands in for the winner's until one arrives, so the
// winner itself finds no differences.
Status Transfer::ComputeManifest(PartHash* hash) {
  own_manifest_.resize(parts_->sizes.size());
  for (size_t part = 0; part < own_manifest_.size(); ++part) {
    while (own_manifest_[part].bytes < parts_->sizes[part]) {
      Status status = ReadPiece(part, own_manifest_[part].bytes);
      if (status.ok()) status = KeepAlive();
      if (!status.ok()) return status;
      own_manifest_[part] = hash->Add(own_manifest_[part].bytes, piece_);
    }
  }
  winner_manifest_ = own_manifest_;
  return {};
}

// Copies the next bytes of a part into `chunk`. If the part no longer has the checksum of the
// manifest, it is still sent, so that the receiver finds that out, too.
Status Transfer::Fill(const transfer::Task& task, std::span<std::byte> chunk, PartHash* hash) {
  if (task.part == kManifestPart) {
    std::memcpy(chunk.data(), own_manifest_.data(), chunk.size());
    return {};
  }
  const uint64_t part = task.part - 1;
  for (size_t done = 0; done < chunk.size();) {
    // At the start of a part, `piece_` still holds bytes of another one.
    const bool begins_part = task.offset + done == 0;
    if (begins_part || piece_used_ == piece_.size()) {
      if (Status status = ReadPiece(part, task.offset + done); !status.ok()) return status;
    }
    const size_t bytes = std::min(chunk.size() - done, piece_.size() - piece_used_);
    std::memcpy(&chunk[done], &piece_[piece_used_], bytes);
    done += bytes;
    piece_used_ += bytes;
  }
  if (!hash->Check(task.offset, chunk, own_manifest_[part]))
    changed_part_error_ = Invalid(ChangedText(part));
  return {};
}

// Passes a verified chunk to the trainer. The last one of a part must complete the part's checksum.
Status Transfer::Take(const transfer::Task& task, std::span<const std::byte> chunk,
                      PartHash* hash) {
  if (task.part == kManifestPart) {
    std::ranges::copy(chunk, std::as_writable_bytes(std::span(winner_manifest_)).begin());
    return {};
  }
  const uint64_t part = task.part - 1;
  if (!hash->Check(task.offset, chunk, winner_manifest_[part])) return Alone(ChangedText(part));
  bytes_taken_ += chunk.size();
  Status status;
  for (size_t done = 0; status.ok() && done < chunk.size(); done += parts_->piece_bytes_max) {
    status =
        parts_->write(part, task.offset + done,
                      chunk.subspan(done, std::min(parts_->piece_bytes_max, chunk.size() - done)));
  }
  return status;
}

// Asks the trainer about each part that differs from the winner's, and tells the daemon the
// answers.
Status Transfer::ReportWantedParts() {
  Report report{Report::Kind::kCompared};
  for (uint32_t part = 0; part < own_manifest_.size(); ++part) {
    const uint64_t size = winner_manifest_[part].bytes;
    report.sizes.push_back(size);
    if (size > transfer::kPartBytesMax) {
      return Refused(
          "the winner names a part of over 2^48 bytes: give all trainers the same release");
    }
    if (own_manifest_[part] == winner_manifest_[part]) continue;
    const bool is_wanted = parts_->wants(part, size);
    if (is_wanted) {
      report.differences.wanted.push_back(part + 1);
      bytes_wanted_ += size;
    } else {
      report.differences.ignored.push_back(part + 1);
    }
    if (Status status = KeepAlive(); !status.ok()) return status;
  }
  return Send(report);
}

}  // namespace weightmesh::client
