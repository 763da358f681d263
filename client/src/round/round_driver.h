// RoundDriver: runs the sync rounds of one connection to the daemon, on the trainer's thread. In a
// round the replica *publishes* its weights in a *slot* of shared memory, the daemon *pulls* each
// *segment* (slice) of the model from a peer, and the replica *mixes* (averages) those in.
//
// Publish and Mix alternate. Between them one round is *pending*: it was published or skipped. Its
// slot keeps `own` for the mix, x += alpha · (peer - own). From Agree to EndAgreement the rounds
// belong to an *agreement*: a consensus, in which the replicas average without training. The
// *tree* is the series of rounds in it that computes the exact mean (proto/exact_mean.h).
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <optional>
#include <vector>

#include "client/src/guards/healer.h"
#include "client/src/round/round_guard.h"
#include "client/src/round/session.h"
#include "proto/exact_mean.h"

namespace weightmesh::client {

// When to wake the daemon after a publish: now, or together with the collect that follows at once.
enum class RingDaemon { kNow, kWithCollect };
// What a mix does with a round of overlap or async whose pulls are still on their way.
enum class OpenPulls { kEnd, kLetRun };

class RoundDriver {
 public:
  // Both must outlive the driver. REQUIRES: the session is open.
  RoundDriver(LocalModel* model, Session* session);

  // Every function that gets weights may return GPU_FAILED. The replica must then leave the run.

  // For a replica that has joined: it publishes no round before `round`.
  void BeginAt(uint64_t round) { newest_round_ = std::max(newest_round_, round - 1); }
  // From now on only snapshots of replicas with the same salt pass the checksums.
  void Salt(uint64_t salt) { salt_ = salt; }

  // Whether a round was published, or skipped, and is not mixed yet.
  bool HasPendingRound() const { return pending_.round != 0 && !session_.is_gone(); }

  // Publishes `weights` as the next round. If no slot came free in time, the round is skipped, and
  // the result is OK with published = 0. ALONE: the daemon is gone (Session::is_gone), or it takes
  // no commands. In the second case the round is skipped, too, and later ones may succeed. DRAINED:
  // the daemon drains, and this replica has finished its last round. REQUIRES: !HasPendingRound().
  Status Publish(const Weights& weights, RingDaemon ring, weightmesh_round* result);

  // Waits for the pulls of the pending round, and mixes the segments that arrived into `weights`.
  // OK even if none arrived. ALONE: the daemon is gone. REQUIRES: HasPendingRound().
  // With kLetRun the round may stay pending; then result->in_flight is 1.
  Status Mix(const Weights& weights, OpenPulls open_pulls, weightmesh_round* result);

  // Announces that the following rounds are without training, until all replicas agree within
  // `distance`. Infinity: this replica gives up. It goes on until the others know that. The first
  // call begins an agreement, EndAgreement ends it.
  void Agree(double distance);
  // Call it before the first Agree, and after each round of an agreement. Waits until the daemon
  // knows how the replicas go on, until `deadline` or while it works. A failure shows in the next
  // round. Returns false if the wait has ended without an answer. `digest`: of the weights, if
  // wants_digest().
  bool Meet(const std::function<Clock::time_point()>& deadline, uint64_t digest = 0);
  // In later agreements this replica takes the mean of the others.
  void OnlyReceive() { only_receives_ = true; }
  // Whether the daemon called the weights outdated before the last publish.
  bool was_outdated() const { return was_outdated_; }
  bool wants_digest() const { return tree_.wants_digest; }
  // Whether this replica may stop, because all agree or because it has given up.
  bool HasAgreed() const;
  void EndAgreement() {
    agreement_.reset();
    guard_.EndConsensus();
  }
  bool is_agreeing() const { return agreement_.has_value(); }
  // Whether peers' values have replaced NaN or infinity in this agreement, and whether no peer has
  // had finite ones for many rounds.
  bool has_healed() const { return is_agreeing() && agreement_->healer.has_healed(); }
  bool CannotHeal() const {
    return is_agreeing() && agreement_->healer.CannotHeal(model_.layout.arena.peers);
  }
  // Whether an agreement only waits until all replicas have begun it, because the slots are not
  // exact.
  bool agrees_after_barrier() const {
    return !model_.engine->snapshots_are_exact() && model_.plan.request.is_transfer == 0;
  }

  // What was wrong with the weights in the last publish or mix, if anything.
  Anomaly anomaly() const { return anomaly_; }
  uint64_t newest_published() const { return newest_published_; }

 private:
  struct Agreement {
    double distance = 0;
    uint64_t first_round = 0;  // 0: not published yet
    Healer healer;
  };

  // Takes a slot for `round`: CAS READABLE -> WRITING. Waits at most publish_wait. kRung: *slot now
  // belongs to the trainer. kTimeout: no slot came free.
  Wake TakeSlot(uint64_t round, uint32_t* slot, weightmesh_round* result);
  bool TryTakeSlot(uint64_t round, uint32_t* slot);
  // Waits until the daemon has ended the pulls of `round`, or lets them run on (kLetRun).
  Wake AwaitCollected(uint64_t round, weightmesh_round* result);
  // The mixing weight of each pull of the collected round.
  float Alpha() const;
  bool is_barrier() const { return agreement_.has_value() && agrees_after_barrier(); }
  // Reads all pulls of the collected round, and lets the engine mix them.
  Status MixCollected(const Weights& weights, weightmesh_round* result);
  void ReadCollected(size_t row);
  Status GuardMix(size_t peer, const Weights& weights);
  // Tells the daemon and the trainer how the pulls have ended.
  void CountMixed(weightmesh_round* result);
  // Has damaged segments pulled again, because the tree needs all. Sets tree_. `*wake` is that of
  // the last wait for a delivery.
  Status PullCorruptAgain(Wake* wake, weightmesh_round* result);

  LocalModel& model_;
  Session& session_;
  // Whether guard_ checks the mixes for NaN and jumps.
  const bool guards_ = model_.plan.counts_steps() && model_.plan.request.is_transfer == 0;
  // Of the mix that runs, one for each pull.
  std::vector<Delivery> deliveries_;
  std::vector<SegmentMix> mixes_;
  uint64_t salt_ = 0;
  OwnRound pending_;
  RoundGuard guard_{&model_, &session_};
  // Of the round that is mixed.
  std::vector<uint8_t> is_mixed_;   // by segment
  std::vector<uint8_t> is_uneven_;  // by segment: this replica or its peer skips rounds
  Anomaly anomaly_ = Anomaly::kNone;
  TreeDelivery tree_;              // the daemon's orders for a round of the exact mean
  double largest_difference_ = 0;  // the largest finite squared distance of a mixed segment
  std::optional<Agreement> agreement_;
  uint64_t meetings_ = 0;  // how many requests Meet has posted
  // The daemon's count of deferrals before a Mix with kLetRun. A rise means that the pulls run on.
  uint64_t deferrals_ = UINT64_MAX;
  uint64_t newest_round_;  // published or skipped
  uint64_t newest_published_ = 0;
  bool only_receives_ = false;
  bool was_outdated_ = false;
};

}  // namespace weightmesh::client
