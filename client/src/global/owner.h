// Owner: collects the updates that come to this replica, decides when an exchange has enough of
// them, and sends its step. Pure.
//
// An update that misses an exchange enters the next one. It enters only if the history shows that
// no step since its version has it. So on each branch it counts at most once, whoever the owners
// are.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "client/src/global/context.h"
#include "client/src/global/outer_step.h"

namespace weightmesh::client::global {

class Owner {
 public:
  // `context` must outlive this.
  explicit Owner(Context* context) : context_(*context) {}

  // Also for a segment of another owner: the sender may know of a change first. Returns false
  // if the model may have the update already.
  bool Hold(PeerId from, const Message& update);
  // Whether it holds an update with the segment, the tags and the meeting of `like`.
  bool Holds(const Message& like) const;
  // The segment has another version.
  void Moved(uint32_t segment);
  // `before`: the earlier owner of a segment that has another now.
  void Reassigned(uint32_t segment, PeerId before);
  void Forget(PeerId peer);
  // That replica has all steps of the segment, or will have them.
  void Served(PeerId peer, uint32_t segment);
  void Tick();

  // A segment whose exchange may be complete.
  std::optional<uint32_t> TakeCandidate();
  bool has_candidates() const { return !candidates_.empty(); }
  // Nothing if it is not. Finish must follow.
  std::optional<Reduction> Close(uint32_t segment);
  // Sends the step to the others. Returns false if its version has been overtaken meanwhile.
  bool Finish(Reduction* reduction);

 private:
  struct Held {
    Message update;
    double since = 0;
  };
  struct Gather {
    std::map<PeerId, Held> held;
    OuterState state;
    std::map<PeerId, bool>
        follows;  // whether a replica has got all steps; missing: unless it joins
    double opens_at = 0;
    bool is_reducing = false;
  };

  std::vector<PeerId> ChooseTraining(const Gather& gather);
  std::vector<PeerId> ChooseMeeting(const Gather& gather) const;
  bool HasWaitedEnough(const Gather& gather);
  void SendStep(const Message& step, Gather* gather);

  Context& context_;
  std::map<uint32_t, Gather> gathers_;
  std::set<uint32_t> candidates_;
};

}  // namespace weightmesh::client::global
