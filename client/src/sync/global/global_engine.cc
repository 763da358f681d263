// The blocking calls of a replica that syncs with local_steps="auto": the sync after a training
// step (Step), fetching the model at a join (FetchWhile), and an exact average of all replicas,
// which is called a *consensus* (RunConsensus).
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// x is the trainer's own weights, and g is its copy of the global model. The Updater moves changes
// between the two, and the GlobalWorker's threads move them over the network. One lock guards their
// shared state. Each call here sleeps until those threads have made progress, or a time limit has
// passed.
//
// Call order: Prepare comes first. A replica that starts the run then calls Found and Open. A
// *joiner*, which enters a run that already trains, calls Open, FetchQuantized, Fetch and
// TakeGlobal. ChooseRegime and Step follow each training step. A consensus is PauseUpdates and then
// RunConsensus. Close ends a connection to the daemon, and Open may then be called again.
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

}  // namespace

GlobalStream::GlobalStream(const AttachPlan* plan, const FlatWeights* flat)
    : plan_(*plan), flat_(*flat), layout_(LayOutGlobalModel(*plan)) {}

// Creates the Updater, and the Coder that does its arithmetic on the trainer's device.
Status GlobalStream::Prepare(Processor* processor) {
  if (Status status = processor->MakeCoder(model_.values(), &coder_); !status.ok()) return status;
  const auto touch = [this](uint64_t first, uint64_t count, bool writes) {
    flat_.Touch({first, count}, writes);
  };
  updater_ = std::make_unique<global::Updater>(&model_, global::Access{coder_.get(), touch});
  return {};
}

