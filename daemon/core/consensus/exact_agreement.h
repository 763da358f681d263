// ExactAgreement: carries out one local replica's part in a *consensus*, the exact average of the
// replicas' weights that a trainer asks for with weightmesh_consensus. It costs as much as an
// all-reduce, but needs no coordinator and survives a replica's death. Core thread.
//
// It works in the run's ordinary numbered *rounds*: the trainer *publishes* its weights, the daemon
// pulls parts of others' weights, and the trainer *mixes* them in. Between two rounds the trainer
// is in a *meeting*: it waits for the daemon to name the next round.
//
// 1. Wait (kReady). Each caller announces that it is ready, and waits for the others as
//    core/consensus/consensus_decision.h decides. Meanwhile it is idle in the rounds of those that
//    still train: it pulls nothing, and they do not read it.
// 2. Reduce (kAveraging). The members run the rounds of a reduction *tree*
// (core/consensus/exact_tree.h).
//    Outdated weights are left out of the mean. A *barrier*, in which no weights need to move, has
//    one round without pulls instead.
// 3. Vote (kVoted). Each member announces a hash of its weights, and waits until all others have
//    announced the same (kAgreed).
//
// Two daemons may decide step 1 differently. Their plans then have different hashes (*keys*), and
// the callers begin again, as they do when a member dies. Each value is an average of published
// ones at all times, so a replica may die at any moment.
//
// If the tree fails again and again, or weights are unusable, a replica *withdraws*, and the others
// follow it. Agreement (core/consensus/agreement.h) then ends the consensus by gossip, which is
// slower. If a caller asks for all replicas, the tree needs them all, and its first failure leads
// to gossip.
//
// The owner calls Begin for the trainer's first meeting of a consensus, and Meet for each later
// one. Each round brings Publish and then Mixed. Decide runs on news and on a timer. A meeting
// lasts while waits() is true. The trainer is then told next_round(), or end() once the members
// have agreed. Replicas announce their state in their entries in `run`, which the daemons send each
// other.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/consensus/agreement.h"
#include "daemon/core/consensus/consensus_decision.h"
#include "daemon/core/consensus/exact_tree.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

class ExactAgreement {
 public:
  // `run`, `context` and `segment_bytes` must outlive this. All methods below require that
  // `replica` is a member of the run.
  ExactAgreement(ReplicaId replica, Run* run, StepContext* context,
                 absl::Span<const uint64_t> segment_bytes)
      : replica_(replica), run_(run), context_(context), segment_bytes_(segment_bytes) {}

  // The trainer begins a consensus, and would publish `round` next. It waits for the others for at
  // most `patience`. `way` says whether it wants the tree, only a barrier, or gossip. `call` has
  // what the others need to know of its call, such as its step.
  void Begin(ConsensusWay way, Round round, ConsensusCall call, absl::Duration patience);
  // The trainer has ended a round of the consensus, and waits. After the last one this votes.
  void Meet(const MeetingRequested& meeting);
  // The replica is about to publish the round of `plan`. Returns true if this has filled in from
  // whom it pulls, and false if the round is to be planned as usual. `gives_up`: the trainer
  // abandons the consensus.
  bool Publish(RoundPlan* plan, bool gives_up);
  // The trainer has mixed `round`. Missing or unusable weights end the tree.
  void Mixed(Round round, const MixSummary& mix);
  // Advances the phase, from the time and from what the others have reported. `moved_at`: when this
  // replica's data last moved. `is_meeting`: the trainer waits between two rounds.
  void Decide(absl::Time moved_at, bool is_meeting);
  // When Decide must be called next, even without news.
  absl::Time next_deadline(bool is_meeting) const;

  // Whether the trainer must wait for the others, in step 1 or 3.
  bool waits() const {
    return phase_ == Phase::kVoted || (phase_ == Phase::kReady && next_ == kNoRound);
  }
  bool is_ready() const { return phase_ == Phase::kReady; }
  // In step 1: since when. Otherwise InfiniteFuture.
  absl::Time ready_since() const {
    return phase_ == Phase::kReady ? ready_since_ : absl::InfiniteFuture();
  }
  // In steps 2 and 3.
  bool is_averaging() const { return phase_ == Phase::kAveraging || phase_ == Phase::kVoted; }
  // The round that the trainer must publish next; kNoRound: this does not decide that.
  Round next_round() const { return next_; }
  // The round after which all members stop, once they have agreed.
  std::optional<Agreement::End> end() const;
  // Who averages in the newest call, and at which step. Empty before step 2, and if the consensus
  // needs all replicas.
  const std::optional<ConsensusDecision>& meeting() const { return meeting_; }
  // What the trainer is told about the call: of all replicas, of some, or ended without a mean.
  ConsensusState state() const;
  // The live replicas that take no part in that average, as numbers in the run's list of members.
  const std::vector<uint32_t>& absent() const { return absent_; }

