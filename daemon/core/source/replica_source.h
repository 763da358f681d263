// ReplicaSource: serves the snapshots of a local replica to the replicas that pull them. Core
// thread.
//
// The way of a request: Requested checks who asks. Serve chooses a snapshot: if there is none yet,
// the request waits until the next publish; if there never will be, it gets its final verdict at
// once. Otherwise the slot is held for it and its transfer starts, or is queued behind others to
// the same peer. SendEnded lets go of the slot.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/pull.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/source/claims.h"
#include "daemon/core/source/published_snapshots.h"
#include "daemon/core/source/transfers.h"
#include "daemon/core/source/waiting_requests.h"

namespace weightmesh {

class ReplicaSource {
 public:
  // All pointers must outlive the source. It exists from the attach on: another daemon may have
  // started the run before this one, and its requests wait for the first publish.
  ReplicaSource(AttachId attach, ReplicaId replica, Run* run, StepContext* context,
                ReplicaStatistics* statistics, std::vector<uint64_t> segment_bytes,
                uint32_t sends_per_peer_max, bool follows_progress);

  // `slot` holds the round of `plan`; `own` is this replica's number in the run's roster. A round
  // that is not newer than the last one is ignored. REQUIRES: run->started().
  void Publish(SlotId slot, const RoundPlan& plan, uint32_t own);
  // Nothing is published in `round`, because no slot came free, or because the trainer withholds
  // it.
  void Skip(Round round);
  void Withhold(Round round);

  // From the transport.
  void Requested(const PullRequest& request);
  void Cancelled(NodeId peer, RequestId request_id);
  void SendEnded(SendId send_id, bool sent);

  // The node is not known any more: drops what is kept for it, unless a transfer to it is left.
  void Forget(NodeId peer) { transfers_.Forget(peer); }
  // Answers DEAD to all requests that wait and to all that come. Transfers under way go on.
  void Close();
  void IgnoreSink(uint32_t sink) { claims_.Ignore(sink); }

  // `pulled_round`: as in Claims::Tick.
  void Tick(Round pulled_round);
  // May be early.
  absl::Time next_deadline() const {
    return std::min(
        {waiting_.next_deadline(), transfers_.next_deadline(), claims_.next_deadline()});
  }

  // Whether nobody reads a slot, or has a claim to one.
  bool IsIdle() const { return snapshots_.IsIdle(); }
  bool is_sending() const { return !transfers_.IsIdle(); }
  // Newest round published or skipped.
  Round passed_round() const { return snapshots_.passed_round(); }
  Round published_round() const { return snapshots_.published_round(); }

 private:
  const Member* FindReader(const PullRequest& request) const;
  bool TakesPartIn(const PullRequest& request);
  bool HasRoomToCatchUp(const PullRequest& request) const;
  bool Serve(const PullRequest& request, uint32_t reader);
  void Wait(const PullRequest& request);
  void ServeWaiting();
  void EndRead(const Transfer& transfer);
  // `record`: null means the newest one.
  void Answer(const PullRequest& request, wire::Verdict verdict,
              const StepRecord* record = nullptr);
  void Refuse(const PullRequest& request, RequestRefusal reason, wire::Verdict verdict);
  void LogSkip(Round round);

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  ReplicaStatistics* const statistics_;
  const std::vector<uint64_t> segment_bytes_;
  const uint32_t sends_per_peer_max_;

  PublishedSnapshots snapshots_;
  std::array<StepRecord, control_page::kSlotsMax> records_;  // by slot
  std::array<bool, control_page::kSlotsMax> is_idle_ = {};   // by slot, as in RoundPlan
  SlotId newest_slot_{};
  Claims claims_;
  WaitingRequests waiting_;
  Transfers transfers_;
  const Member* own_ = nullptr;  // set by the first request after the run's start
  bool closed_ = false;
  std::string skip_reason_;  // of the last skip that was logged
};

}  // namespace weightmesh
