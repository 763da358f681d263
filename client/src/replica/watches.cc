// Runs a replica's health checks around each sync, and words their warnings. In a sync *round*, a
// replica *publishes* its weights, and then *mixes* (averages) the peers' into its own. It warns
// of:
// - an *anomaly*: weights with NaN, or an implausible jump;
// - a *shortfall*: the daemon reports that little arrives from the peers;
// - a *waiter*: another replica waits for this one in an exact average (a *consensus*);
// - identical batches on all replicas, and an int8 format that is too coarse;
// - weights *out of reach*: too far from a peer's for the formats mod4 and mod8 to decode.
//
// A call can return only one warning, so further ones are queued for the following calls.
//
// A round calls BeforePublish, AfterPublish, BeforeMix and AfterMix. AfterStep follows
// Engine::Step.
//
// Identical batches show in samples of each *turn*, the training between two syncs of a weight. If
// each round carries the whole model, `turn_sampler_` takes these samples, while samples_turns()
// says that the detector wants them. A model that is synced in fragments keeps its own samples.
#include "client/src/replica/watches.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace weightmesh::client {
namespace {

// Further warnings are dropped, so that the queue cannot grow without bound.
constexpr size_t kQueuedWarningsMax = 8;
// An anomaly that comes back sooner gets no second warning.
constexpr std::chrono::seconds kAnomalyQuiet{10};
// There is a warning if more than kOutOfReachMax of the weights are out of reach, averaged over
// this many syncs of the whole model, and at least this many rounds.
constexpr uint32_t kReachExchanges = 4;
constexpr uint32_t kReachRoundsMin = 10;
constexpr double kOutOfReachMax = 0.5;
// Weights that were not mixed would seem to equal the peer's. So the detector of identical batches
// gets only rounds that have mixed this share of the model. It takes more rounds at the start of a
// run, where it must find the mistake quickly, than in its later spot checks.
constexpr double kMixedShareAtStartMin = 0.75;
constexpr double kMixedShareMin = 0.95;

constexpr char kSameBatches[] =
    "the replicas take almost equal steps, so they seem to train on the same batches, and gain "
    "nothing from each other: give each its own order of the data. Shuffle with mesh.seed, "
    "under --ddp use a DistributedSampler, and in C take a seed from the replica's name";

// Unless the peers' snapshots hold the model, a replica restores its own last synced weights.
std::string DescribeAnomaly(Anomaly anomaly, bool snapshots_hold_model) {
  const std::string fix = snapshots_hold_model
                              ? "so those of other replicas have replaced them"
                              : "so those of the last exchanges have replaced them";
  switch (anomaly) {
    case Anomaly::kNotFinite:
      return "held NaN or infinity, " + fix + ": look for a bad batch or an overflow";
    case Anomaly::kJumped:
      return "jumped over 100 times as far as the replicas usually are apart, " + fix +
             ": look for a bad batch, and clip the gradients. If the script has set them on "
             "purpose, call load_state_dict afterwards, in C weightmesh_reset_outer";
    case Anomaly::kOtherIsFar:
      return "are suddenly far from those of another replica, which are kept out for now. If that "
             "replica has jumped, its log and its daemon's events name it";
    case Anomaly::kNone:
      break;
  }
  return "";
}

}  // namespace

Watches::Watches(const LocalModel* model, Session* session)
    : model_(*model),
      session_(*session),
      same_data_watch_({plan_.request.wire, plan_.request.alpha,
                        std::max(plan_.request.fragments, 1U),
                        plan_.request.mode == attach::Mode::kLockstep}) {
  if (plan_.request.wire == WireFormat::kInt8)
    rounding_watch_.emplace(model_.flat.get(), std::max(plan_.request.fragments, 1U));
  if (plan_.request.fragments == 0) turn_sampler_.emplace(plan_, model_.flat.get());
}

// Something other than training has changed the weights, so the samples start afresh.
void Watches::Reset(const Weights& weights) {
  if (samples_turns()) turn_sampler_->Reset(weights);
}

