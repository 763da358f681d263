// Seat: answers one agent's requests (proto/collective.h); core thread.
//
// Nothing deadlocks, because keys have one order: a seat that waits is summoned to each earlier
// meeting, and skips what it has passed. At a gate it waits only for seats that can still move.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "daemon/core/collective/gathers.h"
#include "daemon/core/collective/seating.h"

namespace weightmesh::collective {

// No machine leads another by more steps than this, and those that it takes while news travels.
inline constexpr uint64_t kLeadSteps = 8;

class Seat {
 public:
  // `entry` is a kEnter. The pointers are as for Courier.
  Seat(AttachId attach, const Request& entry, NodeContext* context, std::deque<SendLetter>* local);
  Seat(const Seat&) = delete;
  Seat& operator=(const Seat&) = delete;

  void Take(const Request& request);
  void Take(const Letter& letter);
  void Ended(uint64_t call, bool has_arrived);
  void Tick();
  // The agent is gone. The seat only tells that from now on.
  void Leave();

  absl::Time left_at() const { return left_at_; }
  bool HasToldAll() const { return courier_.IsDone(); }

  // Whether this seat's ranks form the replica of that name (proto/collective.h).
  bool HasReplica(const std::string& name) const;
  ScriptState DescribeScript() const;

 private:
  const Place& place() const { return status_.place; }
  std::string FindFault(const Request& request) const;
  void Advance();
  void Say(Answer answer);

  bool Skips(const Wait& wait) const;
  bool Insists(const Key& key) const;
  std::optional<Key> FindSummons() const;
  bool IsAwaited() const;
  bool IsPeeking() const;
  std::vector<const Other*> Awaited() const;
  bool IsBehindGate(const Other& other) const;
  uint64_t Lead() const;
  void ReportGate();

  std::optional<Answer> Conclude();
  std::optional<Answer> ConcludeEntry();
  std::optional<Answer> ConcludeJoin();
  void AskForWelcome();
  void NameSlowest();
  void NameAwaited();

  const AttachId attach_;
  NodeContext* const context_;
  SeatStatus status_;
  Courier courier_;
  Roster roster_{&status_, context_, &courier_};
  Seating seating_{&status_, &roster_, &courier_, context_->now()};
  Gathers gathers_{&status_, &roster_, &courier_};

  Terms terms_;  // of the last request
  bool is_open_ = true;
  absl::Time asked_at_ = context_->now();
  absl::Time waits_since_ = asked_at_;  // a series of peeks is one wait
  absl::Time answered_at_ = asked_at_;
  absl::Time others_ran_at_ = asked_at_;  // a wait for a seat has no limit while their scripts run
  absl::Duration waited_;
  absl::Duration waited_until_gate_;
  bool has_named_awaited_ = false;
  absl::Time unawaited_at_ = context_->now();  // when the script last held nobody up
  absl::Time left_at_ = absl::InfiniteFuture();
  bool has_met_ = false;  // since the last gate
  uint64_t reported_gate_ = 0;
  absl::Duration lost_to_slowest_;
  std::set<uint64_t> named_slow_;  // seats
};

}  // namespace weightmesh::collective
