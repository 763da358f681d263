// Implements weightmesh_consensus, after which the replicas have their exact average, as from an
// all-reduce. In a sync *round*, a replica *publishes* a snapshot of its weights in shared memory,
// its daemon *pulls* each *segment* (slice) of the model from some peer, and the replica *mixes*
// (averages) those into its weights. Run goes through these phases:
//
// 1. EndTraining finishes the round that is still in flight.
// 2. Agree runs rounds without training. Before each one, the trainer asks the daemon how things
//    stand (a *meeting*). Once all have called, the daemons arrange the rounds as a *tree* that
//    gives the exact mean.
// 3. If rounds carry quantized values or only a fragment (agrees_after_barrier), phase 2 is only a
//    *barrier*. The Engine then averages, usually by AverageInWindows. That starts a short
//    separate run in fp32, the *mean run*, and averages one *window* of the model after another.
// 4. Judge checks that at least half of the run has the result.
//
// The daemon's answers are in the *control page* (`page()`), which is shared memory. `state_` is
// its last one. EndsWithoutMean(state_) says that nobody else has come, that the others have had
// this consensus already, or that the previous result still holds. kAllEqual says that all repeat
// their last call. A WaitLimit is a deadline. NoteProgress restarts it, unless the user has given
// it (it is *hard*). rounds() runs the rounds, and `caller_` describes this call to the daemon.
#include "client/src/consensus/consensus.h"

#include <algorithm>
#include <array>
#include <bit>
#include <charconv>
#include <cmath>
#include <limits>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "proto/segment_seal.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kTimeoutMsMax = 86'400'000;
// After the timeout, the daemon gets the time of this many rounds to say whether all have agreed.
constexpr int kCollectsWaited = 2;
// The pause between two looks at a round that is still in flight.
constexpr std::chrono::milliseconds kCollectPause{1};
// How often the mean after a barrier is tried, since a replica may leave during it.
constexpr int kExactTriesMax = 3;
// The *marks* are numbers that travel with the weights. The library uses those before this one.
constexpr size_t kFirstTrainersMark = 3;

// Tells whether the rounds bring the replicas closer together. Arriving data alone is no progress,
// because it also comes from replicas that still train and will never agree.
class Convergence {
 public:
  // Returns whether `round` counts as progress, which is so while the distance has halved lately.
  bool Add(const weightmesh_round& round) {
    const double arrived = round.pulls[WEIGHTMESH_ARRIVED];
    if (arrived == 0) return false;
    rounds_ += arrived / round.segments;
    const double difference = round.difference_squared / arrived;
    if (difference < least_difference_ / 2) {
      least_difference_ = difference;
      rounds_ = 0;
    }
    return rounds_ < kStalledRoundsMax;
  }

 private:
  // Enough for the rounds that replicas need to end together, after they have become equal.
  static constexpr double kStalledRoundsMax = 16;

  // The mean squared distance per segment, as of its last halving.
  double least_difference_ = std::numeric_limits<double>::infinity();
  double rounds_ = 0;  // since then; a round counts by the share that has arrived
};

// The name of the mean run. All members compute the same one.
// `lineage` identifies the run's weights, and `round` is the barrier's last.
std::string MeanRunId(const std::string& run_id, uint64_t lineage, uint64_t round) {
  uint64_t hash = XXH3_64bits(run_id.data(), run_id.size());
  for (const uint64_t number : {lineage, round})
    hash = XXH3_64bits_withSeed(&number, sizeof number, hash);
  size_t kept = std::min<size_t>(run_id.size(), 200);
  while (kept > 0 && (run_id[kept] & 0xc0) == 0x80) --kept;  // do not cut a UTF-8 character
  std::array<char, 16> digits = {};
  char* const end = std::to_chars(digits.begin(), digits.end(), hash, 16).ptr;
  return run_id.substr(0, kept) + "@" + std::string(digits.begin(), end) + "-mean";
}

// Tells the daemon when a consensus begins and ends. The daemon sees only the first barrier, and
// could not otherwise tell a long average from a trainer that hangs.
class ConsensusReport {
 public:
  explicit ConsensusReport(OperatorLink* link) : link_(*link) { Send(/*is_in_consensus=*/true); }
  ConsensusReport(const ConsensusReport&) = delete;
  ConsensusReport& operator=(const ConsensusReport&) = delete;
  ~ConsensusReport() { Send(/*is_in_consensus=*/false); }