void Watches::BeforePublish(const Weights& weights) {
  if (rounding_watch_.has_value()) WarnLater(rounding_watch_->Before(weights));
  if (samples_turns()) turn_sampler_->BeforePublish(weights);
}

void Watches::BeforeMix(const Weights& weights) {
  if (rounding_watch_.has_value()) WarnLater(rounding_watch_->Before(weights));
  if (samples_turns()) turn_sampler_->BeforeMix(weights);
}

void Watches::AfterPublish(const Weights& weights, const RoundDriver& rounds,
                           weightmesh_round* result) {
  if (rounding_watch_.has_value()) rounding_watch_->After(weights, rounds_mixed_);
  if (rounds.anomaly() != Anomaly::kNone) Warn(NewAnomaly(rounds.anomaly()), result);
}

// Runs most checks. An anomaly or a shortfall is reported first, then a waiter, and then the queue.
void Watches::AfterMix(const Weights& weights, const RoundDriver& rounds,
                       weightmesh_round* result) {
  const bool has_ended_round = result->round != 0;
  const bool has_pulled = result->segments != 0;  // the round has asked peers for weights
  if (has_ended_round) ++rounds_mixed_;
  Warn(rounds.anomaly() == Anomaly::kNone ? NewShortfall() : NewAnomaly(rounds.anomaly()), result);
  if (rounding_watch_.has_value()) rounding_watch_->After(weights, rounds_mixed_);
  if (samples_turns() && has_ended_round) turn_sampler_->AfterMix(weights);
  WarnLater(model_.processor->TakeWarning());
  // The remaining checks concern training, and so not the rounds of a consensus.
  if (rounds.is_agreeing()) return;
  if (has_ended_round && has_pulled) WatchData(weights, *result, rounds.anomaly());
  if (result->pulls[WEIGHTMESH_ARRIVED] != 0) WatchReach(result->out_of_reach);
  // The daemon names a waiter only in a run whose trainers report their steps.
  if (result->warning == nullptr && plan_.counts_steps()) Warn(NewWaiter(), result);
  if (result->warning != nullptr || queued_.empty() || !has_pulled) return;
  Warn(std::move(queued_.front()), result);
  queued_.erase(queued_.begin());
}

void Watches::AfterStep(StepFindings found, weightmesh_round* result) {
  if (found.anomaly != Anomaly::kNone) Warn(NewAnomaly(found.anomaly), result);
  if (result->warning == nullptr) {
    Warn(std::move(found.warning), result);
  } else {
    WarnLater(std::move(found.warning));
  }
  if (found.has_same_batches) WarnLater(kSameBatches);
}

// `warning_` keeps the text alive until the next warning.
void Watches::Warn(std::string warning, weightmesh_round* result) {
  if (warning.empty()) return;
  warning_ = std::move(warning);
  result->warning = warning_.c_str();
}

void Watches::WarnLater(std::string warning) {
  if (!warning.empty() && queued_.size() < kQueuedWarningsMax)
    queued_.push_back(std::move(warning));
}

// The three New methods return a warning, or "" if the user has been told already. Each remembers
// what it has seen, so its result must not be discarded.
std::string Watches::NewAnomaly(Anomaly anomaly) {
  const Clock::time_point now = Clock::now();
  const bool is_repeat = anomaly == last_anomaly_ && anomaly_seen_at_ > now - kAnomalyQuiet;
  anomaly_seen_at_ = now;
  last_anomaly_ = anomaly;
  if (is_repeat) return "";
  return "in step " + std::to_string(model_.steps.own().step) + " the weights of replica " +
         plan_.request.replica_name + " " +
         DescribeAnomaly(last_anomaly_, model_.engine->snapshots_hold_model());
}

