// ChunkWindow: the sliding window of one trainer in a transfer, the exact copy of state along a
// chain of trainers. It pulls chunks from the previous member into slots of shared memory, and
// serves them to the next. Core thread.
//
// Chunks enter and leave in the order of part and offset. That order is the same on all members, so
// their waits cannot form a cycle. A chunk has one of these states:
//
//   kMissing      It must be pulled. A pull that fails is repeated, and leaves it in this state.
//   kDue          It has landed, or it is the trainer's own. It waits for the chunks before it.
//   kWithTrainer  The trainer verifies or writes the slot. If it rejects the chunk: kMissing.
//   kVerified     The reader may have it. A pull without data acknowledges it to the source.
//   kSettled      The source has answered that, or there is none.
//
// A settled chunk leaves when its reader has acknowledged it, and no transport uses its slot. So a
// source can always send again what its reader lacks, and its trainer reads each byte once.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <set>

#include "absl/time/time.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/transfer/chain.h"

namespace weightmesh {

// A transfer outlasts a link or a node that is silent for this long.
constexpr absl::Duration kTransferOutageMax = absl::Seconds(20);

class ChunkWindow {
 public:
  // `own`, `context` and the members of each place must outlive this.
  ChunkWindow(const TransferMember* own, uint32_t slots, NodeContext* context)
      : own_(*own), slots_(slots), context_(context) {}

  // REQUIRES: `part` is higher than those before.
  void Add(uint32_t part, uint64_t bytes, ChainNeighbors place);
  // The member has ended: it gets no more chunks and no more acknowledgements.
  void Drop(const TransferMember* member) { dropped_.insert(member); }
  // Starts all that can be started. Call it after each of the other methods.
  void Advance();
  // Call it several times a second, also after Close.
  void Tick();
  // Pulls and serves nothing more.
  void Close();

  // From the trainer, about its oldest task. Returns false if it has none.
  bool TaskEnded(bool is_done);
  // From the transport. They ignore ids that are not theirs.
  void On(const PullRequested& event);
  void On(const PullAnswered& event);
  void On(const PullEnded& event);
  void On(const SendEnded& event);

  bool is_empty() const { return parts_.empty() && chunks_.empty(); }
  bool awaits_trainer() const { return !tasks_.empty(); }
  // Whether no transport uses the window's memory.
  bool is_idle() const { return pulls_.empty() && sends_.empty(); }
  // The source of a missing chunk that has ended, or has answered no pull for too long. Or null.
  const TransferMember* lost_source() const { return lost_source_; }

 private:
  enum class State { kMissing, kDue, kWithTrainer, kVerified, kSettled };
  struct Part {
    uint32_t number;
    uint64_t bytes;
    ChainNeighbors place;
    uint64_t offset = 0;  // of the next chunk to enter
  };
  struct Chunk {
    transfer::Task task;
    ChainNeighbors place;  // the reader is null once it has acknowledged the chunk
    State state;
    absl::Time answered_at;  // by the source, or when the chunk has begun to wait for that
    bool is_asked = false;   // it has an open pull
    uint32_t sends = 0;      // that are open
    uint32_t wire_bytes() const { return task.bytes + transfer::kChunkChecksumBytes; }
  };
  // An open pull or send.
  struct Move {
    Chunk* chunk;
    NodeId peer;
    absl::Time since;
    bool has_data = false;  // the link's RateMeter counts it
  };
  struct HeldRequest {
    PullRequest request;
    absl::Time until;
  };

  void Admit();
  // Returns false if the chunk's pull cannot begin now.
  bool Ask(Round position, Chunk* chunk);
  void Serve(Round position, Chunk* chunk);
  void Answer(const PullRequest& request, wire::Verdict verdict);

  const TransferMember& own_;
  const uint32_t slots_;
  NodeContext* const context_;
  std::deque<Part> parts_;         // with chunks that have not entered
  std::map<Round, Chunk> chunks_;  // by position: PullRequest::round of a chunk
  std::deque<Chunk*> tasks_;
  std::map<RequestId, Move> pulls_;
  std::map<SendId, Move> sends_;
  std::map<Round, HeldRequest> held_;  // for chunks that are not verified yet
  std::set<const TransferMember*> dropped_;
  const TransferMember* lost_source_ = nullptr;
  uint64_t entered_ = 0;
  uint64_t arrivals_ = 0;
  uint64_t bytes_asked_ = 0;
  bool is_paused_ = false;  // until the next Tick, because a pull has brought nothing
};

}  // namespace weightmesh
