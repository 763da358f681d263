// LocalMember: answers one agent's requests (proto/collective.h); core thread.
//
// Nothing deadlocks, because keys have one order: a member that waits is summoned to each earlier
// average, and skips what it has passed. At a barrier it waits only for members that can still
// move.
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

// No machine leads another by more steps than this, and those that it takes while news travels.
inline constexpr uint64_t kLeadSteps = 8;

class LocalMember {
 public:
  // `entry` is a kEnter. The pointers are as for ReliableSender.
  LocalMember(AttachId attach, const Request& entry, NodeContext* context,
              std::deque<SendMemberMessage>* local);
  LocalMember(const LocalMember&) = delete;
  LocalMember& operator=(const LocalMember&) = delete;

  void Take(const Request& request);
  void Take(const MemberMessage& message);
  void Ended(uint64_t call, bool has_arrived);
  void Tick();
  // The agent is gone. The member only tells that from now on.
  void Leave();

  absl::Time left_at() const { return left_at_; }
  bool HasDeliveredAll() const { return sender_.IsDone(); }

  // Whether this member's ranks form the replica of that name (proto/collective.h).
  bool HasReplica(const std::string& name) const;
  ScriptState DescribeScript() const;

 private:
  const MemberPosition& position() const { return status_.position; }
  std::string ValidateRequest(const Request& request) const;
  void Advance();
  void SendAnswer(Answer answer);

  bool Skips(const Wait& wait) const;
  bool MustWaitForAll(const Key& key) const;
  std::optional<Key> FindOwedGather() const;
  bool IsAwaited() const;
  bool IsPeeking() const;
  std::vector<const RemoteMember*> Awaited() const;
  bool IsBehindBarrier(const RemoteMember& other) const;
  uint64_t Lead() const;
  void ReportBarrier();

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
  bool is_open_ = true;
  absl::Time requested_at_ = context_->now();
  absl::Time waits_since_ = requested_at_;  // a series of peeks is one wait
  absl::Time answered_at_ = requested_at_;
  absl::Time others_ran_at_ =
      requested_at_;  // a wait for a member has no limit while their scripts run
  absl::Duration waited_;
  absl::Duration waited_until_barrier_;
  bool has_reported_awaited_ = false;
  absl::Time unawaited_at_ = context_->now();  // when the script last held nobody up
  absl::Time left_at_ = absl::InfiniteFuture();
  bool has_averaged_ = false;  // since the last barrier
  uint64_t reported_barrier_ = 0;
  absl::Duration lost_to_slowest_;
  std::set<uint64_t> reported_slow_;  // members
};

}  // namespace weightmesh::collective
