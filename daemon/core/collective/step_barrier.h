// StepBarrier: keeps the machines of a `weightmesh run --ddp` job within a few training steps of
// each other. Barrier n + 1 follows n steps. It is loose: a machine passes it unless another one is
// more than a *lead* behind. The machines learn each other's barriers from their statuses. It runs
// on the daemon's core thread.
#pragma once

#include <cstdint>

#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// A machine may run this many steps ahead of the slowest, plus those that it takes while a status
// is in transit. A smaller lead makes every jitter a wait, and a larger one lets the machines'
// weights be averaged from steps that are further apart.
inline constexpr uint64_t kLeadSteps = 8;
// Shorter steps count as this long, because their differences are mostly noise.
inline constexpr absl::Duration kJudgedStepMin = absl::Milliseconds(20);

class StepBarrier {
 public:
  // The pointers must outlive this. It keeps the barrier fields of `own` up to date.
  StepBarrier(MemberStatus* own, const RemoteMembers* membership, ReliableSender* sender)
      : own_(*own), membership_(*membership), sender_(*sender) {}

  // The duration of a training step, on which the lead depends.
  void set_step_us(uint64_t step_us) { step_us_ = step_us; }
  // Call it when the weights are averaged. One machine may then evaluate for a long time, so the
  // next barrier allows no lead, as under torchrun.
  void MakeStrict() { is_strict_ = true; }
  bool is_strict() const { return is_strict_; }

  void Reach(uint64_t steps) { own_.position.reached_barrier = steps + 1; }
  // Whether this machine must wait for `other` at the barrier that it has reached.
  bool MustWaitFor(const RemoteMember& other) const;
  // Tells the others which barrier they must reach for this machine to pass.
  void AnnounceWait();
  void Pass();
  // Tells the others of this machine's barrier, if that is due. Call it after every event.
  void AnnounceProgress();
  // For a late machine: chooses a first barrier that nobody should have passed yet.
  void StartAheadOfOthers();

 private:
  uint64_t Lead() const;
  uint64_t JoinLead() const;

  MemberStatus& own_;
  const RemoteMembers& membership_;
  ReliableSender& sender_;
  uint64_t step_us_ = 0;
  bool is_strict_ = false;
  uint64_t reported_barrier_ = 0;  // the last one that the others were told of
};

}  // namespace weightmesh::collective
