// FirstCopy: one replica's part in giving all *founders*, the replicas that start a run, the same
// initial weights bit for bit. They may come with different seeds or checkpoints. Used only on the
// event loop's thread.
//
// Only the trainer can touch its tensors. So the daemon gives it *tasks*, and the weights pass
// through the *arena*, the memory that both share, one segment (slice of the model) at a time.
//
// 1. Each founder reports a hash of its weights, their *tag*. Equal tags need no copy.
// 2. The trainers that have the winning weights (core/run/first_weights.h) write them into their
//    arenas.
// 3. The other founders pull them, in one or more attempts (*passes*), and serve each segment as
//    soon as it has arrived. The checksums are keyed with the tag, so it does not matter who passes
//    a segment on.
// 4. A trainer verifies and takes the whole copy. Then its replica reports the winning tag, too.
//
// The copy uses the same memory as the training rounds. So a founder cannot begin to train until
// all have the weights. One that the others have left behind joins the run later instead.
//
// States:
//   created       No sink_. Requests wait. Ends with Start.
//   copying       Continue begins passes, and assigns tasks to the trainer.
//   with trainer  awaits_trainer_. No pass begins and tag_ is fixed, until TaskDone.
//   closed        Final. Requests are refused. Transfers may touch the arena until is_over().
// Invariant: tag_ names other weights only after all transfers of the previous ones have ended.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/run/first_weights.h"
#include "daemon/core/sink/replica_sink.h"
#include "daemon/core/source/transfers.h"
#include "daemon/core/source/waiting_requests.h"
#include "proto/control_page.h"

namespace weightmesh {

class FirstCopy {
 public:
  // A founder that has the weights waits at least this long for others that make no progress.
  static constexpr absl::Duration kTimeoutMin = absl::Seconds(30);

  // `run` and `context` must outlive this. It is made as soon as the trainer attaches, because
  // other daemons may start the run, and ask for weights, before this one does.
  FirstCopy(AttachId attach, ReplicaId replica, Run* run, StepContext* context,
            std::vector<uint64_t> segment_bytes, uint32_t sends_per_peer_max);

  // REQUIRES: the run has started with this replica.
  void Start();
  // Looks at the time and at what the others report, and takes the next step. Call it after news,
  // several times a second, and at next_deadline().
  void Continue();
  absl::Time next_deadline() const;
  // Pulls and serves nothing more.
  void Close();

  // The trainer has done task(). After kTake, `results` says which segments were intact.
  void TaskDone(absl::Span<const MixedSegmentResult> results);

  // From the transport. The first three are about other founders' pulls, and the last two about
  // this one's.
  void Requested(const PullRequest& request);
  void Cancelled(NodeId peer, RequestId request_id);
  void SendEnded(SendId send_id, bool sent);
  void Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer);
  void PullEnded(SegmentId segment, uint32_t buffer, PullEnd end);

  // What the trainer is shown in shared memory: its task, and the weights that it is about.
  uint64_t task() const { return task_; }
  uint64_t tag() const { return tag_; }
  // What makes this replica's pulls. Null before Start.
  const ReplicaSink* sink() const { return sink_.get(); }
  bool is_sending() const { return !transfers_.IsIdle(); }
  // Whether the others train without this replica.
  bool must_join() const { return must_join_; }
  // Whether it is closed, and no transfer touches the arena any more.
  bool is_over() const { return closed_ && IsIdle(); }

 private:
  ReplicaInfo& own() const { return run_->Find(replica_)->info; }
  bool IsIdle() const { return transfers_.IsIdle() && (sink_ == nullptr || sink_->IsIdle()); }
  // The next step while some founders lack the winning weights: offer them, pull or take them, or
  // stop waiting for the others.
  void Copy(const FirstWeights& weights);
  void BeginPass(FirstWeights weights);
  void Assign(control_page::CopyTask task);
  // Closes the copy, and lets the replica train.
  void Finish();
  // Sends, queues or refuses the segment. Returns false if the request must wait for it.
  bool Serve(const PullRequest& request);
  void ServeWaiting();
  void Answer(const PullRequest& request, wire::Verdict verdict);

  const AttachId attach_;
  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  const std::vector<uint64_t> segment_bytes_;

  WaitingRequests waiting_;       // requests for segments that are not here yet
  Transfers transfers_;           // the sends to other founders
  ReplicaStatistics statistics_;  // required by the sink; not reported, since this is no round
  std::unique_ptr<ReplicaSink> sink_;

  uint64_t tag_ = 0;               // of the weights in the arena; 0: none, or they are changing
  std::vector<bool> in_arena_;     // by segment
  std::vector<uint32_t> sources_;  // by segment: the replica that the last pass asked
  uint32_t passes_ = 0;            // for this tag
  uint64_t task_ = 0;              // a CopyTask, in a word that changes with each assignment
  bool awaits_trainer_ = false;
  bool must_join_ = false;
  bool closed_ = false;
  absl::Time began_at_;
  absl::Time progress_at_;  // kTimeoutMin counts from here
  absl::Time next_pass_at_;
};

}  // namespace weightmesh
