// RoundDriver: the rounds of one replica, in the protocol of proto/control_page.h. Used by the
// handle's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/attach.h"
#include "client/src/base/status.h"
#include "client/src/fragment_stream.h"
#include "client/src/jump_guard.h"
#include "client/src/link/arena_mapping.h"
#include "client/src/link/command_ring.h"
#include "client/src/link/daemon_link.h"
#include "client/src/link/wait_limit.h"
#include "client/src/step_keeper.h"
#include "client/src/weights/processor.h"
#include "proto/exact_mean.h"

namespace weightmesh::client {

struct RoundSettings {
  attach::Mode mode = attach::Mode::kLockstep;
  float alpha = 0.5f;
  uint64_t start_round = 0;
  AttachedId replica;
  bool follows_progress = false;     // the trainer has given no round deadline
  StepKeeper* steps = nullptr;       // null: the run does not count steps
  FragmentStream* stream = nullptr;  // null: it does not stream
  bool guards = false;               // round_guarding.cc judges the weights
  // An agreement only waits until all replicas have begun it, because the slots are not exact.
  bool agrees_by_roll_call = false;
  const FlatWeights* flat = nullptr;  // for options.touch
};

// When to wake the daemon after a publish: now, or together with the collect that follows at once.
enum class RingDaemon { kNow, kWithCollect };
// What a mix does with a round of overlap or async whose pulls are still on their way.
enum class OpenPulls { kEnd, kLetRun };

class RoundDriver {
 public:
  // All pointers must outlive the driver. REQUIRES: `arena` is mapped.
  RoundDriver(const RoundSettings& settings, const ModelLayout* model, ArenaMapping* arena,
              DaemonLink* link, Processor* processor);

  // Every function that gets weights may return GPU_FAILED. The replica must then leave the run.

  // For a founder with WEIGHTMESH_COPY_FIRST, before all other calls. Does the daemon's tasks until
  // all founders have equal weights. `layout` has the arena of FirstCopyLayout. The statuses are
  // those of CatchUp; with is_cut_off() the replica must join the run. In a run that streams
  // nothing is copied, and lacks_first_weights() says whether this founder needs them.
  Status CopyFirstWeights(const ModelLayout& layout, const Weights& weights, WaitLimit limit);

  // For a replica that joins, before all other calls. Copies the newest weights of the others into
  // `weights`, and waits until shortly before the first round of this replica, `*first_round`.
  // START_TIMEOUT: some segments did not arrive within `limit`. REFUSED: the trainer has
  // overwritten the arena. ALONE: the daemon is gone. INTERRUPTED: options.progress ended the wait.
  // After a failure filled_in() says whether `weights` were replaced. If keeps_weights(), it only
  // waits until the daemon has named the round. In a run that streams, the weights come from
  // FragmentStream::stage. Otherwise `exact` may hold older weights that are not rounded; they are
  // taken as far as the newest ones agree with them.
  Status CatchUp(const Weights& weights, const FlatWeights& flat, std::span<const float> exact,
                 WaitLimit limit, uint64_t* first_round);

  // ALONE if the daemon is gone.
  Status CheckDaemon() { return link_->IsGone() ? Gone() : Status{}; }
  // From now on only snapshots of replicas with the same salt pass the checksums.
  void Salt(uint64_t salt) { salt_ = salt; }

  // Whether a round was published, or skipped, and is not mixed yet.
  bool HasPendingRound() const { return pending_.round != 0; }

  // Publishes `weights` as the next round. If no slot came free in time, the round is skipped, and
  // the result is OK with published = 0. ALONE: the daemon is gone (is_gone() is true), or it takes
  // no commands. In the second case the round is skipped, too, and later ones may succeed. DRAINED:
  // the daemon drains, and this replica has finished its last round. REQUIRES: !HasPendingRound().
  Status Publish(const Weights& weights, RingDaemon ring, weightmesh_round* result);

  // Waits for the pulls of the pending round, and mixes the segments that arrived into `weights`.
  // OK even if none arrived. ALONE: the daemon is gone. REQUIRES: HasPendingRound().
  // With kLetRun the round may stay pending; then result->in_flight is 1.
  Status Mix(const Weights& weights, OpenPulls open_pulls, weightmesh_round* result);
  // From `end` on, progress no longer prolongs a wait. time_point::max(): it always does.
  void FollowProgressUntil(Clock::time_point end) { follows_until_ = end; }

