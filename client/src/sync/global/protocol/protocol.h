// Protocol: how the replicas of a run keep one shared *global model* (local_steps="auto"), from the
// view of one replica. Messages and the time go in, and messages come out. It has no clock, I/O or
// threads, so the simulator runs the same code as the library. The library calls it under one lock.
//
// In this folder, x is a replica's own weights, and g is its copy of the global model. The model is
// cut into *segments* (layout.h), and each segment has one replica as its *owner*. An *exchange* of
// a segment has two phases:
//
//   reduce     Each replica sends its quantized update u = Q(x - g) to the owner.
//   broadcast  The owner averages them into an outer step s, which it sends to all. Each replica
//              then sets g += s, and x += s - u.
//
// A *consensus* is an exchange of all segments that waits for all replicas, and then sets x = g.
//
// Invariants, which `sim_global_books_test` checks with lost, repeated and late messages:
// - Only an owner makes a step, and all replicas add the same decoded bits to g.
// - Each update is in g at most once. One that is missing is counted as dropped.
// - A replica has at most one update of each segment that still waits for its step.
//
// Three kinds of thread drive one exchange:
// 1. The trainer checks IsReady, and passes its update to updates().Submit.
// 2. The network thread sends it (TakeDatagram, Sent), and the owner's passes it to Receive.
// 3. On the owner, a computing thread calls TakeReduction and then Finish, which queues the step.
// 4. Receive adds the step to g, and queues it for x. The trainer applies it between Pin and Unpin.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <utility>

#include "client/src/sync/global/exchange/consensus_exchange.h"
#include "client/src/sync/global/exchange/own_updates.h"
#include "client/src/sync/global/exchange/owner.h"
#include "client/src/sync/global/protocol/pinned_segments.h"
#include "client/src/sync/global/protocol/slow_link_detector.h"
#include "client/src/sync/global/protocol/slow_window.h"
#include "client/src/sync/global/repair/join_progress.h"
#include "client/src/sync/global/repair/repair.h"
#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

class Protocol {
 public:
  // `model` must outlive this. `seed` is random.
  Protocol(GlobalModel* model, PeerId self, uint64_t seed)
      : context_(model, self), updates_(&context_, &owner_, seed) {}

  // How often timers are checked. Longer ticks would outlast the 0.1 s grace period of an exchange,
  // and shorter ones would wake an idle process more often.
  static constexpr double kTickSeconds = 0.05;
  // Call it before each batch of other calls, and every kTickSeconds. `now` begins near 0.
  void SetTime(double now);

  // These are called by the thread that serves the network.
  void SetMembership(std::span<const mail::Member> members);
  // Calls `pause` between two messages. The caller may then release its lock for other threads.
  void Receive(PeerId from, const Datagram& datagram, const std::function<void()>& pause = {});
  // Returns the next datagram to send, and its receiver. The caller chooses a `ticket` to identify
  // it, and calls Sent(ticket) when it has arrived or is known to be lost.
  std::optional<std::pair<PeerId, Datagram>> TakeDatagram(uint32_t ticket,
                                                          const Outbox::Limits& limits);
  void Sent(uint32_t ticket);
  // Whether every responsive replica has received all that this one has sent.
  bool HasSentAll() const;

  // These are called by the threads that compute outer steps. A Reduction holds the inputs of one
  // step. Take one, compute it without the lock, and pass it to Finish.
  bool MayReduce() const { return owner_.has_candidates(); }
  std::optional<Reduction> TakeReduction();
  void Finish(Reduction* reduction);

  // These are called by the trainer's thread.
  Context& context() { return context_; }
  OwnUpdates& updates() { return updates_; }
  // Says how many extra updates a replica on a slow link may have under way.
  const SlowWindow& slow_window() const { return slow_window_; }
  ConsensusExchange& consensus() { return consensus_; }
  // Makes a joiner fetch an 8-bit model first. Call it before the first SetMembership.
  void BeginQuantizedJoin() { join_progress_.Begin(); }
  const JoinProgress& join_progress() const { return join_progress_; }
  // Freezes the segment of g, and the changes that are queued for x, until Unpin. Messages that
  // would alter them are held back. The trainer can then read them without the lock.
  void Pin(uint32_t segment) { pins_.Pin(segment); }
  // Unpins all segments. Returns whether any held message or reduction was processed.
  bool Unpin();
  // Tells the owners not to wait for this replica until its next update.
  void PauseUpdates();
  // Whether g is exact, and at least one other replica trains it together with this one.
  bool HasCompany() const;
  // `key` is not 0, and identifies the consensus among its `members`.
  void BeginConsensus(uint64_t key, uint32_t members);
  void EndConsensus();
  // Whether the segment can send an update, once its queued changes have been applied to x.
  // It cannot while its last update awaits a step, or while its copy of g lacks steps or values.
  bool IsReady(uint32_t segment) const {
    return updates_.Find(segment) == nullptr && !repair_.IsBehind(segment);
  }

 private:
  // Calls the Handle for the message's type, or holds the message back if its segment is pinned.
  void Dispatch(PeerId from, const Message& message);
  void Handle(PeerId from, const HelloMessage& hello);
  void Handle(PeerId from, const UpdateMessage& update);
  void Handle(PeerId from, const StepMessage& step);
  void Handle(PeerId from, const RepairRequest& request);
  void Handle(PeerId from, const VersionMessage& announced);
  void Handle(PeerId from, const CopyMessage& copy);
  void Handle(PeerId from, const VoteMessage& vote);
  // Counts a large message (a whole segment, or values of a consensus) as progress, so that
  // timeouts do not expire while such messages fill the link.
  void NoteBulkMessage();
  // Applies a step to g, and forwards it to the peers that get it from this replica.
  void AddStep(const StepMessage& step);
  void OnVersionChanged(uint32_t segment);
  // Recomputes the owners, and resends the updates whose receiver has changed.
  void Reassign();
  // Runs the timers, including the functions below. They find peers that do not reply, decide
  // whether this replica's link is slow, advance its join, and choose between exact and 8-bit
  // copies for the segments that it lacks.
  void Tick();
  void CheckOwnSpeed();
  void AdvanceJoin();
  void ChoosePrecision();
  // Whether g is exact and current, and no consensus is under way.
  bool MayOwnAgain() const;
  // Sends an empty message, so that all peers learn this replica's new flags.
  void SendHelloToAll();

  // The components: the shared state (g, peers, outgoing messages, time), the work as an owner,
  // this replica's own updates, and the fetching of steps that it has missed.
  Context context_;
  Owner owner_{&context_};
  OwnUpdates updates_;
  Repair repair_{&context_, &owner_, &updates_};
  ConsensusExchange consensus_{&context_};
  JoinProgress join_progress_{&context_};
  SlowWindow slow_window_{&context_};
  SlowLinkDetector slow_link_;
  PinnedSegments pins_{context_.model.layout().count()};

  double callers_time_ = 0;  // the last argument of SetTime
  double ticked_at_ = 0;
};

}  // namespace weightmesh::client::global
