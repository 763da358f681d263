// LocalReplica: one trainer's replica on this daemon, from attach to the last transfer. Core
// thread.
//
// A class plans each kind of round: FirstCopy, CatchUpPlanner, GossipPlanner, Agreement and
// ExactAgreement.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/consensus/agreement.h"
#include "daemon/core/consensus/exact_agreement.h"
#include "daemon/core/consensus/partition_watch.h"
#include "daemon/core/consensus/staleness_tracker.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/replica/first_copy.h"
#include "daemon/core/round/catch_up_planner.h"
#include "daemon/core/round/gossip_planner.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/run/standstill_watch.h"
#include "daemon/core/sink/replica_sink.h"
#include "daemon/core/source/replica_source.h"

namespace weightmesh {

class LocalReplica {
 public:
  // `run` and `context` must outlive the replica.
  LocalReplica(const AttachRequested& request, ReplicaId replica, Run* run, StepContext* context,
               uint32_t sends_per_peer_max);

  AttachId attach() const { return attach_; }
  ReplicaId replica() const { return replica_; }
  Run& run() const { return *run_; }
  ReplicaState state() const { return state_; }
  // Since when it waits for the run's start.
  absl::Time waits_since() const { return waits_since_; }
  // As AttachRequested::returns.
  bool returns() const { return returns_; }
  // When the replica gives up waiting for the run's start.
  absl::Time start_deadline() const { return start_deadline_; }

  // The links to the others are there: a founder becomes active, and a joining replica may catch
  // up. Emits StartReplica. REQUIRES: the run has started with this replica in its roster.
  void Start();
  // The replica joins a run that has started. REQUIRES: !started().
  void Join() { SetState(ReplicaState::kJoining); }
  // Before the start, in a run that counts steps: the replica takes the weights of `lineage`, or
  // keeps its own, which begin it. A founder gets its lineage from the first copy instead.
  void TakeWeightsOf(uint64_t lineage, const Newcomer& own);
  void KeepWeights(uint64_t lineage, uint64_t step);
  // The replica founds its run again, and others had reached `step` without it; 0: none.
  void NoteMissedStep(uint64_t step) { staleness_.NoteMissedStep(step); }
  // Cuts the replica off if the lead has another lineage, or if nobody is left to give it weights.
  void FollowLead();
  // UpdatePage::invitation and weights_invitation.
  void Invite(uint64_t invitation, uint64_t weights_invitation);
  // UpdatePage::request.
  void Ask(steering::Request request);
  // Ends the attachment, and tells the trainer to join the run again. Ignored if it has ended.
  void CutOff(std::string reason);
  // The replica has caught up: it becomes active from a round that all others can hear of in time.
  void TakePart();

  // From the trainer; ignored unless active.
  void Publish(const Published& event);
  void SkipPublish(Round round);
  void Collect(Round round, bool may_defer);
  // Of the copy of the first weights; ignored when that is over.
  void CopyTaskDone(absl::Span<const MixedSegmentResult> results);
  void ContinueFirstCopy();
  // The trainer exchanges `round`, which it publishes next, without training, to agree within
  // `distance` (Agreement::Want).
  void WantAgreement(Round round, double distance, bool first);
  // The trainer waits before a round of an agreement (MeetingRequested). EndMeetingIfDecided lets
  // it go on, in any state of the replica.
  void Meet(const MeetingRequested& meeting);
  void EndMeetingIfDecided();
  void PullAgain(const PullAgainRequested& request);
  // Returns true if the others must hear now that this replica agrees.
  bool Mixed(Round round, absl::Span<const MixedSegmentResult> results);
  // Stays until nobody reads a snapshot or has a claim to one, at most for a round deadline that
  // the trainer gave. Emits FinishLeave then.
  void Leave();
  // Announces the first round in which the replica takes no part any more. Its trainer goes on
  // until then, and leaves. Ignored unless active.
  void Drain();
  // The trainer has not come to that round in time: the replica leaves now, and its trainer hears
  // so at its next publish. Ignored unless the replica takes part; a joining one drains once it
  // does.
  void EndDrain();
  // The trainer is gone. The replica is dead, unless it had left.
  void Die();

  // From the transport.
  void Requested(const PullRequest& request);
  void Cancelled(NodeId peer, RequestId request_id);
  // The same. REQUIRES: started.
  void Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer);
  void PullEnded(SegmentId segment, uint32_t buffer, PullEnd end);
  void SendEnded(SendId send_id, bool sent);
  // For the statistics. `peer` is a number in the run's roster.
  void CountDatagram(uint32_t peer, uint64_t bytes, bool is_sent);

  ReplicaSource& source() { return source_; }
  bool started() const { return sink_ != nullptr; }

