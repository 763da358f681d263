// LocalMember: represents one local agent of `weightmesh run --ddp` in its job, and answers that
// agent's requests (proto/collective.h): to enter, to begin a step, or to all-gather. Core thread.
//
// Nothing deadlocks, because all gathers have one order. A member that waits is first asked to take
// part in each earlier average, and skips the gathers that it has passed. At a step barrier it
// waits only for members that can still make progress.
//
// Invariants:
// - At most one request is open, and each gets exactly one final answer.
// - A member that has left has no open request, and waits for no gather.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "daemon/core/collective/all_gathers.h"
#include "daemon/core/collective/rank_assignment.h"

namespace weightmesh::collective {

// A machine may run this many steps ahead of the slowest, plus those that it takes while a status
// is in transit. A smaller lead makes every jitter a wait, and a larger one lets the machines'
// weights be averaged from steps that are further apart.
inline constexpr uint64_t kLeadSteps = 8;

class LocalMember {
 public:
  // `entry` is the agent's kEnter request. The pointers are as for ReliableSender.
  LocalMember(AttachId attach, const Request& entry, NodeContext* context,
              std::deque<SendMemberMessage>* local);
  LocalMember(const LocalMember&) = delete;
  LocalMember& operator=(const LocalMember&) = delete;

  void Take(const Request& request);
  void Take(const MemberMessage& message);
  // A call that ReliableSender has made has ended.
  void Ended(uint64_t call, bool has_arrived);
  void Tick();
  // The agent is gone. From now on the member only tells the others so.
  void Leave();

  absl::Time left_at() const { return left_at_; }
  bool HasDeliveredAll() const { return sender_.IsDone(); }

  // Whether this machine's ranks form the replica of that name (proto/collective.h).
  bool HasReplica(const std::string& name) const;
  ScriptState DescribeScript() const;

 private:
  const MemberPosition& position() const { return status_.position; }
  // Returns why the request is refused, or an empty string.
  std::string ValidateRequest(const Request& request) const;
  void Advance();
  void SendAnswer(Answer answer);

  // Whether this member will never contribute to the gather that another one waits for.
  bool Skips(const Wait& wait) const;
  // Whether the gather must not end yet without some member's value.
  bool MustWaitForAll(const Key& key) const;
  // The earliest gather for which another member waits, and that the agent must join first.
  std::optional<Key> FindOwedGather() const;
  bool IsAwaited() const;
  bool IsPeeking() const;
  std::vector<const RemoteMember*> Awaited() const;
  bool IsBehindBarrier(const RemoteMember& other) const;
  // How many steps this machine may be ahead at present.
  uint64_t Lead() const;
  void ReportBarrier();

  // These return the answer to the open request, or nothing while it must wait.
  std::optional<Answer> TryAnswer();
  std::optional<Answer> TryAnswerEnter();
  std::optional<Answer> TryAnswerJoin();
  void RequestJoinState();
  void ReportSlowest();
  void ReportAwaited();

  const AttachId attach_;
  NodeContext* const context_;
  MemberStatus status_;
  ReliableSender sender_;
  RemoteMembers membership_{&status_, context_, &sender_};
  RankAssignment assignment_{&status_, &membership_, &sender_, context_->now()};
  AllGathers gathers_{&status_, &membership_, &sender_};

  RequestOptions options_;  // of the last request
  bool is_open_ = true;     // a request waits for its answer
  absl::Time requested_at_ = context_->now();
  absl::Time waits_since_ = requested_at_;  // a series of peeks is one wait
  absl::Time answered_at_ = requested_at_;
  absl::Time others_ran_at_ =  // the start does not time out while the others' scripts run
      requested_at_;
  absl::Duration waited_;
  absl::Duration waited_until_barrier_;
  bool has_reported_awaited_ = false;
  absl::Time unawaited_at_ = context_->now();  // when no other machine last waited for this script
  absl::Time left_at_ = absl::InfiniteFuture();
  bool has_averaged_ = false;  // since the last barrier
  uint64_t reported_barrier_ = 0;
  absl::Duration lost_to_slowest_;
  std::set<uint64_t> reported_slow_;  // node ranks
};

}  // namespace weightmesh::collective
