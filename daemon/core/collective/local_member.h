// LocalMember: this machine's part in the collectives of `weightmesh run --ddp`. There an *agent*
// takes the place of torchrun on each machine, and asks the daemon to enter the job, to begin a
// training step, or to all-gather bytes with the other machines (proto/collective.h). This class
// answers one agent's requests, by exchanging messages with the other machines' *members*. It runs
// on the daemon's core thread.
//
// - A *barrier* precedes each training step. It is loose: a machine may be a few steps ahead.
// - An *average* is the gather with which one machine asks all others to average their weights.
//   Their agents are told to take part, whichever request they are waiting in.
// - A *peek* only asks whether such a gather is waiting, and returns at once.
//
// Nothing deadlocks, because all gathers have one order. A member that waits is first asked to take
// part in each earlier average, and skips the gathers that it has passed. At a step barrier it
// waits only for members that can still make progress.
//
// An agent's requests come in this order: kEnter, which waits for a node rank; kBegin, when the
// training loop begins; kJoin, if the machine is late and needs the others' position in that loop
// (the *join state*); kBarrier before each step; and kFinish. Gathers and peeks may come in
// between. The request that waits for its answer is the *open* one. After Leave the owner keeps
// this object for a while, so that the others learn of the departure.
//
// Invariants:
// - At most one request is open, and each gets exactly one final answer.
// - A member that has left has no open request, and waits for no gather.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/collective/all_gathers.h"
#include "daemon/core/collective/rank_assignment.h"
#include "daemon/core/collective/step_barrier.h"
#include "daemon/core/collective/straggler_detector.h"

namespace weightmesh::collective {

class LocalMember {
 public:
  // `attach` is the agent's connection, and `entry` its first request, kEnter. Messages to members
  // on this same daemon go into `local`. The pointers must outlive this.
  LocalMember(AttachId attach, const Request& entry, NodeContext* context,
              std::deque<SendMemberMessage>* local);
  LocalMember(const LocalMember&) = delete;
  LocalMember& operator=(const LocalMember&) = delete;

  // Handles the agent's next request. The answer goes out through `context`, now or later.
  void Take(const Request& request);
  // Handles a message from another member. Those of other jobs are ignored.
  void Take(const MemberMessage& message);
  // Reports whether the remote call that carried one of this member's messages has succeeded. A
  // lost message is sent again.
  void Ended(const MemberMessageEnded& outcome);
  // Call it several times a second, for the timeouts.
  void Tick();
  // The agent is gone. From now on the member only tells the others so.
  void Leave();

  absl::Time left_at() const { return left_at_; }  // InfiniteFuture until Leave
  // Whether the other members have received everything, including a departure.
  bool HasDeliveredAll() const { return sender_.IsDone(); }

  // Whether this machine's ranks form the replica of that name (proto/collective.h).
  bool HasReplica(const std::string& name) const;
  // What the script is doing, for the progress report.
  ScriptState DescribeScript() const;

 private:
  const MemberPosition& position() const { return status_.position; }
  // Returns why the request is refused, or an empty string.
  std::string ValidateRequest(const Request& request) const;
  // Copies what the agent reports into the status. Returns whether the others must hear it at once.
  bool NoteReport(const RequestOptions& options);
  void BeginLoop(const Request& request);
  // Makes all progress that is possible now. Every event ends with it.
  void Advance();
  void SendAnswer(Answer answer);

  // Whether another machine waits for this one's script.
  bool IsAwaited() const;
  // Whether the script is polling with peeks, which counts as waiting.
  bool IsPeeking() const;
  // The members for which the open request waits.
  std::vector<const RemoteMember*> Awaited() const;

  // These return the answer to the open request, or nothing while it must wait.
  std::optional<Answer> TryAnswer();
  std::optional<Answer> TryAnswerEnter();
  std::optional<Answer> TryAnswerJoin();
  std::optional<Answer> EndIfNothingToJoin() const;
  std::optional<Answer> TryAnswerGather(std::map<uint32_t, std::string> values);
  std::optional<Answer> TryAnswerBarrier();
  std::optional<Answer> TryAnswerFinish();
  Answer AnswerBegin();
  // The answer kLost, if a machine's loss ends the script.
  std::optional<Answer> EndForLoss();
  void RequestJoinState();
  // Tells the user what a long request waits for.
  void ReportAwaited();

  const AttachId attach_;
  NodeContext* const context_;
  MemberStatus status_;    // what the other members are told
  ReliableSender sender_;  // delivers the status and other data to them
  RemoteMembers membership_{&status_, context_, &sender_};  // their statuses, and who is present
  // Gives this machine its node rank, and grants ranks to late ones.
  RankAssignment assignment_{&status_, &membership_, &sender_, context_->now()};
  AllGathers gathers_{&status_, &membership_, &sender_};
  StepBarrier barrier_{&status_, &membership_, &sender_};
  StragglerDetector stragglers_;

  bool restarts_ = false;         // the user allows restarts
  RequestOptions request_;        // the last one
  bool has_open_request_ = true;  // a request waits for its answer
  absl::Time requested_at_ = context_->now();
  absl::Time waits_since_ = requested_at_;  // a series of peeks is one wait
  absl::Time answered_at_ = requested_at_;
  // When the others' scripts were last seen running. The start does not time out meanwhile.
  absl::Time others_ran_at_ = requested_at_;
  absl::Duration waited_;                // in all requests so far
  absl::Duration waited_until_barrier_;  // waited_, as of the last barrier passed
  bool has_reported_awaited_ = false;
  // The last time at which no other machine waited for this script. If that is longer ago than the
  // script's timeout, the script counts as hanging.
  absl::Time unawaited_at_ = context_->now();
  absl::Time left_at_ = absl::InfiniteFuture();
};

}  // namespace weightmesh::collective