 private:
  void Send(bool is_in_consensus) {
    link_.meter().set_is_in_consensus(is_in_consensus);
    link_.ReportEffort();
  }

  OperatorLink& link_;
};

}  // namespace

// Runs the four phases. `epsilon` is the distance between the replicas that may remain. With a
// `timeout_ms` of 0, the call goes on for as long as it makes progress.
Status Consensus::Run(const weightmesh_weights* given, double epsilon, uint64_t timeout_ms,
                      weightmesh_agreement* result) {
  if (!std::isfinite(epsilon) || epsilon < 0) {
    return Invalid("epsilon is " + std::to_string(epsilon) +
                   ": give the consensus distance that will do, finite and at least 0");
  }
  if (timeout_ms > kTimeoutMsMax) {
    return Invalid("timeout_ms is " + std::to_string(timeout_ms) + ": at most " +
                   std::to_string(kTimeoutMsMax) + ", a day");
  }
  // This comes first, so that the messages which announce the call carry it to all daemons.
  const ConsensusReport report(&replica_.operators());
  const EffortMeter::Call call(&replica_.operators().meter(), nullptr);
  WaitLimit limit(Clock::now(),
                  std::chrono::milliseconds(timeout_ms != 0 ? timeout_ms : kConsensusIdleTimeoutMs),
                  /*is_hard=*/timeout_ms != 0);
  caller_.timeout_ms = timeout_ms;
  result->step = result->is_early = 0;
  Weights weights;
  Status status = EndTraining(given, limit, &weights, result);
  if (status.ok() && result->joined == 0)
    status = replica_.outer_step_->BeforeAverage(weights, model_.steps.own().step);
  if (status.ok()) status = DescribeCaller(weights);
  // `agreed_` is the result of the previous consensus. Only a success sets it again.
  const auto last = std::exchange(replica_.agreed_, std::nullopt);
  if (status.ok()) status = Average(weights, epsilon, &limit, result);
  if (status.code != WEIGHTMESH_INVALID) {
    const bool was_replaced = result->rejoined != 0 || !participation_.is_attached();
    replica_.outer_step_->NoteAverage(result->last_round, was_replaced);
  }
  // Nothing has changed since the last consensus, and the others have not called, so its result
  // still holds.
  if (status.ok() && state_ == ConsensusState::kUnchanged && last.has_value()) {
    replica_.agreed_ = last;
    *result = last->result;
    result->is_unchanged = 1;
    result->rounds = result->is_early = result->joined = result->healed = result->rejoined = 0;
    result->warning = nullptr;
    return status;
  }
  if (status.ok() || status.code == WEIGHTMESH_NO_CONSENSUS) {
    if (Status ended = EndConsensus(weights, *result); !ended.ok()) status = ended;
  }
  if (status.ok()) status = Judge(weights, result);
  if (status.code == WEIGHTMESH_GPU_FAILED) participation_.HandleFailure(status);
  return status;
}

// Finishes the round that is still in flight. A replica that has been cut off joins again first.
Status Consensus::EndTraining(const weightmesh_weights* given, const WaitLimit& limit,
                              Weights* weights, weightmesh_agreement* result) {
  weightmesh_round round = {};
  Status status = replica_.EnterRound(given, weights, &round);
  if (status.ok()) model_.engine->BeginAverage();
  // Pulls that still make progress are awaited. If only one side of a pair mixed, the mean would
  // shift.
  while (status.ok() && rounds()->HasPendingRound()) {
    // Only outside of lockstep mode can a round stay in flight after a mix.
    const bool lets_run = plan_.request.mode != attach::Mode::kLockstep && !limit.IsOver() &&
                          !session_.progress().EndsWait();
    status = replica_.MixRound(*weights, &round, lets_run ? OpenPulls::kLetRun : OpenPulls::kEnd);
    if (round.warning != nullptr)
      replica_.watches_->WarnLater(std::exchange(round.warning, nullptr));
    if (participation_.RejoinsAtOnce(status, *weights, &round)) status = {};
    if (status.ok() && rounds()->HasPendingRound()) std::this_thread::sleep_for(kCollectPause);
  }
  result->joined = result->rejoined = round.rejoined;
  result->healed = round.healed;
  return status;
}