 private:
  // kBroken: the tree has failed, and the trainer ends its round before it is ready again.
  enum class Phase : uint8_t { kNone, kReady, kAveraging, kVoted, kBroken, kAgreed };

  Member& own() const { return *run_->Find(replica_); }  // this replica's entry
  // What this replica announces about its newest call: its state, step, attempt and key.
  ConsensusCall& call() const { return own().info.attendance.call; }
  // The live replicas that take part in `round`, as numbers in the run's list of members.
  std::vector<uint32_t> MembersIn(Round round) const;
  // Plans the rounds from `first` on. `receivers` get the mean without adding to it.
  void BeginTree(Round first, absl::Span<const uint32_t> receivers, bool is_barrier);
  // Whether `other` has withdrawn, begun anew, or follows another plan.
  bool HasLeftTree(const ReplicaInfo& other) const;
  // Compares the members' votes, and retries if one has left the tree or voted differently.
  void WatchOthers();
  // Fails the tree if no member makes progress.
  void WatchProgress(absl::Time moved_at);
  // Ends the tree, and goes back to step 1.
  void Retry(absl::string_view reason);
  // Ends the tree after a failed transfer. Gossip can go round a broken path, but needs all
  // replicas. So it takes over if all have called.
  void Fail(absl::string_view reason) { absent_.empty() ? Withdraw(reason) : Retry(reason); }
  // From kBroken to kReady, as a new attempt.
  void BeginAgain();
  // Leaves the tree for gossip. An empty reason is not logged.
  void Withdraw(absl::string_view reason);
  // Logs `text` after the replica's name.
  void Inform(absl::string_view text);

  // Step 1, in exact_agreement_meeting.cc. `numbers` are those of the live replicas.
  bool HasCalled(const ReplicaInfo& info) const;  // whether that replica is in this consensus
  Round Unpublished() const;  // the first round that this replica can still publish
  void AnnounceRound();       // tells the others that round
  void AwaitOthers();         // plans the tree if the wait is over
  Round FirstRoundOf(absl::Span<const uint32_t> members);
  // For a consensus that needs all replicas.
  void PlanTreeOfAll(const std::vector<uint32_t>& numbers);
  // For one that may leave some out: acts on DecideConsensus.
  void FollowDecision(absl::Span<const Attendee> attendees, absl::Span<const uint32_t> numbers);
  void EndWithoutMean(ConsensusState state);
  void PlanTree(ConsensusDecision meeting, absl::Span<const uint32_t> numbers);

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  const absl::Span<const uint64_t> segment_bytes_;
  Phase phase_ = Phase::kNone;
  ConsensusWay way_ = ConsensusWay::kGossip;
  Round next_{};             // see next_round()
  Round agreed_at_{};        // the end of the last tree that succeeded
  uint64_t agreed_key_ = 0;  // and its key

  // Of the newest call.
  Round called_from_{};  // the round that the trainer would have published when it called
  absl::Duration patience_;
  absl::Time ready_since_;
  absl::Time half_since_;  // since when half of the run calls; InfiniteFuture while it does not
  absl::Time looks_at_;    // the next check of the timeouts in step 1
  bool needs_all_ = true;  // the tree cannot go on without some replicas
  uint32_t tries_ = 0;     // trees that have failed
  std::optional<ConsensusState> ended_as_;  // set if the call has ended without a mean

  // From step 2 on.
  std::optional<ConsensusDecision> meeting_;
  std::vector<uint32_t> absent_;
  std::vector<uint32_t> members_;  // who averages, as numbers in the run's list
  std::vector<TreeRound> rounds_;  // sources are indexes into members_; empty in a barrier
  Round first_{};                  // the tree's first and last rounds
  Round last_{};
  uint64_t progress_ = 0;   // grows while any member works
  absl::Time progress_at_;  // when progress_ last changed
  absl::Time told_at_;      // when this replica last synced for lack of news
  absl::Time beat_at_;      // the next look at the progress
};

}  // namespace weightmesh
