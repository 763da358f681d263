// The control page: the shared memory through which one trainer and its daemon talk in each round.
//
// It is the arena's control memory. Every word has one writer, named below, and the daemon checks
// whatever the trainer writes. A word is a 64-bit atomic, or plain data that an atomic publishes.
//
//   trainer: publish  -> slot word, Command kPublish, ring the daemon's doorbell (eventfd)
//   trainer: collect  -> Command kCollect, ring; wait on its own doorbell
//   daemon:  freeze   -> CollectedSegment table, collected_round, ring the trainer's doorbell
//   trainer: mix      -> MixedSegment table, Command kMixed
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>

#include "proto/outcome.h"
#include "proto/packed_name.h"
#include "proto/share_halvings.h"
#include "proto/step_record.h"

namespace weightmesh::control_page {

constexpr uint32_t kMagic = 0x31434d57;  // "WMC1"

constexpr uint32_t kSlotsMax = 8;
constexpr uint32_t kSlotsDefault = 3;
constexpr uint32_t kCommandsMax = 64;  // a power of two
constexpr uint32_t kScalarsMax = 16;
constexpr uint32_t kScalarNameBytesMax = 64;  // with the ending NUL

// A slot word is round << 2 | SlotState. A fresh slot is (0, kReadable).
enum class SlotState : uint64_t {
  kReadable = 1,  // the trainer may overwrite the slot, the daemon may read it
  kWriting = 2,   // belongs to the trainer
  kHeld = 3,      // belongs to the daemon: readers are reading the slot, or still will
};
constexpr uint64_t SlotWord(uint64_t round, SlotState state) {
  return round << 2 | static_cast<uint64_t>(state);
}
constexpr uint64_t SlotWordRound(uint64_t word) { return word >> 2; }
constexpr SlotState SlotWordState(uint64_t word) { return static_cast<SlotState>(word & 3); }

enum class CommandKind : uint32_t {
  kPublish = 1,  // `round` is readable in `slot`
  kSkip = 2,     // nothing is published in `round`: no slot became free in time
  // Freeze `round`. Overlap, async: open transfers first get overlap_grace to end. If some go on
  // and `slot` is 1, the daemon may raise `deferrals` instead; the trainer asks again after its
  // next step.
  kCollect = 3,
  kMixed = 4,     // `round` is mixed: the MixedSegment table is valid, the inbox is free again
  kCaughtUp = 5,  // a joining replica has collected all segments
  // The next publish, in `round`, has no training before it: the replicas exchange until their
  // consensus distance is at most `distance_bits`.
  kAgree = 6,
  // Before each round of an agreement, and after the last one: the trainer waits until the daemon
  // has raised `meetings`, which takes about a round.
  kMeet = 7,
  kCopyTaskDone = 8,  // `round` is the word `copy_task`
  // Instead of kMixed, if `tree_delivery` has repeats left: nothing of `round` is mixed yet. The
  // daemon pulls again what the MixedSegment table calls corrupt, and changes `tree_delivery`.
  kPullAgain = 9,
};

// What a founder's trainer does while the first weights are copied (FirstCopyLayout). The word
// `copy_task` is the task's number << 2 | CopyTask.
enum class CopyTask : uint64_t {
  kNone = 0,
  kOffer = 1,  // write the own weights into the arena
  // Verify the weights in the arena, and fill in the MixedSegment table. If all segments are good,
  // they replace the own weights.
  kTake = 2,
  kEnd = 3,  // all founders have equal weights; this needs no answer
};
constexpr uint64_t NextCopyTaskWord(uint64_t word, CopyTask task) {
  return ((word >> 2) + 1) << 2 | static_cast<uint64_t>(task);
}
constexpr CopyTask CopyTaskOf(uint64_t word) { return static_cast<CopyTask>(word & 3); }

struct Command {
  uint64_t round;
  uint32_t kind;  // CommandKind
  uint32_t slot;  // kPublish; kAgree, kMeet: 1 for the first of an agreement, then 0
  // kAgree: a double, the largest consensus distance to stop at; infinity: any. kPublish:
  // kWithheld, or the most peers of this round << kPeersShift. kMeet: ConsensusRequestWord
  // (exact_mean.h). 0 otherwise.
  uint64_t distance_bits;
};
static_assert(sizeof(Command) == 24);
constexpr uint64_t kWithheld = 1;  // in a run that counts steps: nobody may read the snapshot
constexpr int kPeersShift = 8;     // in a run with fragments; 0 peers: RunConfig.peers

// A number that the trainer reports (weightmesh_report). The name is written once, before
// scalar_count is raised over it.
struct Scalar {
  char name[kScalarNameBytesMax];
  std::atomic<uint64_t> value_bits;  // of a double
};
static_assert(sizeof(Scalar) == 72);

// The run's mean of one Scalar, written by the daemon. run_scalars.h reads and writes it.
struct RunScalar {
  std::atomic<uint64_t> key;  // a hash of its name; 0: the row is empty
  std::atomic<uint64_t> value_bits;
  std::atomic<uint64_t> replicas;
};

// Written by the daemon when it freezes a round; valid for the round in collected_round.
struct CollectedSegment {
  uint32_t delivered;     // 1: inbox buffer `buffer` holds a segment to verify and mix
  uint32_t outcome;       // Outcome, when not delivered
  uint32_t buffer;        // below ArenaLayout::inbox_buffers
  uint8_t source_site;    // SourceSite
  PullHalvings halvings;  // 0 for a trainer without AttachRequest::takes_shares
  uint64_t source_round;  // round of the delivered snapshot
  uint64_t source_high;   // replica_id of its publisher: part of the checksums' key
  uint64_t source_low;
};
static_assert(sizeof(CollectedSegment) == 40);

// Written by the trainer after it has mixed, for every delivered segment.
struct MixedSegment {
  uint32_t outcome;           // kArrived, kCorrupt or kRefused
  uint32_t blocks_bad;        // of kCorrupt
  double difference_squared;  // sum over the segment of (Q(peer) - own)², 0 unless mixed
};
static_assert(sizeof(MixedSegment) == 16);

struct alignas(64) ControlPage {
  // Written by the daemon before the trainer sees the page; constant.
  uint32_t magic;
  uint32_t segments;
  uint32_t slots;
  uint64_t page_bytes;