// A hash of the weights and of the trainer's own marks.
Status Consensus::Digest(const Weights& weights, uint64_t* digest) {
  model_.flat->Touch(model_.flat->all(), /*writes=*/false);
  WeightsDigest whole;
  Status status = model_.processor->Digest(weights, plan_.tensor_parameters, &whole);
  const auto marks = std::span(model_.steps.own().marks).subspan(kFirstTrainersMark);
  *digest = XXH3_64bits_withSeed(marks.data(), marks.size_bytes(), whole.low);
  return status;
}

// Fills caller_ with the trainer's step, the step at which its loop ends (its *stop*), and whether
// it has changed anything since its last consensus.
Status Consensus::DescribeCaller(const Weights& weights) {
  caller_.counts_steps = plan_.counts_steps();
  caller_.step = plan_.counts_steps() ? model_.steps.own().step : 0;
  // An operator has stopped the run. The others will then not reach this replica's stop, so it must
  // not wait for them there.
  if (model_.steps.stop() == caller_.step && replica_.operators_.CutsRunShort(caller_.step)) {
    model_.steps.set_stop(caller_.step + 1);
  }
  caller_.stop = model_.steps.stop();
  const auto& last = replica_.agreed_;
  // A step or a round since the last consensus is a change. Otherwise only the hash can tell.
  if (!last.has_value() || last->result.step != caller_.step ||
      last->result.last_round != rounds()->newest_published()) {
    return {};
  }
  uint64_t digest = 0;
  Status status = Digest(weights, &digest);
  caller_.is_unchanged = digest == last->digest;
  return status;
}

// Runs phases 2 and 3. If the mean fails, as when a replica leaves, both are repeated.
Status Consensus::Average(const Weights& weights, double epsilon, WaitLimit* limit,
                          weightmesh_agreement* result) {
  for (int tries = 1;; ++tries) {
    Status status = Agree(weights, epsilon, limit, result);
    if (!status.ok() || !rounds()->agrees_after_barrier()) return status;
    if (state_ == ConsensusState::kAllEqual || EndsWithoutMean(state_)) return status;
    // The barrier may have ended just before the timeout, so the mean gets some extra time.
    WaitLimit extended = *limit;
    extended.Extend(TimeToEnd());
    WaitLimit* const for_mean = MeanOutlastsTimeout() && !has_extended_ ? &extended : limit;
    status = AverageAfterBarrier(weights, epsilon, for_mean, result);
    if (status.ok() || status.code == WEIGHTMESH_GPU_FAILED) return status;
    // A replica may have left since the barrier. The next one is without it.
    caller_.is_unchanged = false;
    const bool may_try_again = tries < kExactTriesMax && status.code != WEIGHTMESH_NO_CONSENSUS;
    if (may_try_again && !limit->IsOver() && !session_.progress().EndsWait()) continue;
    if (Clock::now() >= for_mean->hard_end()) {
      return {WEIGHTMESH_NO_CONSENSUS,
              "the replicas have met in weightmesh_consensus, but the timeout has ended their "
              "mean: give it more time, or no timeout"};
    }
    return {WEIGHTMESH_NO_CONSENSUS,
            "the replicas have met in weightmesh_consensus, but their mean has failed (" +
                status.message + "): call it again"};
  }
}

// Decides from the *census*, the daemon's count of the replicas that have this model, whether the
// consensus has succeeded. It also remembers the result, in case the trainer repeats the call.
Status Consensus::Judge(const Weights& weights, weightmesh_agreement* result) {
  ConsensusOutcome answer = meeting();
  const bool is_apart = replica_.IsApart();
  // Without an answer there is no census, so the replica only knows whether it is cut off from its
  // run.
  if (answer.state == ConsensusState::kUnknown) answer.census = {is_apart ? 0U : 1U, 1};
  answer.census = Worse(answer.census, model_.steps.census());
  const uint64_t agreed_step = std::min(session_.page().agreed_step.load(), kStepMax);
  Conclusion conclusion = Conclude(caller_, answer, result->replicas, agreed_step);
  replica_.consensus_warning_ = std::move(conclusion.warning);
  result->warning =
      replica_.consensus_warning_.empty() ? nullptr : replica_.consensus_warning_.c_str();
  result->step = conclusion.step;
  result->is_partial = conclusion.is_partial;
  result->is_half = conclusion.is_half;
  result->is_early = conclusion.is_early;
  result->lacks_training = conclusion.lacks_training;
  // The step is 0 if the replicas have no common one, and then there is nothing to remember.
  if (!conclusion.status.ok() || conclusion.step == 0) return conclusion.status;
  model_.steps.Agreed(conclusion.step);
  replica_.agreed_.emplace(Attachment::Agreed{*result, 0});
  return Digest(weights, &replica_.agreed_->digest);
}