  void Tick();
  absl::Time next_deadline() const;

  // The newest round of the run has changed, and the trainer must know it.
  void NewestRoundChanged();
  // This daemon stood still for `time`.
  void DaemonStoodStill(absl::Duration time) {
    standstill_.DaemonStoodStill(context_->now(), time);
  }
  // Whether the replica stood still while the run went on. Its trainer is told to join anew, and
  // its attachment ends.
  bool is_cut_off() const { return page_.rejoins; }

  // Emits FreeArena and returns true, once, when the trainer is gone and no transfer touches the
  // arena any more.
  bool Free();
  bool freed() const { return freed_; }
  // Whether the trainer's attachment has ended.
  bool gone() const { return gone_; }

  const ReplicaStatistics& statistics() const { return statistics_; }
  const DerivedTimes& Times() const { return times_; }
  Round published_round() const;
  Round mixed_round() const;
  // When data last came or went, or was on its way; InfinitePast if never.
  absl::Time moved_at() const { return IsMoving() ? context_->now() : moved_at_; }
  // Why little arrives, and the cure; empty if enough arrives.
  std::string ShortfallText() const;

 private:
  bool Accepts(Round round) const;
  bool IsFarAhead(Round round) const;
  void WarnIfFarAhead(Round round);
  bool CutOffIfStoodStill(bool publishes = false);
  bool ComeTo(Round round, uint64_t step = 0);
  bool is_meeting() const { return page_.meetings != meetings_ && !gone_; }
  bool HasEnded(Round round) const;
  void PlanRound(Round round, uint32_t peers_max);
  CatchUpPlanner catch_up() const { return {own_, lineage_, run_, context_}; }
  void BeginCatchUp(Round round);
  bool IsMoving() const;
  void DeliverIfReady();
  void SetState(ReplicaState state);
  void FinishLeaveWhenIdle();

  // local_replica_consensus.cc
  absl::Duration LastRoundTime() const;
  bool WorksForMeeting() const;
  void FollowMeeting();

  // local_replica_steps.cc
  bool counts_steps() const { return run_->config().counts_steps; }
  bool has_published() const { return last_publish_ != absl::InfinitePast(); }
  bool CutOffIfBehind(const StepRecord& record);
  bool CutOffIfMissedSteps(bool publishes);
  bool CutOffIfOutdated(Round round);
  bool CutOffIfAhead(Round round);
  bool RefusesAfterPartition(const PullRequest& request);
  uint32_t CountReplicas() const;
  void NoteStep(const Published& event);
  StepRecord ReceivedRecord();

  // local_replica_page.cc
  void UpdateTrainer();
  uint64_t ChooseDonor() const;
  void UpdateStaleness();
  void SetAgreement(UpdatePage* page) const;
  void ReportShortfall();
  void Pulse();

  const AttachId attach_;
  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  const std::vector<uint64_t> segment_bytes_;
  const absl::Time waits_since_;
  const absl::Time start_deadline_;
  const bool follows_progress_;
  const bool returns_;

  ReplicaState state_ = ReplicaState::kWaiting;
  bool gone_ = false;
  bool freed_ = false;
  bool leaving_ = false;
  absl::Time leave_deadline_ = absl::InfiniteFuture();
  uint32_t own_ = 0;  // number in the run's roster
  ReplicaStatistics statistics_;
  ReplicaSource source_;
  std::unique_ptr<ReplicaSink> sink_;      // from the start on
  std::unique_ptr<GossipPlanner> gossip_;  // the same
  std::unique_ptr<FirstCopy> copy_;        // of a founder that copies, until that is over
  RoundPlan plan_;                         // of the newest round
  Agreement agreement_;
  ExactAgreement exact_;
  uint64_t meetings_ = 0;  // that the trainer has asked for
  Round caught_up_{};      // of a joining replica: names its last collect
  StandstillWatch standstill_;
  StalenessTracker staleness_;
  PartitionWatch partition_;
  Round agrees_from_{};  // the first round of the newest consensus
  DerivedTimes times_;   // by the rounds so far
  bool warned_far_ahead_ = false;
  absl::Time last_publish_ = absl::InfinitePast();
  absl::Time moved_at_ = absl::InfinitePast();
  absl::Time pulsed_at_ = absl::InfinitePast();
  UpdatePage page_;

  // In a run that counts steps.
  uint64_t lineage_ = 0;
  Newcomer newcomer_;  // what a replica that takes the run's weights gives up
  absl::Time trains_since_ = absl::InfiniteFuture();  // when it could have begun its first step
  uint64_t first_step_ = 0;                           // of the run at that time
  bool withholds_ = false;
  bool joins_other_side_ = false;  // of a partition, so its weights must not reach anybody
};

}  // namespace weightmesh
