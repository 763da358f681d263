// Repair: brings this replica's segments up to date after it has missed something, and answers such
// requests from others. It has no clock or I/O.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// One kind of request covers a lost step, a lost update, a join, and a history that has forked in a
// network partition. The reply is the missing steps if the peer still has them. Otherwise it is a
// *copy* of the whole segment, which is exact or *quantized* to 8 bits. A *gap* is a segment for
// which this replica needs something. The *window* is how many requests may be open at once.
//
// Invariant: each segment with an open request has a gap.
#pragma once

#include <cstdint>
#include <map>

#include "client/src/sync/global/exchange/own_updates.h"
#include "client/src/sync/global/exchange/owner.h"
#include "client/src/sync/global/repair/precision.h"
#include "client/src/sync/global/repair/request_window.h"
#include "client/src/sync/global/state/context.h"
#include "client/src/sync/global/state/round_robin.h"

namespace weightmesh::client::global {

class Repair {
 public:
  // All must outlive this.
  Repair(Context* context, Owner* owner, OwnUpdates* updates)
      : context_(*context), owner_(*owner), updates_(*updates) {}

  // A message has shown that `from` has `version`. If that is newer, this replica will send a
  // request. If the peer is on a fork with less training, it is told about this replica's version.
  void CompareVersion(PeerId from, uint32_t segment, const Version& version);
  // Tells the peer this replica's version, so that the peer can ask for what it lacks.
  void SendVersion(PeerId to, uint32_t segment);
  // Asks the owner whether it has received this replica's update, whose outer step is overdue.
  void Probe(uint32_t segment);
  void OnRequest(PeerId from, const RepairRequest& request);
  void OnVersion(PeerId from, const VersionMessage& announced);
  // Returns whether the copy was taken.
  bool OnCopy(PeerId from, const CopyMessage& copy);
  // Closes the segment's gap if its new version fills it.
  void OnVersionChanged(uint32_t segment);

  // Sets whether quantized segments may stay so (kQuantized), become exact a few at a time
  // (kRefining), or all count as behind until they are exact (kExact).
  void SetPrecision(Precision precision);
  // Finds a source for every segment that is behind. Call it when the members or owners have
  // changed.
  void FindAllSources();
  // Cancels all requests, because the replica has turned out to be slow and their replies would
  // clog its link. It then asks again with the smallest window.
  void WithdrawRequests();
  // Call it periodically. It expires requests, and replaces sources that do not reply.
  void Tick();
  // Sends the requests for which there is room.
  void Advance();

  // Whether the segment lacks something, and so must not send or combine updates.
  bool IsBehind(uint32_t segment) const { return gaps_.contains(segment) || NeedsCopy(segment); }
  // Whether the downlink could carry more replies. Exact copies do not count, because they only use
  // what is left.
  bool HasRoom() const {
    return !accepts_quantized() || (!window_.is_congested() && gaps_.size() <= window_.Limit());
  }
  bool IsBehindInAny() const { return !gaps_.empty(); }
  bool IsBehindInMost() const { return 2 * gaps_.size() > context_.model.layout().count(); }

 private:
  struct Gap {
    PeerId source = 0;      // the peer to ask
    Version version = {};   // the newest version that is known to exist
    uint32_t failures = 0;  // how many sources have failed
  };

  bool accepts_quantized() const { return precision_ == Precision::kQuantized; }
  // Whether the segment has no values, or has quantized ones that must now become exact.
  bool NeedsCopy(uint32_t segment) const;
  void SendRequest(PeerId to, uint32_t segment);
  // Resends this replica's update if the reply says that it was lost.
  void ResendUpdateIfLost(PeerId from, uint32_t segment, const RepairStatus& status);
  // Returns the peer to ask after that many failed attempts, or 0 if there is none.
  PeerId ChooseSource(uint32_t segment, uint32_t failures) const;
  // Gives the gap a responsive source, unless it has one. It opens the gap if necessary, and adopts
  // the quantized values if all sources have failed.
  void FindSource(uint32_t segment);
  // The part of Advance that opens gaps for quantized segments, up to `open_max` gaps in all.
  void OpenGapsToRefine(size_t open_max);
  // Whether an owner may declare its quantized values final, because nobody has exact ones.
  bool MayAdopt(uint32_t segment) const;

  Context& context_;
  Owner& owner_;
  OwnUpdates& updates_;
  std::map<uint32_t, Gap> gaps_;
  RoundRobin round_robin_;  // over gaps_
  // The segments after which Advance continues.
  uint32_t last_requested_ = 0;
  uint32_t last_refined_ = 0;
  Precision precision_ = Precision::kExact;
  RequestWindow window_{&context_, &precision_};
};

}  // namespace weightmesh::client::global