// Fails if the weights are not finite, which they may have become since the last publish.
Status Consensus::EndConsensus(const Weights& weights, const weightmesh_agreement& result) {
  model_.flat->Touch(model_.flat->all(), /*writes=*/false);
  std::vector<uint8_t> non_finite(model_.segments());
  if (Status status = model_.processor->FindNonFinite(weights, non_finite); !status.ok())
    return status;
  if (std::ranges::count(non_finite, 1) == 0) return model_.engine->EndAverage(weights);
  return {WEIGHTMESH_NO_CONSENSUS,
          "this replica's weights hold NaN or infinity, and after " +
              std::to_string(result.rounds) +
              " rounds no other replica had finite ones to give in their place: go back to the "
              "last checkpoint, and look for the step that made them so"};
}

// The time that the replicas get to finish after the wait for the others has ended.
Clock::duration Consensus::TimeToEnd() const {
  return kCollectsWaited * Microseconds(session_.page().collect_wait_us.load());
}

// Whether the user's timeout limits only the wait for the others, and not the averaging after it.
// That is so except within a mean run (`is_transfer`).
bool Consensus::MeanOutlastsTimeout() const {
  return plan_.request.is_transfer == 0 && TermsOf(caller_).is_hard;
}

// Returns when `limit` ends. If it has just ended, and the replicas that are there go on to
// average, it is extended once.
Clock::time_point Consensus::EndOf(WaitLimit* limit) {
  // kOfSome: the daemon ends the wait for the missing replicas, and lets the others average.
  const bool averages = meeting().state == ConsensusState::kOfSome ||
                        (MeanOutlastsTimeout() && session_.all_have_met());
  if (limit->IsOver() && averages && !std::exchange(has_extended_, true)) {
    limit->Extend(TimeToEnd());
    session_.FollowProgressUntil(limit->hard_end());
  }
  return limit->end();
}

// The first meeting, which tells the daemon how long to wait for the others. A replica that has
// rejoined its run calls this again, with the step of its new weights.
void Consensus::Call(WaitLimit* limit) {
  if (plan_.counts_steps()) caller_.step = model_.steps.own().step;
  Caller caller = caller_;
  if (caller.timeout_ms != 0) caller.timeout_ms = limit->Left().count() + 1;
  // A mean run (`is_transfer`) gives no terms for the wait.
  session_.page().meeting_terms.store(
      plan_.request.is_transfer != 0 ? 0 : ConsensusWaitWord(TermsOf(caller)));
  session_.FollowProgressUntil(limit->hard_end());
  const bool is_answered = rounds()->Meet([&] { return EndOf(limit); });
  if (is_answered) limit->NoteProgress();
  state_ = is_answered ? meeting().state : ConsensusState::kUnknown;
}