  // Daemon -> trainer, for transfers and for the exact mean.
  std::atomic<uint64_t> donor;  // while the replica joins: one that has the weights, to invite
  // The meeting of a transfer of weights that waits for this replica; 0: none.
  std::atomic<uint64_t> weights_invitation;
  std::atomic<uint32_t> agreed_replicas;  // how many stop at agreed_at
  std::atomic<uint32_t> all_have_met;     // 1: all replicas are in this agreement's tree

  // Daemon -> trainer.
  alignas(64) std::atomic<uint64_t> next_round;  // the round that the next publish must carry
  std::atomic<uint64_t> collected_round;         // newest round whose results are in the table
  std::atomic<uint64_t> publish_wait_us;         // longest wait for a slot; then skip the publish
  std::atomic<uint64_t> collect_wait_us;         // longest wait for a collect; then give up
  std::atomic<uint64_t> view_replicas;           // replicas in the view, this one included
  std::atomic<uint64_t> mesh_newest_round;       // newest known published round
  std::atomic<uint64_t> active_from;             // first round to take part in; 0: not known yet
  std::atomic<uint64_t> leaves_at;  // first round in which it no longer takes part; 0: none
  std::atomic<uint64_t> agreed_at;  // the round after which all replicas stop; 0: not known yet
  std::atomic<uint64_t> agreed_distance_bits;  // a double: the consensus distance at agreed_at
  // 1: the replica stood still while the run continued. The daemon ends the attachment, and the
  // trainer joins the run again at once.
  std::atomic<uint64_t> rejoins;
  // A double: the mixing weight of each pull of collected_round. 0 means RunConfig.alpha.
  std::atomic<uint64_t> alpha_bits;
  std::atomic<uint64_t> meetings;   // how many kMeet the daemon has answered
  std::atomic<uint64_t> deferrals;  // how many kCollect it has deferred
  std::atomic<uint64_t> copy_task;
  std::atomic<uint64_t> copy_tag;  // names the weights of copy_task: the key of their checksums