  // Announces that the following rounds are without training, until all replicas agree within
  // `distance`. Infinity: this replica gives up. It goes on until the others know that. The first
  // call begins an agreement, EndAgreement ends it.
  void Agree(double distance);
  // Call it before the first Agree, and after each round of an agreement. Waits until the daemon
  // knows how the replicas go on, until `deadline` or while it works. A failure shows in the next
  // round. Returns false if the wait has ended without an answer. `digest`: of the weights, if
  // wants_digest().
  bool Meet(Clock::time_point deadline, uint64_t digest = 0);
  // In later agreements this replica takes the mean of the others. REQUIRES: the daemon has called
  // weights outdated, and so knows ConsensusWay::kReceive.
  void OnlyReceive() { only_receives_ = true; }
  // Whether the daemon called the weights outdated before the last publish.
  bool was_outdated() const { return was_outdated_; }
  bool wants_digest() const { return tree_.wants_digest; }
  // Whether all replicas follow the exact tree. The daemon then judges their progress.
  bool all_have_met() const {
    return arena_->page().all_have_met.load(std::memory_order_acquire) != 0;
  }
  // Whether this replica may stop, because all agree or because it has given up.
  bool HasAgreed() const;
  void EndAgreement() { agreement_.reset(); }
  bool is_agreeing() const { return agreement_.has_value(); }
  // Whether a segment held NaN or infinity, and that of a peer has replaced it. Only rounds of an
  // agreement do this.
  bool has_healed() const { return has_healed_; }
  // Whether such a segment cannot be replaced, because for many rounds no peer had a finite one.
  bool CannotHeal() const {
    return mixes_without_help_ >= kRoundsWithoutHelpMax * model_->arena.peers;
  }
  // Sets `*finite` to whether all weights are.
  Status AreFinite(const Weights& weights, bool* finite);

  // Call this before the end: wakes the daemon for commands that were posted without a ring.
  void RingForLast() { link_->Ring(); }

  bool is_gone() const { return gone_; }
  // Whether the daemon, which is alive, has ended the attachment. It does so if this replica stood
  // still while the run went on. The replica must then join the run again.
  bool is_cut_off() const { return arena_->page().rejoins.load(std::memory_order_acquire) != 0; }
  // After CatchUp: the blob of another replica, see weightmesh_set_blob.
  const std::string& blob() const { return blob_; }
  // Whether CatchUp has replaced the weights by those of the others.
  bool filled_in() const { return filled_in_; }
  // Whether the replica has asked to join, and its own weights are the most trained.
  bool keeps_weights() const {
    return steps_ != nullptr &&
           arena_->step_page().keeps_weights.load(std::memory_order_acquire) != 0;
  }
  bool lacks_first_weights() const { return lacks_first_weights_; }
  bool agrees_by_roll_call() const { return settings_.agrees_by_roll_call; }
  // Of the last publish or mix.
  Ailment ailment() const { return ailment_; }
  uint64_t newest_published() const { return newest_published_; }

 private:
  // In each round, another replica reads a finite segment. So the number of replicas that have it
  // doubles, and after 32 rounds every replica has it.
  static constexpr uint32_t kRoundsWithoutHelpMax = 32;

  // The round that was published or skipped, and is not mixed yet.
  struct Pending {
    uint64_t round = 0;  // 0: none
    bool published = false;
    uint32_t slot = 0;
    uint64_t step = 0;
  };

  struct Agreement {
    double distance = 0;
    uint64_t first_round = 0;  // 0: not published yet
    // By segment: how far the last training has moved the weights. Empty: unknown.
    std::vector<double> moves;
    bool has_jumped = false;  // one of these moves is far
  };

  Status Gone();
  // Pulls all segments once, as round `round`. Sets the key in `taken` of each that arrived.
  Status CatchUpOnce(uint64_t round, std::vector<SealKey>* taken, Wake* wake);
  // Pulls until all segments are there, and new. `*pass` names the last pass.
  Status PullNewest(WaitLimit* limit, std::vector<SealKey>* taken, uint64_t* pass);
  // Keeps the delivered segments in a free slot. The weights change only after all have arrived.
  Status KeepDelivered(std::vector<SealKey>* taken);
  Status FillIn(const std::vector<SealKey>& taken, const FlatWeights& flat,
                std::span<const float> exact, const Weights& weights);
  Status AwaitFirstRound(Clock::time_point deadline, uint64_t* first_round);
  // Takes a slot for `round`: CAS READABLE -> WRITING. Waits at most publish_wait. kRung: *slot now
  // belongs to the trainer. kTimeout: no slot came free.
  Wake TakeSlot(uint64_t round, uint32_t* slot, weightmesh_round* result);
  bool TryTakeSlot(uint64_t round, uint32_t* slot);
  // Verifies the copy of the first weights, and takes it if it `*is_good`.
  Status TakeFirstWeights(Processor* copier, const Weights& weights, bool* is_good);
  // Waits until `is_done`: until `deadline()`, and after it while the daemon shows that it works.
  template <typename IsDone, typename Deadline>
  Wake AwaitDaemon(const IsDone& is_done, const Deadline& deadline);
  // The same, for as long as a collect may take.
  Wake AwaitAnswer(const std::function<bool()>& is_answered, weightmesh_round* result);
  // Waits until the daemon has frozen `round`, or has deferred it.
  Wake AwaitCollected(uint64_t round, weightmesh_round* result);
  // The mixing weight of each pull of the collected round.
  float Alpha() const;
  bool is_roll_call() const { return agreement_.has_value() && settings_.agrees_by_roll_call; }
  // round_streaming.cc
  Status MixFragment(const Weights& weights, weightmesh_round* result);
  // Tells the daemon and the trainer how the pulls from the nth peer have ended.
  void CountMixed(uint32_t nth, weightmesh_round* result);
  // Mixes what came from the nth peer of each segment.
  Status MixCollected(uint32_t nth, const Weights& weights, weightmesh_round* result);
  // Sets deliveries_[segment] if the segment was delivered and can be mixed, otherwise
  // mixes_[segment].
  void ReadCollected(uint32_t nth, size_t segment);
  // Tells the daemon how the mix of a delivered segment ended.
  void WriteMixed(uint32_t nth, size_t segment);
  // Replaces segments that are not finite by the peers' segments that were just mixed, where there
  // are any.
  Status Heal(const Weights& weights);
  void CountHealed();