// Runs rounds until the daemon says that the replicas are within `epsilon` of each other, or in a
// barrier that all have called. A replica that runs out of time, or whose NaN nobody can replace,
// gives up: it then accepts any distance, and goes on only until the others know that.
Status Consensus::Agree(const Weights& weights, double epsilon, WaitLimit* limit,
                        weightmesh_agreement* result) {
  weightmesh_round round = {};
  Status status;
  limit->NoteProgress();
  Convergence convergence;
  const Clock::duration time_to_end = TimeToEnd();
  double wanted_distance = epsilon;
  Call(limit);
  for (bool goes_on = true; goes_on && !EndsWithoutMean(state_);) {
    const Clock::time_point now = Clock::now();
    const bool gives_up = now >= EndOf(limit) || rounds()->CannotHeal();
    if (gives_up) wanted_distance = std::numeric_limits<double>::infinity();
    rounds()->Agree(wanted_distance);
    // One whole round. A replica that the daemon has cut off rejoins, and then must call again.
    status = replica_.ExchangeOnce(weights, &round);
    const bool has_rejoined = participation_.RejoinsAtOnce(status, weights, &round);
    result->joined |= round.rejoined;
    result->healed |= round.healed;
    if (has_rejoined) {
      status = {};
      caller_.is_unchanged = false;
      Call(limit);
      continue;
    }
    // Once all have called, every round is progress. Before that, only a falling distance is.
    const bool in_tree = status.ok() && session_.all_have_met();
    const bool is_progress = wanted_distance == epsilon && (in_tree || convergence.Add(round));
    if (is_progress) limit->NoteProgress();
    WeightsDigest digest;
    // At the end of the tree, the daemon wants a hash of the weights.
    if (status.ok() && rounds()->wants_digest()) {
      status = model_.processor->Digest(weights, plan_.tensor_parameters, &digest);
    }
    // A wait for replicas that have not called yet ends earlier, to leave time for giving up.
    const bool may_wait_on = in_tree || wanted_distance != epsilon;
    const auto deadline = [&] {
      return EndOf(limit) + (may_wait_on ? time_to_end : Clock::duration::zero());
    };
    if (status.ok() && rounds()->Meet(deadline, digest.low)) state_ = meeting().state;
    if (is_progress) limit->NoteProgress();  // the meeting has waited for the others' transfers
    if (round.round != 0) {
      ++result->rounds;
      result->last_round = round.round;
    }
    goes_on = status.ok() && !rounds()->HasAgreed() && Clock::now() < limit->end() + time_to_end &&
              !session_.progress().EndsWait();
  }
  // The rest fills `result`. To *heal* is to replace values that are not finite with a peer's.
  const bool has_healed = rounds() != nullptr && rounds()->has_healed();
  if (has_healed || result->joined != 0 || result->healed != 0) result->rejoined |= 1;
  if (rounds() == nullptr) return status;  // the replica is alone
  // A replica that has given up has raised `wanted_distance`, and so has not agreed.
  const bool agreed = status.ok() && !EndsWithoutMean(state_) && rounds()->HasAgreed() &&
                      wanted_distance == epsilon;
  rounds()->EndAgreement();
  session_.FollowProgressUntil(Clock::time_point::max());
  if (!status.ok()) return status;
  if (EndsWithoutMean(state_)) {
    result->replicas = 1;
    return {};
  }
  const control_page::ControlPage& page = session_.page();
  result->replicas = agreed ? page.agreed_replicas.load() : 0;
  if (result->replicas == 0) result->replicas = page.view_replicas.load(std::memory_order_acquire);
  result->consensus_distance = std::bit_cast<double>(page.agreed_distance_bits.load());
  if (agreed && result->consensus_distance <= epsilon) return {};
  return {WEIGHTMESH_NO_CONSENSUS,
          "after " + std::to_string(result->rounds) +
              " rounds the replicas do not agree, or not all of them have called "
              "weightmesh_consensus: weightmeshctl stats shows the consensus distance of each; "
              "give it more time, or a larger epsilon"};
}

// Polled during the mean. Returns whether it must end, because of the trainer, the daemon or the
// timeout. It also serves a joiner, which the paused rounds of the training would otherwise do. A
// failure of the GPU in that shows again at the next window.
bool Consensus::EndsMeanRun() {
  (void)replica_.ServeJoiner(*weights_);
  return session_.progress().EndsWait() || session_.link().IsGone() || Clock::now() >= hard_end_;
}

// Starts the mean run together with the other members of the barrier. Its model is one tensor.
Status Consensus::OpenMeanRun(const weightmesh_weights& window, uint64_t size,
                              const WaitLimit& limit, Attachment* run) {
  const uint64_t lineage = plan_.counts_steps() ? ReadReceived(session_.step_page()).lineage : 0;
  const std::string run_id =
      MeanRunId(plan_.request.run_id, lineage, session_.page().agreed_at.load());
  auto options = WEIGHTMESH_INIT(weightmesh_options);
  options.socket_path = plan_.socket_path.c_str();
  options.run_id = run_id.c_str();
  options.replica_name = plan_.request.replica_name.c_str();
  options.replicas_min = session_.page().agreed_replicas.load();
  options.segments = WEIGHTMESH_SEGMENTS_AUTO;
  options.slots = kSlotsMin;
  options.start_patience_ms = std::min(kRendezvousTimeout, limit.Left()).count();
  options.rejoin_timeout_ms = WEIGHTMESH_NEVER_REJOIN;
  options.counts_steps = options.is_transfer = options.allow_different_init = 1;
  options.progress = [](const char*, void* self) {
    return static_cast<Consensus*>(self)->EndsMeanRun() ? 1 : 0;
  };
  options.progress_context = this;
  const weightmesh_tensor tensor = {"window", &size, 1, 0, 0, {}};
  weightmesh_joined joined = {};
  return EndsMeanRun() ? Interrupted()
                       : run->Enter(Entry::kFoundOnly, &options, &tensor, &window, &joined);
}