std::string Watches::NewShortfall() {
  // The daemon writes its diagnosis into shared memory. Only a change of the cause is reported.
  const Shortfall shortfall = ShortfallOfWord(session_.page().shortfall.load());
  if (shortfall.cause == last_shortfall_) return "";
  last_shortfall_ = shortfall.cause;
  return DescribeShortfall(shortfall,
                           model_.layout.arena.peers * model_.layout.arena.snapshot_bytes,
                           plan_.request.round_deadline_ms);
}

std::string Watches::NewWaiter() {
  PackedName waiter;
  for (size_t k = 0; k < waiter.size(); ++k) waiter[k] = session_.step_page().waiter[k].load();
  // A name is empty if its first word is 0.
  const bool is_new = waiter[0] != 0 && last_waiter_[0] == 0;
  last_waiter_ = waiter;
  if (!is_new) return "";
  return "replica " + UnpackName(waiter) +
         " waits in a consensus or a save, and this one trains on without it. Call that on all "
         "replicas, in Python when mesh.consensus_is_due is true. To save alone, give "
         "average=False";
}

// Warns once if most weights stay out of reach. After a sudden distance the formats widen their
// range within a few syncs, so it judges the mean over a series of rounds. `out_of_reach` is the
// share of the weights in this round.
void Watches::WatchReach(double out_of_reach) {
  if (has_warned_of_reach_) return;
  out_of_reach_sum_ += out_of_reach;
  ++rounds_summed_;
  if (rounds_summed_ < std::max(kReachRoundsMin, kReachExchanges * plan_.request.fragments)) return;
  const double share = out_of_reach_sum_ / rounds_summed_;
  out_of_reach_sum_ = 0;
  rounds_summed_ = 0;
  if (share <= kOutOfReachMax) return;
  has_warned_of_reach_ = true;
  WarnLater(std::to_string(std::lround(100 * share)) +
            " % of the weights that arrive are out of the wire's reach, and are not mixed: the "
            "replicas move apart faster than the reach follows. Take fewer local steps, a lower "
            "learning rate, or the wire " +
            (plan_.request.wire == WireFormat::kMod4 ? "mod8" : "bf16"));
}

// Feeds the detector of identical batches. Different batches drive two replicas apart between their
// syncs, so the detector looks for replicas that move but stay together. To save time, it watches
// the start of a run (its *first session*), and afterwards only a few rounds now and then.
void Watches::WatchData(const Weights& weights, const weightmesh_round& round, Anomaly anomaly) {
  const bool has_watched = same_data_watch_.is_watching();
  // A *pull* fetches one segment (slice) of the model from a peer.
  const double mixed_pulls = round.pulls[WEIGHTMESH_ARRIVED] * (1 - round.out_of_reach);
  const double share_min =
      same_data_watch_.is_first_session() ? kMixedShareAtStartMin : kMixedShareMin;
  const bool has_mixed_enough = mixed_pulls > share_min * round.segments;
  // A slow link syncs some parts of the model less often, and their distances would mislead.
  const bool is_even = round.uneven == nullptr;
  if (has_watched && has_mixed_enough && is_even && anomaly == Anomaly::kNone) {
    if (turn_sampler_.has_value()) {
      turn_sampler_->ShowTurn(weights, &same_data_watch_);
    } else {
      model_.engine->ShowTurn(weights, &same_data_watch_);
    }
  }
  weightmesh_totals totals = {};
  model_.steps.Describe(&totals);
  // The detector must allow for two effects of timing. In async mode, a peer's weights may already
  // contain the share `alpha` of this replica's own move. And if the newest step that was heard
  // from the peers is below the one that this replica has shared, they have yet to see its batch.
  const bool is_async = plan_.request.mode == attach::Mode::kAsync;
  const bool has_found =
      same_data_watch_.EndRound({.step = totals.step,
                                 .echo = is_async ? plan_.request.alpha : 0,
                                 .is_ahead = totals.heard_step < totals.shared_step});
  if (!has_watched) Reset(weights);  // if the detector's pause has just ended, sampling starts here
  if (has_found) WarnLater(kSameBatches);
}

}  // namespace weightmesh::client