  // Trainer -> daemon.
  alignas(
      64) std::atomic<uint64_t> commands_posted;  // count; the next goes to index % kCommandsMax
  std::atomic<uint64_t> slot_wanted;              // 1: ring the trainer when a slot becomes free
  std::atomic<uint64_t> scalar_count;
  // Daemon -> trainer: TreeDeliveryWord (exact_mean.h) of collected_round.
  std::atomic<uint64_t> tree_delivery;
  // Daemon -> trainer, as in daemon/core/consensus/staleness_tracker.h.
  std::atomic<uint32_t> is_outdated;
  std::atomic<uint32_t> is_apart;
  // Trainer -> daemon, before kPublish and kMeet.
  std::atomic<uint64_t> stop;           // the step at which the trainer's loop ends; 0: unknown
  std::atomic<uint32_t> meeting_terms;  // ConsensusWaitWord (exact_mean.h)
  // Daemon -> trainer, before `meetings`.
  std::atomic<uint32_t> meeting_result;  // ConsensusOutcomeWord
  std::atomic<uint64_t> agreed_step;     // of the mean; 0: each replica keeps its own

  // Daemon -> trainer.
  alignas(64) std::atomic<uint64_t> commands_taken;
  // Grows about twice a second while the daemon works for a long wait of the trainer. The next
  // three words are as new as this one.
  std::atomic<uint64_t> pulses;
  std::atomic<uint64_t> bytes_due;      // of all pulls of the present round, pass or copy
  std::atomic<uint64_t> bytes_landed;   // of these
  std::atomic<uint64_t> moving_pulses;  // how many pulses have seen data on its way
  std::atomic<uint64_t> transfer_us;    // what the pulls of a round take at the measured rate
  std::atomic<uint64_t> shortfall;      // ShortfallWord (shortfall.h)
  // With fragments: for how long data of collected_round was on its way.
  std::atomic<uint64_t> busy_us;

  // Both sides write these. The trainer: kReadable -> kWriting -> kHeld (lockstep) or kReadable.
  // The daemon: kReadable -> kHeld -> kReadable.
  alignas(64) std::atomic<uint64_t> slot_words[kSlotsMax];

  alignas(64) Command commands[kCommandsMax];
  alignas(64) Scalar scalars[kScalarsMax];
  alignas(64) RunScalar run_scalars[kScalarsMax];

  // Daemon -> trainer: an operator's newest request, as steering.h reads and writes it.
  std::atomic<uint64_t> request;         // its ticket << 1, and 1 if it is a stop
  std::atomic<uint64_t> waiting_ticket;  // that of a stop that may wait for the next save, or 0
  // The trainer's own note that it has sent a report. A reconnection brings a new page without it.
  std::atomic<uint64_t> has_reported;
};

static_assert(std::atomic<uint64_t>::is_always_lock_free && sizeof(std::atomic<uint64_t>) == 8);

// The tables follow the page: CollectedSegment[rows], then MixedSegment[rows]. Each pull of a round
// has a row: that of a segment from its nth peer (from 0) is nth × segments + segment.
constexpr uint64_t CollectedOffset() { return sizeof(ControlPage); }
constexpr uint64_t MixedOffset(uint64_t rows) {
  return (CollectedOffset() + rows * sizeof(CollectedSegment) + 63) / 64 * 64;
}
constexpr uint64_t ControlPageBytes(uint64_t rows) {
  return MixedOffset(rows) + rows * sizeof(MixedSegment);
}

// Follows the tables, in a run that counts steps.
struct alignas(64) StepPage {
  // Daemon -> trainer. What the sources of collected_round have told, each field at its largest;
  // `round` is 0 if none has. Before the replica's first round: where the run is at that round.
  std::atomic<uint64_t> lineage;  // of this replica
  std::atomic<uint64_t> round;
  std::atomic<uint64_t> step;
  std::array<std::atomic<uint64_t>, kMarks> marks;
  // 1: the replica has asked to join, but its own weights are the most trained. It takes none.
  std::atomic<uint64_t> keeps_weights;
  // The meeting of a transfer of state that waits for this replica; 0: there is none.
  std::atomic<uint64_t> invitation;
  // A PackedName: a replica that has long waited for this one in a consensus. The daemon writes the
  // first word last.
  std::array<std::atomic<uint64_t>, kPackedNameWords> waiter;

  // Trainer -> daemon, by slot; written before kPublish. Only step and marks count.
  alignas(64) std::array<StepRecord, kSlotsMax> published;
};
static_assert(sizeof(StepPage) == 768);

constexpr uint64_t StepPageOffset(uint64_t rows) { return (ControlPageBytes(rows) + 63) / 64 * 64; }
constexpr uint64_t ControlMemoryBytes(uint64_t rows, bool counts_steps) {
  return counts_steps ? StepPageOffset(rows) + sizeof(StepPage) : ControlPageBytes(rows);
}

}  // namespace weightmesh::control_page