// The barrier's last round identifies the mean among the members.
Status Consensus::AverageAfterBarrier(const Weights& weights, double epsilon, WaitLimit* limit,
                                      weightmesh_agreement* result) {
  const control_page::ControlPage& page = session_.page();
  result->consensus_distance = 0;
  if (page.agreed_replicas.load() < 2) return {};
  weights_ = &weights;
  hard_end_ = limit->hard_end();
  // A replica that is far behind the others takes their mean, and adds nothing to it.
  only_receives_ |= rounds()->was_outdated();
  const Barrier barrier = {.key = page.agreed_at.load(),
                           .members = static_cast<uint32_t>(page.agreed_replicas.load()),
                           .only_receives = only_receives_,
                           .limit = limit,
                           .ends_wait = [this] { return EndsMeanRun(); },
                           .average_in_windows =
                               [&](const Barrier::OnWindow& on_window) {
                                 return AverageInWindows(weights, epsilon, limit, on_window,
                                                         result);
                               }};
  session_.progress().SetText("waits until all replicas agree");
  Anomaly anomaly = Anomaly::kNone;
  const Status status = model_.engine->Average(weights, barrier, &anomaly);
  if (anomaly != Anomaly::kNone) result->healed = result->rejoined = 1;
  return status;
}

// Each window is copied out of the model, averaged by a consensus of the mean run, and copied back.
// So the extra memory is a few windows, and not a few models.
Status Consensus::AverageInWindows(const Weights& weights, double epsilon, WaitLimit* limit,
                                   const Barrier::OnWindow& on_window,
                                   weightmesh_agreement* result) {
  const FlatWeights& flat = *model_.flat;
  // More windows take less memory, but each costs some round trips.
  const uint32_t windows = std::clamp<uint64_t>(flat.size() / 750'000, 1, 32);
  std::vector<float> window(FragmentParameters(flat.size(), windows));
  void* const data = window.data();
  auto given = WEIGHTMESH_INIT(weightmesh_weights);
  given.data = &data;
  given.count = 1;
  std::vector<float> before;
  Attachment run;
  Status status = OpenMeanRun(given, window.size(), *limit, &run);
  if (status.ok() && only_receives_) run.rounds()->OnlyReceive();
  for (uint32_t k = 0; status.ok() && k < windows; ++k) {
    session_.progress().SetText("waits until all replicas agree, part " + std::to_string(k + 1) +
                                " of " + std::to_string(windows));
    const ParameterRange part = flat.Part(k, windows);
    const std::span<float> values = std::span(window).first(part.count);
    window.back() = 0;  // a window may be one parameter short
    status = EndsMeanRun() ? Interrupted() : flat.Read(weights, part.first, values);
    if (!status.ok()) break;
    if (on_window != nullptr) before.assign(values.begin(), values.end());
    const bool is_hard = hard_end_ != Clock::time_point::max();
    weightmesh_agreement agreed = {};
    run.rounds()->Salt(k);  // enters the checksums, so different windows are never mixed
    const auto left_ms = std::min<uint64_t>(limit->Left().count(), kTimeoutMsMax);
    status = Consensus(&run).Run(&given, epsilon / windows, is_hard ? left_ms : 0, &agreed);
    if (!status.ok()) break;
    status = flat.Write(weights, part.first, values);
    if (on_window != nullptr) on_window(part.first, before, values);
    result->consensus_distance += agreed.consensus_distance;
    result->rejoined |= agreed.rejoined;
    limit->NoteProgress();
  }
  (void)run.Leave();
  return status;
}

}  // namespace weightmesh::client
