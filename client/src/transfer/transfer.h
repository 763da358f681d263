// Transfer: a trainer's side of one exact copy of bytes between trainers, such as an optimizer's
// state for a replica that joins. One thread uses it, except for Cut.
//
// All *members* of a transfer give the same id. The one with the highest rank is the *winner*, and
// the others get its bytes where theirs differ. The bytes are numbered *parts*, which the
// *manifest* lists with their sizes and checksums. The daemons move them in *chunks* through a
// *window* of shared memory, and give the trainers the tasks of reading, verifying and writing
// those chunks (proto/transfer.h).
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

// How long replicas wait for each other in a transfer that they all begin at about the same time.
constexpr std::chrono::milliseconds kRendezvousTimeout{15'000};

// The bytes of one member, and the callbacks that reach them. `wants` is asked about each part in
// which the winner differs, and `end` gets the result.
struct Parts {
  std::vector<uint64_t> sizes;
  std::function<Status(uint64_t part, uint64_t offset, std::span<std::byte> to)> read = {};
  std::function<bool(uint64_t part, uint64_t size)> wants = [](uint64_t, uint64_t) {
    return false;
  };
  std::function<Status(uint64_t part, uint64_t offset, std::span<const std::byte> from)> write = {};
  std::function<void(const Status&)> end = [](const Status&) {};
  // The most bytes in one read or write. It is large, because each call may wait for Python's GIL.
  uint64_t piece_bytes_max = 4 << 20;
};

// Converts the trainer's C struct. INVALID names a wrong field among those that describe the parts.
Status PartsOf(const weightmesh_transfer& given, Parts* parts);
Status CheckTransferField(const char* name, uint64_t value, uint64_t least, uint64_t most);
// The Parts of a member that only receives one part, into `stage`. It accepts that part only if it
// has the size of `stage`, and sets `*has_come` then.
Parts PartInto(std::span<float> stage, bool* has_come);

class Transfer {
 public:
  // Called about once a second, and ends the transfer if it returns true. `done` is
  // empty, or a text for the user that says how much has arrived.
  using EndsWait = std::function<bool(const std::string& done)>;

  // `plan` gives the socket and the names of `request`. `ends_wait` may be empty.
  Transfer(const AttachPlan& plan, transfer::Request request, EndsWait ends_wait);
  ~Transfer();

  // Lets the others meet this member before its parts are ready. Call it each second until Run.
  Status KeepAlive();
  // The statuses are those of weightmesh_transfer_state. Calls parts.end.
  Status Run(const Parts& parts);
  // Ends every wait. Any thread that holds the lock may call it.
  void Cut(const ForkLock& lock) { channel_.Cut(lock); }

 private:
  class PartHash;

  // Connects to the daemon, sends the request, and maps window_.
  Status Open();
  // Does the daemon's tasks until its final reply.
  Status DoTasks();
  // Reads all own parts once, to compute own_manifest_.
  Status ComputeManifest(PartHash* hash);
  // These two handle one chunk to send, and one that has arrived.
  Status Fill(const transfer::Task& task, std::span<std::byte> chunk, PartHash* hash);
  Status Take(const transfer::Task& task, std::span<const std::byte> chunk, PartHash* hash);
  // Tells the daemon which of the winner's parts this member wants.
  Status ReportWantedParts();
  // Reads the piece that begins at `offset` into piece_.
  Status ReadPiece(uint64_t part, uint64_t offset);
  Status Send(const transfer::Report& report);
  // Decodes the daemon's final reply. An empty one stands for a violation of the protocol.
  Status StatusOfEnd(const std::string& reply) const;

  const std::string socket_path_;
  const EndsWait ends_wait_;
  transfer::Request request_;
  AttachChannel channel_;
  std::span<std::byte> window_;
  const Parts* parts_ = nullptr;
  std::vector<transfer::ManifestEntry> own_manifest_;
  std::vector<transfer::ManifestEntry> winner_manifest_;
  std::vector<std::byte> piece_;  // the result of the last read
  size_t piece_used_ = 0;         // how many of its bytes have been put into chunks
  uint64_t bytes_wanted_ = 0;
  uint64_t bytes_taken_ = 0;
  Clock::time_point heartbeat_at_;
  // Not OK if an own part has changed while it was sent. The transfer goes on, so that the receiver
  // finds the wrong checksum, and Run reports this at the end.
  Status changed_part_error_;
};

}  // namespace weightmesh::client
