// OwnUpdates: the updates of this replica, from their submission until a step has them. Each
// segment has at most one. Pure.
#pragma once

#include <cstdint>
#include <map>
#include <vector>

#include "client/src/global/context.h"
#include "client/src/global/owner.h"

namespace weightmesh::client::global {

class OwnUpdates {
 public:
  // Both must outlive this. `seed` makes the tags differ from those of all other sessions.
  OwnUpdates(Context* context, Owner* owner, uint64_t seed)
      : context_(*context), owner_(*owner), seed_(seed) {}

  // Sets kind, tag and version. REQUIRES: the segment has no open update, and no Change.
  void Submit(Message update);
  // Null if there is none.
  const Message* Find(uint32_t segment) const;
  // To the present owner or delegate, if there is such an update.
  void Send(uint32_t segment);
  // The model has the update, or may have it. So x gives it up.
  void Close(uint32_t segment);
  // The same if `step` has it.
  void Follow(const Message& step);
  // x has been replaced, and no longer holds the open updates.
  void Detach();
  // The open updates of a consensus become ordinary ones.
  void LeaveMeeting();
  // The segments whose step is overdue. Each comes ever more rarely.
  std::vector<uint32_t> TakeOverdue();

  // The share of recent updates that have missed their exchange.
  double lateness() const { return lateness_; }
  void CountAllAsLate() { lateness_ = 1; }

 private:
  struct Open {
    Message update;
    double since = 0;
    double overdue_at = 0;
    bool is_late = false;
    bool is_in_weights = true;
  };

  Context& context_;
  Owner& owner_;
  const uint64_t seed_;
  uint64_t submitted_ = 0;
  std::map<uint32_t, Open> open_;
  double lateness_ = 0;
  uint32_t judged_ = 3;  // updates in that mean; it begins with some punctual ones
};

}  // namespace weightmesh::client::global
