// The calls that block are the sync after a training step (Step), fetching the model at a join
// (FetchWhile), and an exact average of all replicas, which is called a *consensus* (Average).
//
// x is the trainer's own weights, and g is its copy of the global model. The Updater moves changes
// between the two, and the GlobalWorker's threads move them over the network. One lock guards their
// shared state. Each call here sleeps until those threads have made progress, or a time limit has
// passed.
//
// `model_` is g, and `plan_` holds the trainer's options. `worker_` exists only from Open to Close.
// `budget_` limits the share of the training time that Step may spend on encoding and waiting. A
// WaitLimit is a deadline that each NoteProgress moves, up to its hard_end().
#include "client/src/sync/global/global_engine.h"

#include <algorithm>
#include <cmath>

#include "client/src/sync/global/optimizer/fresh_weights.h"
#include "client/src/sync/outer/outer_rule.h"

namespace weightmesh::client {
namespace {

using Seconds = std::chrono::duration<double>;

// A wait checks this often whether the trainer wants to end it, as after Ctrl-C.
constexpr double kPollSeconds = 0.02;
// A replica that leaves waits this long for its last messages to arrive. A dead peer must not delay
// its exit for longer.
constexpr std::chrono::seconds kFlushTime{3};

Clock::time_point After(Clock::time_point time, double seconds) {
  return time + std::chrono::duration_cast<Clock::duration>(Seconds(seconds));
}

// Cuts the trainer's tensors into segments.
global::Layout LayOutGlobalModel(const AttachPlan& plan) {
  std::vector<global::TensorShape> shapes;
  for (size_t k = 0; k < plan.request.tensors.size(); ++k) {
    const attach::Tensor& tensor = plan.request.tensors[k];
    shapes.push_back({.parameters = plan.tensor_parameters[k],
                      .rows = tensor.shape.empty() ? 1 : tensor.shape[0],
                      .is_statistic = tensor.kind == attach::TensorKind::kStatistic,
                      .whole = plan.whole_shapes[k]});
    // Tied tensors are stored once. That one is an embedding table if any of its names says so.
    const size_t stored = tensor.tied_to != 0 ? tensor.tied_to - 1 : k;
    if (plan.is_table[k]) shapes[stored].is_table = true;
  }
  return {shapes, plan.request.replicas_min};
}

std::string DescribeProblem(global::SyncProblem problem) {
  switch (problem) {
    case global::SyncProblem::kNoSteps:
      return "this replica's weights have stopped following the run: nothing of the others' "
             "training has arrived for a long time, so it trains by itself. Look at its link with "
             "weightmeshctl links, and at whether the other trainers hang";
    case global::SyncProblem::kDropped:
      return "this replica adds nothing to the model: its link is so much slower than the others' "
             "that its updates come over " +
             std::to_string(global::kStepsRemembered) +
             " exchanges late. They would not lower the loss, and are dropped. Give it a faster "
             "link, "
             "or take it out of the job";
    case global::SyncProblem::kUndone:
      return "this replica's weights have stopped following the run: the script or its optimizer "
             "overwrites what the mesh changes, so it learns nothing from the others. Change the "
             "weights in place, or give Mesh the optimizer's copies as master_weights";
    case global::SyncProblem::kQuantized:
      return "the run goes on from weights that were rounded to 8 bits, because all replicas with "
             "the exact ones have gone before this one had them. If that matters, as in "
             "fine-tuning, resume from one of their checkpoints";
    case global::SyncProblem::kNone:
      break;
  }
  return "";
}

}  // namespace

GlobalEngine::GlobalEngine(const AttachPlan* plan, const FlatWeights* flat)
    : plan_(*plan), flat_(*flat), layout_(LayOutGlobalModel(*plan)) {}

// Creates the Updater, and the Coder that does its arithmetic on the trainer's device.
Status GlobalEngine::Prepare(Processor* processor) {
  if (Status status = processor->MakeCoder(model_.values(), &coder_); !status.ok()) return status;
  const auto touch = [this](uint64_t first, uint64_t count, bool writes) {
    flat_.Touch({first, count}, writes);
  };
  updater_ = std::make_unique<global::Updater>(&model_, global::Access{coder_.get(), touch});
  return {};
}

// If the user has given an outer rate or momentum, this converts them into the form that owners
// use.
Status GlobalEngine::Set(const weightmesh_streaming& given) {
  weightmesh_streaming settings = given;
  // `chosen` has a bit for each setting that is left to the library. Only these two apply here.
  settings.chosen &= WEIGHTMESH_CHOOSE_RATE | WEIGHTMESH_CHOOSE_MOMENTUM;
  OuterOptions options;
  if (Status status = ReadOuterOptions(settings, &options); !status.ok()) return status;
  fixed_momentum_.reset();
  if (options.rate.has_value() || options.momentum.has_value()) {
    // OuterStepFor fills in the default of a missing value, and has lead = momentum + rate - 1.
    const OuterStep step = OuterStepFor(options, /*strength=*/1);
    // Owners compute m = momentum·m + a from the mean update a, and take the step a + lead·m.
    fixed_momentum_ = {.momentum = 1 + step.lead - step.rate, .lead = step.lead};
  }
  // The worker needs it at once, because it computes outer steps also during a long first step.
  const auto lock = LockIfOpen();
  if (worker_ != nullptr) worker_->protocol().context().trainer.fixed_momentum = fixed_momentum_;
  return {};
}

// Lends g as a buffer for a whole model. Its values are about to be overwritten.
std::span<float> GlobalEngine::stage() {
  model_.Forget();
  return model_.values();
}

// Starts a new global model from x. It also notes what is known so far about the *regime*,
// which is whether the run is pretraining or fine-tuning. Of several proposals the user's wins over
// one that is detected or read from a checkpoint.
Status GlobalEngine::Start(const Weights& weights, const PlaceInRun& place) {
  if (Status status = updater_->Found(weights, place.step); !status.ok()) return status;
  if (plan_.regime == WEIGHTMESH_PRETRAINING)
    model_.ProposeRegime(global::Regime::kGivenPretraining);
  if (plan_.regime == WEIGHTMESH_FINE_TUNING)
    model_.ProposeRegime(global::Regime::kGivenFineTuning);
  // Without the user's choice (0), weights that look randomly initialized at step 0 suggest
  // pretraining. ChooseRegime acts on that, unless the script overwrites them first (Reset).
  has_fresh_weights_ =
      plan_.regime == 0 && place.step == 0 && global::AreWeightsFresh(layout_, model_.values());
  return Open(place, /*joins=*/false);
}

// Settles the regime at the first step, because until then the script may load pretrained weights.
// `resumed` is the regime in the checkpoint, or 0.
void GlobalEngine::ChooseRegime(uint64_t resumed) {
  // Open sets the flag only on a replica that starts the run. A joiner learns the regime from g.
  if (!std::exchange(chooses_regime_, false)) return;
  const auto lock = worker_->Lock();
  if (has_fresh_weights_ || resumed == WEIGHTMESH_PRETRAINING)
    model_.ProposeRegime(global::Regime::kPretraining);
  if (resumed == WEIGHTMESH_FINE_TUNING) model_.ProposeRegime(global::Regime::kFineTuning);
}

// Starts the background threads for one connection to the daemon.
Status GlobalEngine::Open(const PlaceInRun& place, bool joins) {
  Close();
  chooses_regime_ = !joins;
  if (joins) model_.BeginJoin();
  GlobalWorker::Options options = {
      .socket_path = plan_.socket_path,
      .replica_high = place.replica_high,
      .replica_low = place.replica_low,
      .lineage = place.lineage,
      .step = place.step,
      .replicas = place.other_replicas + 1,
      .joins = joins,
      .reducers = plan_.mix_threads > 1 ? plan_.mix_threads : Reducers::CountFor(layout_),
      .rate_max = plan_.bytes_a_second_max,
      .on_reduced = [this](const global::Reduction& done) { same_batch_detector_.See(done); }};
  worker_ = std::make_unique<GlobalWorker>(&model_, std::move(options));
  worker_->protocol().context().trainer.fixed_momentum = fixed_momentum_;
  answered_at_timeout_.reset();
  last_step_end_ = Clock::now();
  return worker_->Start();
}

// Sleeps until the background threads have made progress, or for a short time. Returns false if the
// caller should stop waiting: `end` has come, the daemon is gone, or the trainer wants it.
bool GlobalEngine::Await(std::unique_lock<std::mutex>& lock, Clock::time_point end,
                         const EndsWait& ends_wait) {
  if (Clock::now() >= end || !worker_->status().ok()) return false;
  // TimerSlowdown is 1, and rises up to 6 while the daemon is overloaded.
  const double pause = kPollSeconds * worker_->protocol().context().TimerSlowdown();
  worker_->Await(lock, std::min(end, After(Clock::now(), pause)));
  lock.unlock();
  const bool goes_on = !ends_wait();
  lock = worker_->Lock();
  return goes_on;
}

// Returns a function that runs its argument with the lock released.
global::Unlocked GlobalEngine::Unlocking(std::unique_lock<std::mutex>& lock) {
  return [this, &lock](const std::function<void()>& work) {
    lock.unlock();
    work();
    lock = worker_->Lock();
  };
}

// Applies the outer steps that have arrived to x, and submits the updates that are due.
Status GlobalEngine::Advance(std::unique_lock<std::mutex>& lock, const Weights& weights,
                             global::Progress* progress) {
  Status status = updater_->Advance(worker_->protocol(), weights, progress, Unlocking(lock));
  if (std::exchange(progress->has_news, false)) worker_->Wake();
  return status;
}

// Waits a moment until the others have received everything that this replica has sent.
void GlobalEngine::Flush() {
  if (worker_ == nullptr) return;
  auto lock = worker_->Lock();
  const Clock::time_point end = Clock::now() + kFlushTime;
  while (!worker_->protocol().HasSentAll() && Await(lock, end, [] { return false; })) continue;
}

// An 8-bit copy of the model comes first, because it measures the joiner's link. If that is too
// slow to wait for the exact model and the optimizer's whole state, the join is *brief*, and the
// joiner begins to train from the 8-bit copy.
Status GlobalEngine::FetchModel(const JoinAttempt& attempt) {
  bool is_brief = false;
  const auto lacks_8_bits = [&is_brief](const global::JoinProgress& progress) {
    is_brief = progress.is_brief();
    return progress.stage() == global::JoinProgress::Stage::kQuantized;
  };
  const auto lacks_segments = [](const global::JoinProgress& progress) {
    return progress.Awaited() != 0;
  };
  Status status = Open(attempt.place, /*joins=*/true);
  if (status.ok()) status = FetchWhile(lacks_8_bits, attempt);
  if (status.ok()) status = attempt.fetch_state(is_brief);
  return status.ok() ? FetchWhile(lacks_segments, attempt) : status;
}

// Waits for as long as `waits` is true, and reports how many segments have arrived. Each new one
// extends the time limit.
Status GlobalEngine::FetchWhile(const std::function<bool(const global::JoinProgress&)>& waits,
                                const JoinAttempt& attempt) {
  WaitLimit* const limit = attempt.limit;
  ProgressCaller* const progress = attempt.progress;
  auto lock = worker_->Lock();
  const global::JoinProgress& join_progress = worker_->protocol().join_progress();
  uint32_t fetched = 0;
  do {
    if (!waits(join_progress)) return {};
    const uint32_t before = fetched;
    fetched = layout_.count() - join_progress.Awaited();
    if (fetched > before) limit->NoteProgress();
    progress->SetText(
        "waits for the weights of the other replicas, to join them: " + std::to_string(fetched) +
        " of " + std::to_string(layout_.count()) + " segments");
  } while (Await(lock, limit->end(), [progress] { return progress->EndsWait(); }));
  if (progress->has_ended_wait()) return Interrupted();
  if (!worker_->status().ok()) return worker_->status();
  return {WEIGHTMESH_START_TIMEOUT,
          std::to_string(layout_.count() - fetched) + " of " + std::to_string(layout_.count()) +
              " segments did not arrive from the other replicas in time: look at their "
              "daemons (weightmeshctl topology), or raise start_timeout_ms"};
}

// Sets x = g.
Status GlobalEngine::TakeModel(const Weights& weights, std::span<const Delivery> /*newest*/) {
  auto lock = worker_->Lock();
  return updater_->TakeGlobal(weights, /*step=*/UINT64_MAX, Unlocking(lock));
}

// The round is empty, and tells the daemon only an estimate of the distance between the replicas.
Status GlobalEngine::Mix(const ArrivedRound& round, const Weights& /*weights*/,
                         weightmesh_round* /*result*/) {
  for (size_t peer = 0; peer < round.mixes.size(); ++peer) {
    if (round.deliveries[peer].snapshot != nullptr)
      round.mixes[peer].difference_squared = 2 * updater_->Distance() / plan_.request.fragments;
  }
  return {};
}

Status GlobalEngine::Step(const Weights& weights, const TrainingStep& step, StepFindings* found,
                          weightmesh_round* result) {
  ChooseRegime(step.terms.regime);
  global::Progress progress;
  const Status status = Sync(weights, step, &progress, result);
  *found = {progress.anomaly, DescribeProblem(progress.problem), TakeSameBatches()};
  return status;
}

// Tells the schedule, the budget and the rate limiter of a training step that has just ended.
// `measured_seconds` have passed since the last Step, of which the trainer has spent
// `waited_seconds` waiting for other replicas.
void GlobalEngine::BeginStep(const Weights& weights, global::StepInputs inputs,
                             double measured_seconds, double waited_seconds) {
  const GlobalWorker::Traffic& traffic = worker_->traffic();
  inputs.link_rate = traffic.recent_seconds > 0 ? traffic.recent_bytes / traffic.recent_seconds : 0;
  inputs.rate_max = plan_.bytes_a_second_max;
  inputs.bits = plan_.update_bits;
  inputs.needs_all_updates = plan_.needs_all_updates;
  inputs.fixed_momentum = fixed_momentum_;
  inputs.learning_rate = weights.learning_rate;
  inputs.samples = weights.samples;
  if (inputs.step_seconds == 0) inputs.step_seconds = measured_seconds;
  updater_->BeginStep(inputs, worker_->protocol());
  budget_.BeginSync({.reported_seconds = inputs.step_seconds,
                     .measured_seconds = measured_seconds,
                     .waited_seconds = waited_seconds,
                     .allowance = updater_->schedule().allowance()});
  // The bandwidth limit refers to the step times that the trainer reports, which may be simulated.
  worker_->set_rate_max(inputs.rate_max * budget_.TimeScale());
}

// The sync after one training step. It calls Advance once. It may then wait for more outer steps,
// and calls Advance after each wait:
// - It must wait if the run would otherwise end with too few syncs (IsOverdue).
// - It may wait for a late outer step (IsLate), but only within its time budget.
// - It never waits if it is joining, or is left out of the syncs for its slow link.
// `progress` gets the work that was done and any problem, and `result` the time of the waits.
Status GlobalEngine::Sync(const Weights& weights, const TrainingStep& step,
                          global::Progress* progress, weightmesh_round* result) {
  auto lock = worker_->Lock();
  const Clock::time_point begun = Clock::now();
  const global::Context& context = worker_->protocol().context();
  global::Schedule& schedule = updater_->schedule();
  const global::StepInputs inputs = {.step = step.step,
                                     .run_steps = step.terms.run_steps,
                                     .step_seconds = step.terms.step_seconds,
                                     .is_from_scratch = step.terms.is_from_scratch != 0};
  BeginStep(weights, inputs, Seconds(begun - last_step_end_).count(), result->wait_seconds);

  double pass_seconds = 0;           // spent in Advance, as opposed to waiting
  std::optional<uint64_t> answered;  // how many own updates have had their outer step
  Clock::time_point answer_deadline;
  for (bool goes_on = true; goes_on;) {
    const Clock::time_point now = Clock::now();
    if (Status status = Advance(lock, weights, progress); !status.ok()) return status;
    pass_seconds += Seconds(Clock::now() - now).count();
    // The others may in turn be waiting for this replica's next step, so each wait has a timeout,
    // which every answer restarts. After a timeout, neither this call nor a later one waits until
    // another update has been answered.
    if (answered != context.counts.settled_updates) {
      answered = context.counts.settled_updates;
      answer_deadline = After(now, context.ReplyTimeout());
    }
    if (now >= answer_deadline) answered_at_timeout_ = answered;
    const bool has_timed_out = answered_at_timeout_ == answered;
    // may_update() is false while the replica joins, or has run ahead of replicas that wait.
    if (!context.may_update() || context.is_left_out() || has_timed_out) break;
    // A replica that is behind the others, or that they await in a consensus, is never overdue,
    // because waiting would delay it further.
    if (schedule.IsOverdue(step.is_behind() || context.is_awaited())) {
      goes_on = Await(lock, Clock::time_point::max(), step.ends_wait);
    } else if (budget_.is_waiting_worthwhile() && schedule.IsLate()) {
      goes_on = Await(lock, After(begun, budget_.available_seconds()), step.ends_wait);
    } else {
      goes_on = false;
    }
  }
  // The rest accounts for the time of this call.
  worker_->set_bits(schedule.bits());
  // One sync passes over each parameter twice, to encode its update and to apply its outer step.
  schedule.NoteCost(pass_seconds, progress->parameters / 2);
  last_step_end_ = Clock::now();
  const double sync_seconds = Seconds(last_step_end_ - begun).count();
  budget_.EndSync(sync_seconds);
  result->wait_seconds += sync_seconds - pass_seconds;
  return worker_->status();
}

// The trainer stops for a consensus, so no owner should wait for its ordinary updates.
void GlobalEngine::BeginAverage() {
  const auto lock = worker_->Lock();
  worker_->protocol().PauseUpdates();
  worker_->Wake();
}

// Sends an update of every segment, and waits until all members have the same result, the consensus
// fails, or time runs out. Each sign of progress extends the time limit. A failure has the code
// ALONE. `anomaly` says whether x was unusable, as after a NaN, and was replaced by g.
Status GlobalEngine::Average(const Weights& weights, const Barrier& barrier, Anomaly* anomaly) {
  WaitLimit* const limit = barrier.limit;
  using State = global::ConsensusExchange::State;
  auto lock = worker_->Lock();
  global::Protocol& protocol = worker_->protocol();
  updater_->BeginConsensus(barrier.key, barrier.members, barrier.only_receives, protocol);
  worker_->Wake();
  global::Progress progress;
  Status status;
  // The network thread raises this counter with each message that belongs to the consensus.
  const uint64_t& messages = protocol.context().counts.awaited_messages;
  uint64_t messages_seen = UINT64_MAX;  // so that the start counts as progress
  // An overloaded daemon extends the deadline, but never beyond the hard limit.
  const auto end = [&] {
    return std::min(After(limit->end(), protocol.context().OverloadAllowance()), limit->hard_end());
  };
  bool goes_on = true;
  while (true) {
    status = Advance(lock, weights, &progress);
    if (!status.ok() || !goes_on || protocol.consensus().state() != State::kOpen) break;
    if (messages != messages_seen) limit->NoteProgress();
    messages_seen = messages;
    goes_on = Await(lock, end(), barrier.ends_wait);
  }
  // Advance releases the lock for its arithmetic, and more results may have arrived meanwhile. This
  // last call keeps the lock, so that x has all results when the consensus ends.
  if (status.ok()) status = updater_->Advance(protocol, weights, &progress);
  const State state = protocol.consensus().state();
  updater_->EndConsensus(protocol);
  worker_->Wake();
  *anomaly = progress.anomaly;
  if (!status.ok() || state == State::kAgreed) return status;
  return Alone(state == State::kFailed ? "a replica has left it, or has stopped answering"
                                       : "it has not ended in time");
}

std::unique_lock<std::mutex> GlobalEngine::LockIfOpen() {
  return worker_ != nullptr ? worker_->Lock() : std::unique_lock<std::mutex>();
}

// Whether a checkpoint should hold g. It holds x instead if the replica trains alone or has no
// exact g (see HasCompany). It also does so while x has changes that g must still get: weights that
// the script has loaded, or training from one side of a network partition.
bool GlobalEngine::IsWorthSaving() {
  if (worker_ == nullptr || updater_->HasUnsentLoadOrMerge()) return false;
  const auto lock = worker_->Lock();
  return worker_->protocol().HasCompany();
}

// Whether this replica's checkpoint would be worse than an exact one, because g is an 8-bit copy.
// If all exact copies are lost, the replica *adopts* the 8-bit one as the run's model.
bool GlobalEngine::IsQuantized() {
  // An adopted copy counts as quantized for this long. Replicas that are preempted together end
  // within this time, so their exact checkpoint is kept. One that trains on for longer has become
  // the run.
  constexpr double kSurvivorSeconds = 120;
  const auto lock = LockIfOpen();
  if (!model_.quantized().empty()) return true;
  if (worker_ == nullptr) return false;
  const global::Context& context = worker_->protocol().context();
  return context.counts.adoptions != 0 &&
         context.now < context.counts.adopted_at + kSurvivorSeconds;
}

// Copies a range of g. The lock is taken for each piece, so that the network threads can go on.
Status GlobalEngine::ReadGlobal(uint64_t first, std::span<float> to, int* is_worth_saving) {
  if (is_worth_saving != nullptr) *is_worth_saving = IsWorthSaving() ? 1 : 0;
  if (to.empty()) return {};
  for (const global::Layout::PieceRef place : layout_.PiecesIn(first, to.size())) {
    const auto lock = LockIfOpen();
    model_.Read(place, first, to);
  }
  return {};
}

// Fills in the statistics for the trainer.
void GlobalEngine::Describe(weightmesh_totals* totals) {
  totals->local_steps = std::lround(updater_->schedule().local_steps());
  totals->unsynced_steps = std::lround(updater_->schedule().UnsyncedSteps());
  totals->bits = updater_->schedule().bits();
  if (worker_ == nullptr) return;
  const auto lock = worker_->Lock();
  const mail::Report report = worker_->Describe();
  totals->bytes_sent = worker_->traffic().bytes_sent;
  totals->bytes_received = worker_->traffic().bytes_received;
  totals->is_from_scratch = model_.is_from_scratch() ? 1 : 0;
  totals->regime = ToPublic(model_.regime());
  totals->updates = report.updates;
  totals->late_updates = report.late_updates;
  totals->dropped_updates = worker_->protocol().context().counts.dropped_updates;
  totals->repairs = report.repairs;
  totals->owned_parameters = report.owned_parameters;
}

// Fills in the timings by which `weightmesh status` names the run's bottleneck.
void GlobalEngine::DescribeEffort(steering::Effort* effort) {
  const global::Schedule& schedule = updater_->schedule();
  effort->local_steps = schedule.local_steps();
  effort->encoding_steps = schedule.encoding_steps();
  effort->cap_steps = schedule.cap_steps();
  const auto lock = LockIfOpen();
  if (worker_ != nullptr) effort->owner_seconds = worker_->owner_seconds();
}

// The script has overwritten the tensors whose byte is not 0. A call that names no tensor reports a
// smaller edit, such as Lookahead's. That edit is alike on all replicas, and would look like
// identical batches, so that warning is suppressed for a while. Scripts repeat such edits every 5
// to 20 steps.
Status GlobalEngine::Reset(const Weights& weights) {
  constexpr uint32_t kQuietSteps = 32;
  updater_->NoteSet(weights.replaced);
  has_fresh_weights_ = false;
  const bool names_none =
      weights.replaced != nullptr &&
      std::ranges::none_of(std::span(weights.replaced, plan_.request.tensors.size()),
                           std::identity());
  if (names_none) same_batch_quiet_steps_ = kQuietSteps;
  return {};
}

// Returns true once if the replicas were found to train on identical batches. It is called after
// each training step, and so also counts down the steps for which Reset suppresses that.
bool GlobalEngine::TakeSameBatches() {
  if (same_batch_quiet_steps_ > 0) --same_batch_quiet_steps_;
  if (worker_ == nullptr || same_batch_quiet_steps_ > 0) return false;
  const auto lock = worker_->Lock();
  return same_batch_detector_.TakeDetection();
}

}  // namespace weightmesh::client
