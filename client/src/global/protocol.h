// Protocol: how the replicas of a run keep one global model, as one of them sees it in one session.
// Messages and times go in, and messages come out. It has no clock, no I/O and no threads.
//
// Each segment has an owner. An *exchange* of a segment has two legs:
//
//   reduce  Each replica sends its update u = Q(x - g) to the owner.
//   gather  The owner sends one step s to all. Then g += s, and x += s - u.
//
// Only the owner decides, and all add the same decoded bits. Any message may be lost, repeated or
// late. `sim_global_books_test` checks that all then come to the same g, and that each update is
// in it once, or is counted as dropped.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <utility>

#include "client/src/global/consensus_exchange.h"
#include "client/src/global/context.h"
#include "client/src/global/join_progress.h"
#include "client/src/global/own_updates.h"
#include "client/src/global/owner.h"
#include "client/src/global/repair.h"
#include "client/src/global/slow_window.h"

namespace weightmesh::client::global {

class Protocol {
 public:
  // `model` must outlive this. `seed` is random.
  Protocol(GlobalModel* model, PeerId self, uint64_t seed)
      : context_(model, self), updates_(&context_, &owner_, seed) {}

  // Call it before each batch of other calls, and every kTickSeconds. `now` begins near 0.
  static constexpr double kTickSeconds = 0.05;
  void SetTime(double now);

  // The side of the network.
  void SetMembership(std::span<const mail::Member> members);
  // It calls `pause` between two messages, when the trainer and the arithmetic may have a turn.
  void Receive(PeerId from, const Datagram& datagram, const std::function<void()>& pause = {});
  // As Outbox::Take.
  std::optional<std::pair<PeerId, Datagram>> TakeDatagram(uint32_t ticket,
                                                          const Outbox::Limits& limits);
  void Sent(uint32_t ticket);
  // Whether all replicas that answer have what this one has sent.
  bool HasSentAll() const;

  // The owner's arithmetic: Compute it on any thread, and give it back.
  bool MayReduce() const { return owner_.has_candidates(); }
  std::optional<Reduction> TakeReduction();
  void Finish(Reduction* reduction);

  // The side of the trainer.
  Context& context() { return context_; }
  OwnUpdates& updates() { return updates_; }
  const SlowWindow& slow_window() const { return slow_window_; }
  ConsensusExchange& consensus() { return consensus_; }
  // Call it before the first membership. Without it a joiner copies the exact model at once.
  void BeginQuantizedJoin() { join_progress_.Begin(); }
  const JoinProgress& join_progress() const { return join_progress_; }
  // The segment's values and Change stay as they are until Unpin, whatever else is called. So the
  // trainer's passes need no lock.
  void Pin(uint32_t segment);
  // Returns whether anything has waited for that.
  bool Unpin();
  // No exchange waits for this replica, until its next update.
  void PauseUpdates();
  // Whether g is exact, and others train it with this replica.
  bool HasCompany() const;
  void BeginConsensus(uint64_t key, uint32_t members);
  void EndConsensus();
  // Whether an update of the segment can be submitted, once x has its Change.
  bool IsReady(uint32_t segment) const {
    return updates_.Find(segment) == nullptr && !repair_.IsBehind(segment);
  }

 private:
  void Dispatch(PeerId from, const Message& message);
  void Handle(PeerId from, const HelloMessage& hello);
  void Handle(PeerId from, const UpdateMessage& update);
  void Handle(PeerId from, const StepMessage& step);
  void Handle(PeerId from, const RepairRequest& request);
  void Handle(PeerId from, const VersionMessage& announced);
  void Handle(PeerId from, const CopyMessage& copy);
  void Handle(PeerId from, const VoteMessage& vote);
  // Counts a copy, or values of a consensus, as progress for those who wait for them.
  void NoteBulkMessage();
  void AddStep(const StepMessage& step);
  void OnVersionChanged(uint32_t segment);
  void Reassign();
  void Tick();
  void CheckPeers();
  void CheckOwnSpeed();
  void SetOwnSpeed(Peer* own, bool is_late);
  void FollowJoin();
  void ChoosePrecision();
  void SendHelloToAll();

  Context context_;
  Owner owner_{&context_};
  OwnUpdates updates_;
  Repair repair_{&context_, &owner_, &updates_};
  ConsensusExchange consensus_{&context_};
  JoinProgress join_progress_{&context_};
  SlowWindow slow_window_{&context_};

  std::vector<bool> is_pinned_ = std::vector<bool>(context_.model.layout().count());
  std::vector<uint32_t> pinned_;
  // These wait for Unpin.
  std::vector<std::pair<PeerId, Message>> held_messages_;
  std::vector<Reduction> held_reductions_;

  double clock_ = 0;  // as it was last given
  double ticked_at_ = 0;
  double kept_up_at_ = 0;
  bool is_late_ = false;
  double slow_until_ = 0;
  double slow_seconds_ = 5;  // doubles each time, so that the owners do not change for ever
};

}  // namespace weightmesh::client::global
