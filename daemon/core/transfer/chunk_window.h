// ChunkWindow: the sliding window of one trainer in a *transfer*, the exact copy of state along a
// chain of trainers (its *members*). The state has numbered *parts*, which are cut into *chunks*.
// The window *pulls* (requests) each chunk from the previous member, its *source*, into a *slot* of
// the memory that it shares with the trainer. It gives the trainer the *task* to verify the chunk,
// and then serves it to the next member, its *reader*. Where the chain begins, the task is to write
// the chunk instead. Used only on the event loop's thread.
//
// Chunks enter and leave in the order of part and offset. That order is the same on all members, so
// their waits cannot form a cycle. A chunk has one of these states:
//
//   kMissing      It must be pulled. A pull that fails is repeated, and leaves it in this state.
//   kDue          It has arrived, or it is the trainer's own. It waits for the chunks before it.
//   kWithTrainer  The trainer verifies or writes the slot. If it rejects the chunk: kMissing.
//   kVerified     The reader may have it. A pull without data acknowledges it to the source.
//   kSettled      The source has answered that acknowledgement, or there is no source.
//
// A settled chunk leaves when its reader has acknowledged it, and no transport uses its slot. So a
// source can always send again what its reader lacks, and its trainer reads each byte once.
//
// The owner calls Add for each part, passes on the trainer's and the transport's events, and calls
// Advance after each. It is done when is_empty(). After Close it must keep the memory until
// is_idle().
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <set>

#include "absl/time/time.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/transfer/chain.h"

namespace weightmesh {

// A transfer survives a link or a daemon that is silent for this long.
constexpr absl::Duration kTransferOutageMax = absl::Seconds(20);

class ChunkWindow {
 public:
  // `own`, `context` and all sources and readers must outlive this.
  ChunkWindow(const TransferMember* own, uint32_t slots, NodeContext* context)
      : own_(*own), slots_(slots), context_(context) {}

  // Queues a part. `neighbors` has this member's source and reader for it, of which either may be
  // null. REQUIRES: `part` is higher than those before.
  void Add(uint32_t part, uint64_t bytes, ChainNeighbors neighbors);
  // The member has ended: it gets no more chunks and no more acknowledgements.
  void Drop(const TransferMember* member) { dropped_.insert(member); }
  // Starts all that can be started. Call it after each of the other methods.
  void Advance();
  // Checks the timeouts. Call it several times a second, also after Close.
  void Tick();
  // Pulls and serves nothing more.
  void Close();

  // The trainer has ended its oldest task, and has rejected the chunk unless `is_done`. Returns
  // false if it had no task.
  bool TaskEnded(bool is_done);
  // From the transport: a reader's request, the answer to an own pull, and the end of a pull or a
  // send. They ignore ids that are not theirs.
  void On(const PullRequested& event);
  void On(const PullAnswered& event);
  void On(const PullEnded& event);
  void On(const SendEnded& event);

  bool is_empty() const { return parts_.empty() && chunks_.empty(); }
  bool awaits_trainer() const { return !tasks_.empty(); }
  // Whether no transport uses the window's memory.
  bool is_idle() const { return pulls_.empty() && sends_.empty(); }
  // A source that is still needed, but has ended or has answered no pull for too long. Or null.
  const TransferMember* lost_source() const { return lost_source_; }

 private:
  enum class State { kMissing, kDue, kWithTrainer, kVerified, kSettled };
  struct Part {
    uint32_t number;
    uint64_t bytes;
    ChainNeighbors neighbors;
    uint64_t offset = 0;  // of the next chunk to enter
  };
  struct Chunk {
    transfer::Task task;       // its part, offset, size and slot
    ChainNeighbors neighbors;  // the reader is null once it has acknowledged the chunk
    State state;
    absl::Time unanswered_since;  // InfiniteFuture unless it waits for its source's answer
    bool has_open_pull = false;
    uint32_t sends = 0;  // that are open
    uint32_t wire_bytes() const { return task.bytes + transfer::kChunkChecksumBytes; }
  };
  // An open pull or send.
  struct OpenOperation {
    Chunk* chunk;
    NodeId peer;
    absl::Time began;
    absl::Time cut_at = absl::InfinitePast();  // when it has last caused its link to be cut
    bool has_data = false;                     // its data has begun, and counts in the link's rate
  };
  // How chunks move to or from one node.
  struct Progress {
    absl::Time moved_at = absl::InfinitePast();  // when one has last arrived
    int slowness = 1;                            // the factor on the time that the next may take
  };
  // A reader's request for a chunk that cannot be sent yet.
  struct HeldRequest {
    PullRequest request;
    absl::Time until;
  };

  // Lets finished chunks leave the window, and new ones enter.
  void Slide();
  // Requests a missing chunk, or acknowledges a verified one. Returns false if that must wait. A
  // *position* identifies a chunk by its part and offset, and has the type of a round number.
  bool PullOrAcknowledge(Round position, Chunk* chunk);
  void Serve(Round position, Chunk* chunk);  // sends it if its reader has asked
  void Answer(const PullRequest& request, wire::Verdict verdict);
  void NoteProgress(const OpenOperation& operation, bool is_delivered);

  const TransferMember& own_;
  const uint32_t slots_;
  NodeContext* const context_;
  std::deque<Part> parts_;         // with chunks that have not entered
  std::map<Round, Chunk> chunks_;  // by position, which requests carry in their field `round`
  std::deque<Chunk*> tasks_;       // the chunks that are with the trainer, oldest first
  std::map<RequestId, OpenOperation> pulls_;
  std::map<SendId, OpenOperation> sends_;
  std::map<Round, HeldRequest> held_;  // for chunks that are not verified yet
  std::map<NodeId, Progress> progress_;
  std::set<const TransferMember*> dropped_;
  const TransferMember* lost_source_ = nullptr;
  uint64_t entered_ = 0;          // all chunks so far
  uint64_t arrivals_ = 0;         // those of them that come from a source
  uint64_t open_pull_bytes_ = 0;  // of the data that they ask for
  bool is_paused_ = false;        // until the next Tick, because a pull has brought nothing
};

}  // namespace weightmesh