  // round_tree.cc
  // Sets tree_. `*wake` is that of the last wait for a delivery.
  Status PullCorruptAgain(Wake* wake, weightmesh_round* result);
  Status CopyArrived(const Weights& weights);

  // round_guarding.cc
  // Takes the peers' values where the own are unusable, and undoes the mix where theirs are.
  Status Guard(const Weights& weights);
  Delivery OwnSnapshot(const Pending& round, size_t segment) const;
  // How far the `segments`, or all if null, have moved from the round before to the pending one.
  // `*moves` stays empty if that round is overwritten.
  Status MeasureMoves(const std::vector<Delivery>* segments, const Weights& weights,
                      std::vector<double>* moves);
  // How far the `segments` are from the own snapshot of `round`, with the same condition.
  Status Measure(const std::vector<Delivery>& segments, const Pending& round,
                 const Weights& weights, std::vector<double>* differences);
  Status MeasureLastTraining(const Weights& weights);
  Status ExplainsDistance(const std::vector<Delivery>& far, double distance, const Weights& weights,
                          bool* explains);
  // Tells the guard how the sources have moved since the last segments were taken from them.
  Status WatchSources(const Weights& weights);
  void EndGuardedRound(weightmesh_round* result);

  const RoundSettings settings_;
  const ModelLayout* const model_;
  ArenaMapping* const arena_;
  DaemonLink* const link_;
  Processor* const processor_;
  StepKeeper* const steps_;
  FragmentStream* const stream_;
  CommandRing commands_;
  // Of the mix that runs, one for each segment.
  std::vector<Delivery> deliveries_;
  std::vector<SegmentMix> mixes_;
  // The same for each pull of a fragment.
  std::vector<Delivery> fragment_deliveries_;
  std::vector<SegmentMix> fragment_mixes_;
  uint64_t salt_ = 0;
  Pending pending_;
  Pending previous_;  // the round that was published before
  Pending newest_;
  JumpGuard guard_;
  // By segment: the difference at which a jump made the replica take it. 0: it was not taken.
  std::vector<double> taken_;
  uint64_t taken_round_ = 0;
  // Of the round that is mixed.
  std::vector<uint8_t> is_mixed_;  // by segment
  JumpGuard::Finding finding_ = JumpGuard::Finding::kCalm;
  Ailment ailment_ = Ailment::kNone;
  TreeDelivery tree_;
  double largest_difference_ = 0;
  std::optional<Agreement> agreement_;
  uint64_t meetings_ = 0;            // that were posted
  uint64_t deferrals_ = UINT64_MAX;  // of the page, before a collect that may be deferred
  Clock::time_point follows_until_ = Clock::time_point::max();
  enum class Health : uint8_t { kFinite, kHealed, kNotFinite };
  std::vector<Health> health_;       // of each segment, in rounds of an agreement
  std::vector<uint8_t> non_finite_;  // the same
  bool has_healed_ = false;
  // Mixes in a row in which a segment was not finite and its peer had no finite one.
  uint32_t mixes_without_help_ = 0;
  uint64_t newest_round_;  // published or skipped
  uint64_t newest_published_ = 0;
  bool gone_ = false;
  bool only_receives_ = false;
  bool was_outdated_ = false;
  bool filled_in_ = false;
  bool lacks_first_weights_ = false;
  std::string blob_;
};

}  // namespace weightmesh::client
