// Transfer: a trainer's side of one transfer, in the protocol of proto/transfer.h. It does the
// daemon's tasks: it reads, verifies and writes. Used by one thread, except for Cut.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "client/include/weightmesh/transfer.h"
#include "client/src/link/attach_channel.h"
#include "client/src/model/attach_plan.h"
#include "proto/transfer.h"

namespace weightmesh::client {

// Replicas that have just met in their run wait this long for each other.
constexpr std::chrono::milliseconds kRendezvousTimeout{15'000};

// The bytes of one member. The functions are those of weightmesh_transfer.
struct Parts {
  std::vector<uint64_t> sizes;
  std::function<Status(uint64_t part, uint64_t offset, std::span<std::byte> to)> read = {};
  std::function<bool(uint64_t part, uint64_t size)> wants = [](uint64_t, uint64_t) {
    return false;
  };
  std::function<Status(uint64_t part, uint64_t offset, std::span<const std::byte> from)> write = {};
  std::function<void(const Status&)> end = [](const Status&) {};
  // Of one read or write. Few calls matter where each must wait for an interpreter's lock.
  uint64_t piece_bytes_max = 4 << 20;
};

// INVALID names a wrong field among those that describe the parts.
Status PartsOf(const weightmesh_transfer& given, Parts* parts);
Status CheckTransferField(const char* name, uint64_t value, uint64_t least, uint64_t most);
// One part that fills `stage`, if it has that size. `*has_come` says so.
Parts PartInto(std::span<float> stage, bool* has_come);

class Transfer {
 public:
  // Asked about once a second. `done` is "" or says for people how much has arrived.
  using EndsWait = std::function<bool(const std::string& done)>;

  // `plan` gives the socket and the names of `request`. `ends_wait` may be empty.
  Transfer(const AttachPlan& plan, transfer::Request request, EndsWait ends_wait);
  ~Transfer();

  // Lets the others meet this member before its parts are ready. Call it each second until Run.
  Status KeepAlive();
  // The statuses are those of weightmesh_transfer_state. Calls parts.end.
  Status Run(const Parts& parts);
  // Any thread that holds the lock. Ends every wait.
  void Cut(const ForkLock& lock) { channel_.Cut(lock); }

 private:
  class PartHash;

  Status Open();
  Status DoTasks();
  Status Describe(PartHash* hash);
  Status Fill(const transfer::Task& task, std::span<std::byte> chunk, PartHash* hash);
  Status Take(const transfer::Task& task, std::span<const std::byte> chunk, PartHash* hash);
  Status Compare();
  // Reads the piece that begins at `offset` into piece_.
  Status ReadPiece(uint64_t part, uint64_t offset);
  Status Send(const transfer::Report& report);
  Status StatusOfEnd(const std::string& reply) const;

  const std::string socket_path_;
  const EndsWait ends_wait_;
  transfer::Request request_;
  AttachChannel channel_;
  std::span<std::byte> window_;
  const Parts* parts_ = nullptr;
  std::vector<transfer::ManifestEntry> own_;
  std::vector<transfer::ManifestEntry> manifest_;  // the winner's
  std::vector<std::byte> piece_;
  size_t piece_used_ = 0;
  uint64_t bytes_wanted_ = 0;
  uint64_t bytes_taken_ = 0;
  Clock::time_point heartbeat_at_;
  Status changed_;  // not OK: an own part has changed. Its reader must get it, to find that out.
};

}  // namespace weightmesh::client