// If the user has given an outer rate or momentum, this converts them into the form that owners
// use.
Status GlobalStream::Set(weightmesh_streaming settings) {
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
std::span<float> GlobalStream::stage() {
  model_.Forget();
  return model_.values();
}

// Founds (starts) a new global model from x. It also notes what is known so far about the *regime*,
// which is whether the run is pretraining or fine-tuning. Of several proposals the user's wins over
// one that is detected or read from a checkpoint.
Status GlobalStream::Found(const Weights& weights, uint64_t step) {
  if (Status status = updater_->Found(weights, step); !status.ok()) return status;
  if (plan_.regime == WEIGHTMESH_PRETRAINING)
    model_.ProposeRegime(global::Regime::kGivenPretraining);
  if (plan_.regime == WEIGHTMESH_FINE_TUNING)
    model_.ProposeRegime(global::Regime::kGivenFineTuning);
  // Without the user's choice (0), weights that look randomly initialized at step 0 suggest
  // pretraining. ChooseRegime acts on that, unless the script overwrites them first (NoteSet).
  has_fresh_weights_ =
      plan_.regime == 0 && step == 0 && global::AreWeightsFresh(layout_, model_.values());
  return {};
}

// Settles the regime at the first step, because until then the script may load pretrained weights.
// `resumed` is the regime in the checkpoint, or 0.
void GlobalStream::ChooseRegime(uint64_t resumed) {
  // Open sets the flag only on a replica that starts the run. A joiner learns the regime from g.
  if (!std::exchange(chooses_regime_, false)) return;
  const auto lock = worker_->Lock();
  if (has_fresh_weights_ || resumed == WEIGHTMESH_PRETRAINING)
    model_.ProposeRegime(global::Regime::kPretraining);
  if (resumed == WEIGHTMESH_FINE_TUNING) model_.ProposeRegime(global::Regime::kFineTuning);
}

// Starts the background threads for one connection to the daemon.
Status GlobalStream::Open(GlobalWorker::Options options) {
  Close();
  chooses_regime_ = !options.joins;
  if (options.joins) model_.BeginJoin();
  options.socket_path = plan_.socket_path;
  options.reducers = plan_.mix_threads > 1 ? plan_.mix_threads : Reducers::CountFor(layout_);
  options.rate_max = plan_.bytes_a_second_max;
  options.on_reduced = [this](const global::Reduction& reduction) {
    same_batch_detector_.See(reduction);
  };
  worker_ = std::make_unique<GlobalWorker>(&model_, std::move(options));
  worker_->protocol().context().trainer.fixed_momentum = fixed_momentum_;
  answered_at_timeout_.reset();
  last_step_end_ = Clock::now();
  return worker_->Start();
}

// Sleeps until the background threads have made progress, or for a short time. Returns false if the
// caller should stop waiting: `end` has come, the daemon is gone, or the trainer wants it.
bool GlobalStream::Await(std::unique_lock<std::mutex>& lock, Clock::time_point end,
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
global::Unlocked GlobalStream::Unlocking(std::unique_lock<std::mutex>& lock) {
  return [this, &lock](const std::function<void()>& work) {
    lock.unlock();
    work();
    lock = worker_->Lock();
  };
}

// Applies the outer steps that have arrived to x, and submits the updates that are due.
Status GlobalStream::Advance(std::unique_lock<std::mutex>& lock, const Weights& weights,
                             global::Progress* progress) {
  Status status = updater_->Advance(worker_->protocol(), weights, progress, Unlocking(lock));
  if (std::exchange(progress->has_news, false)) worker_->Wake();
  return status;
}

// Waits a moment until the others have received everything that this replica has sent.
void GlobalStream::Flush() {
  if (worker_ == nullptr) return;
  auto lock = worker_->Lock();
  const Clock::time_point end = Clock::now() + kFlushTime;
  while (!worker_->protocol().HasSentAll() && Await(lock, end, [] { return false; })) continue;
}

// Waits for a joiner's 8-bit copy of the model, which also measures its link. `is_brief` then says
// that the link is too slow to wait for the exact model and the optimizer's whole state. The joiner
// then begins to train from the 8-bit copy.
Status GlobalStream::FetchQuantized(WaitLimit* limit, ProgressCaller* progress, bool* is_brief) {
  const auto waits = [is_brief](const global::JoinProgress& join_progress) {
    *is_brief = join_progress.is_brief();
    return join_progress.stage() == global::JoinProgress::Stage::kQuantized;
  };
  return FetchWhile(waits, limit, progress);
}

// Waits until the joiner has all segments that it needs to train.
Status GlobalStream::Fetch(WaitLimit* limit, ProgressCaller* progress) {
  return FetchWhile(
      [](const global::JoinProgress& join_progress) { return join_progress.Awaited() != 0; }, limit,
      progress);
}

// Waits for as long as `waits` is true, and reports how many segments have arrived. Each new one
// extends the time limit.
Status GlobalStream::FetchWhile(const std::function<bool(const global::JoinProgress&)>& waits,
                                WaitLimit* limit, ProgressCaller* progress) {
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
Status GlobalStream::TakeGlobal(const Weights& weights, uint64_t step) {
  auto lock = worker_->Lock();
  return updater_->TakeGlobal(weights, step, Unlocking(lock));
}

// Tells the schedule, the budget and the rate limiter of a training step that has just ended.
// `measured_seconds` have passed since the last Step, of which the trainer has spent
// `waited_seconds` waiting for other replicas.
void GlobalStream::BeginStep(const Weights& weights, global::StepInputs inputs,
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
// `is_behind` says whether another replica is further in the training. `found` gets the work that
// was done and any problem to warn of, and the time of the waits is added to `result`.
Status GlobalStream::Step(const Weights& weights, global::StepInputs inputs,
                          const std::function<bool()>& is_behind, const EndsWait& ends_wait,
                          global::Progress* found, weightmesh_round* result) {
  auto lock = worker_->Lock();
  const Clock::time_point begun = Clock::now();
  const global::Context& context = worker_->protocol().context();
  global::Schedule& schedule = updater_->schedule();
  BeginStep(weights, inputs, Seconds(begun - last_step_end_).count(), result->wait_seconds);

  global::Progress progress;
  double pass_seconds = 0;           // spent in Advance, as opposed to waiting
  std::optional<uint64_t> answered;  // how many own updates have had their outer step
  Clock::time_point answer_deadline;
  for (bool goes_on = true; goes_on;) {
    const Clock::time_point now = Clock::now();
    if (Status status = Advance(lock, weights, &progress); !status.ok()) return status;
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
    if (schedule.IsOverdue(is_behind() || context.is_awaited())) {
      goes_on = Await(lock, Clock::time_point::max(), ends_wait);
    } else if (budget_.is_waiting_worthwhile() && schedule.IsLate()) {
      goes_on = Await(lock, After(begun, budget_.available_seconds()), ends_wait);
    } else {
      goes_on = false;
    }
  }
  // The rest accounts for the time of this call.
  worker_->set_bits(schedule.bits());
  // One sync passes over each parameter twice, to encode its update and to apply its outer step.
  schedule.NoteCost(pass_seconds, progress.parameters / 2);
  last_step_end_ = Clock::now();
  const double sync_seconds = Seconds(last_step_end_ - begun).count();
  budget_.EndSync(sync_seconds);
  result->wait_seconds += sync_seconds - pass_seconds;
  *found = progress;
  return worker_->status();
}

// The trainer stops for a consensus, so no owner should wait for its ordinary updates.
void GlobalStream::PauseUpdates() {
  const auto lock = worker_->Lock();
  worker_->protocol().PauseUpdates();
  worker_->Wake();
}

// Sends an update of every segment, and waits until all members have the same result, the consensus
// fails, or time runs out. Each sign of progress extends the time limit. A failure has the code
// ALONE. `anomaly` says whether x was unusable, as after a NaN, and was replaced by g.
Status GlobalStream::RunConsensus(const Weights& weights, const ConsensusPlan& plan,
                                  WaitLimit* limit, const EndsWait& ends_wait, Anomaly* anomaly) {
  using State = global::ConsensusExchange::State;
  auto lock = worker_->Lock();
  global::Protocol& protocol = worker_->protocol();
  updater_->BeginConsensus(plan.key, plan.members, plan.is_outdated, protocol);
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
    goes_on = Await(lock, end(), ends_wait);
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

std::unique_lock<std::mutex> GlobalStream::LockIfOpen() {
  return worker_ != nullptr ? worker_->Lock() : std::unique_lock<std::mutex>();
}

// Whether a checkpoint should hold g. It holds x instead if the replica trains alone or has no
// exact g (see HasCompany). It also does so while x has changes that g must still get: weights that
// the script has loaded, or training from one side of a network partition.
bool GlobalStream::IsWorthSaving() {
  if (worker_ == nullptr || updater_->HasUnsentLoadOrMerge()) return false;
  const auto lock = worker_->Lock();
  return worker_->protocol().HasCompany();
}

// Whether this replica's checkpoint would be worse than an exact one, because g is an 8-bit copy.
// If all exact copies are lost, the replica *adopts* the 8-bit one as the run's model.
bool GlobalStream::IsQuantized() {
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
void GlobalStream::Read(uint64_t first, std::span<float> to) {
  for (const global::Layout::PieceRef place : layout_.PiecesIn(first, to.size())) {
    const auto lock = LockIfOpen();
    model_.Read(place, first, to);
  }
}

// Fills in the statistics for the trainer.
void GlobalStream::Describe(weightmesh_totals* totals) {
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
void GlobalStream::Describe(steering::Effort* effort) {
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
void GlobalStream::NoteSet(const uint8_t* tensors) {
  constexpr uint32_t kQuietSteps = 32;
  updater_->NoteSet(tensors);
  has_fresh_weights_ = false;
  if (tensors == nullptr) return;
  const bool names_none = std::all_of(tensors, tensors + plan_.request.tensors.size(),
                                      [](uint8_t is_named) { return is_named == 0; });
  if (names_none) same_batch_quiet_steps_ = kQuietSteps;
}

// Returns true once if the replicas were found to train on identical batches. It is called after
// each training step, and so also counts down the steps for which NoteSet suppresses that.
bool GlobalStream::TakeSameBatches() {
  if (same_batch_quiet_steps_ > 0) --same_batch_quiet_steps_;
  if (worker_ == nullptr || same_batch_quiet_steps_ > 0) return false;
  const auto lock = worker_->Lock();
  return same_batch_detector_.TakeDetection();
}

}  // namespace weightmesh::client
