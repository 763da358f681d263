// Repair: asks for the versions that this replica lacks, and answers such requests. Pure.
//
// One request serves a lost step, a lost update, another branch and a join. The answer is the
// missing steps if their codes are still there, and otherwise a copy of the segment.
#pragma once

#include <cstdint>
#include <map>

#include "client/src/global/context.h"
#include "client/src/global/own_updates.h"
#include "client/src/global/owner.h"
#include "client/src/global/round_robin.h"

namespace weightmesh::client::global {

class Repair {
 public:
  // All must outlive this.
  Repair(Context* context, Owner* owner, OwnUpdates* updates)
      : context_(*context), owner_(*owner), updates_(*updates) {}

  // A message has shown that `from` has `version`. The one that is behind will ask.
  void CompareVersion(PeerId from, uint32_t segment, const Version& version);
  void SendVersion(PeerId to, uint32_t segment);
  // Asks the owner what has become of the open update.
  void Probe(uint32_t segment);
  void OnRequest(PeerId from, const RepairRequest& request);
  void OnVersion(PeerId from, const VersionMessage& announced);
  // Returns whether the copy was taken.
  bool OnCopy(PeerId from, const CopyMessage& copy);
  // The segment has another version.
  void OnVersionChanged(uint32_t segment);

  // What becomes of quantized values.
  enum class Precision : uint8_t {
    kExact,      // the segment waits for the exact ones
    kRefining,   // it trains on, and a few segments at a time become exact
    kQuantized,  // they will do, also in new copies
  };
  void SetPrecision(Precision precision);
  // Looks at all segments. Call it when the owners or the replicas have changed.
  void Review();
  // The replica has turned out to be slow, so the answers would clog its link. It asks anew.
  void WithdrawRequests();
  void Tick();
  // Sends the requests for which there is room.
  void Advance();

  bool IsBehind(uint32_t segment) const { return gaps_.contains(segment) || NeedsCopy(segment); }
  // Whether the link would carry more answers. Exact copies take only what is left.
  bool HasRoom() const {
    return !accepts_quantized() || (context_.now >= full_until_ && gaps_.size() <= Window());
  }
  bool IsBehindInAny() const { return !gaps_.empty(); }
  bool IsBehindInMost() const { return 2 * gaps_.size() > context_.model.layout().count(); }

 private:
  struct Gap {
    PeerId source = 0;
    Version version = {};
    uint32_t tries = 0;
  };

  bool accepts_quantized() const { return precision_ == Precision::kQuantized; }
  // Whether the replica fetches the model for its first step.
  bool is_entering() const { return accepts_quantized() && !context_.is_left_out(); }
  bool is_joiner() const { return precision_ != Precision::kExact && !context_.is_left_out(); }
  bool NeedsCopy(uint32_t segment) const;
  void SendRequest(PeerId to, uint32_t segment);
  void SendAgainIfWanted(PeerId from, uint32_t segment, const RepairStatus& status);
  PeerId ChooseSource(uint32_t segment, uint32_t tries) const;
  // Gives the want a source that answers, unless it has one.
  void FindSource(uint32_t segment);
  // Of the requests that may be open.
  size_t Window() const;
  // Ends the request, and fits the window to the time that its values have taken.
  void CloseRequest(uint32_t segment, bool is_copy = false);
  bool MayAdopt(uint32_t segment) const;

  Context& context_;
  Owner& owner_;
  OwnUpdates& updates_;
  std::map<uint32_t, Gap> gaps_;
  std::map<uint32_t, double> requested_at_;  // of the wants with an open request
  RoundRobin round_robin_;
  RoundRobin request_round_robin_;
  size_t requests_max_ = 4;  // that are open
  double full_until_ = 0;    // the link, as the last answer has shown; 0: that was quick
  uint32_t last_requested_ = 0;
  uint32_t last_refined_ = 0;
  Precision precision_ = Precision::kExact;
};

}  // namespace weightmesh::client::global
