// Decides when a replica tries to get into its run, and back in after it has lost its daemon.
// `connector_` makes each attempt, and retry_policy.h chooses the pauses.
//
// A replica either *founds* the run together with others, or *joins* it later. Without a daemon it
// is *alone*: the trainer trains on, and later calls try to Rejoin. The daemon *cuts off* a replica
// that has paused while the others trained on, and that one rejoins at once.
//
// `state_` is kAttached while the replica is in the run. `connector_` sets that through its
// callback, as soon as the daemon accepts an attempt. Disconnect sets kAlone or the final kRefused.
// A replica that is alone tries to rejoin only with `awaits_daemon_`, and not before
// `next_rejoin_`.
//
// A run *counts steps* if trainers report their step. A join then keeps the most trained weights,
// which may be the joiner's. A request's `outside_steps` were not taken with this run, and do not
// count in that comparison. Its `lineage` names the weights of a run that the trainer has been in
// before, and is otherwise 0.
#include "client/src/entry/participation.h"

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <string_view>
#include <thread>

namespace weightmesh::client {
namespace {

using attach::ReplyCode;

// The launcher sets this variable if the job may have trained already. The replica must then wait
// for its daemon, because beginning alone would train a second model.
bool MustJoin() {
  const char* const value = std::getenv("WEIGHTMESH_MUST_JOIN");
  return value != nullptr && std::string_view(value) == "1";
}

// A leave waits for the daemon's reply until round_deadline, and this much longer.
constexpr std::chrono::seconds kLeaveGrace{5};

}  // namespace

// Prepares the model, enters the run, and sets the state by the outcome.
Status Participation::Enter(Entry entry, const weightmesh_options* options,
                            const weightmesh_tensor* tensors, const weightmesh_weights* given,
                            Weights* weights, weightmesh_joined* joined) {
  begun_ = Clock::now();
  Status status = model_.Prepare(options, tensors, given, weights);
  if (status.ok()) session_.Prepare(model_);
  if (status.ok() && entry != Entry::kJoin && plan_.request.lineage != 0) {
    status = Invalid("options.lineage is set: it is for weightmesh_join");
  }
  if (status.ok()) status = EnterWithRetries(entry, *weights, joined);
  // With `requires_daemon`, having no daemon is an error, so the message loses its reassuring end.
  if (status.code == WEIGHTMESH_ALONE && plan_.requires_daemon) {
    status = Refused(status.message.substr(0, status.message.rfind("; training goes on alone")));
  }
  if (status.ok()) {
    plan_.request.outside_steps = 0;  // its weights are now the run's, so a rejoin counts all steps
    joined->replicas = session_.page().view_replicas.load(std::memory_order_acquire);
  } else if (status.code != WEIGHTMESH_ALONE) {
    Disconnect(State::kRefused, status.message);
  } else {
    Disconnect(State::kAlone, status.message);
    // A replica that has never been attached can come in later only if the run counts steps,
    // because nothing else can then tell whose weights should win.
    const bool has_been_attached = rounds() != nullptr;
    if (plan_.counts_steps() || has_been_attached) AwaitDaemon(/*at_once=*/false);
  }
  return status;
}

// Tries to found the run, and joins it instead if it has begun already, as far as `entry` allows.
// Some failures pass by themselves, so it tries again until the deadline:
// - The daemon has started after the run, and does not know it yet (kNoRun).
// - The run has changed or ended during the attempt.
// - The launcher's daemon is not up yet (MustJoin).
// - The daemons still list a dead replica of the same name (kNameInUse).
//
// kJoin only joins, and kFoundOnly never does. kFound joins only if the run interrupts its attempt.
// kEither and kYielding also join a run that has begun before.
Status Participation::EnterWithRetries(Entry entry, const Weights& weights,
                                       weightmesh_joined* joined) {
  const Clock::time_point deadline = StartLimit().end();
  // Whether there is no daemon, and MustJoin forbids to begin alone. That concerns neither a short
  // auxiliary run beside the training (`is_transfer`), nor a trainer that has been in the run
  // before.
  const auto must_wait_for_daemon = [this](const Status& status) {
    return status.code == WEIGHTMESH_ALONE && plan_.request.is_transfer == 0 &&
           plan_.request.lineage == 0 && MustJoin();
  };
  for (;;) {
    EntryAttempt attempt;  // has the daemon's reply to Found or Join, whichever came later
    Status status;
    if (entry != Entry::kJoin) status = connector_.Found(weights, StartLimit(), &attempt, joined);
    if (entry == Entry::kFoundOnly && !must_wait_for_daemon(status)) return status;
    const bool may_join_late = entry == Entry::kEither || entry == Entry::kYielding;
    const bool is_late = attempt.reply == ReplyCode::kTooLate && may_join_late;
    // The other founders have begun while this one was still copying their first weights.
    const bool was_left_behind = attempt.was_interrupted_by_run && entry != Entry::kFoundOnly;
    if (entry == Entry::kJoin || is_late || was_left_behind) {
      AttachPlan plan = plan_;
      // A replica that *yields* claims none of its steps, so the run's weights always win.
      if (entry == Entry::kYielding) plan.request.outside_steps = plan.request.step;
      status = Join(std::move(plan), weights, StartLimit(), &attempt, joined);
      // From now on it only joins. In the other cases, the next attempt may still found the run.
      if (entry == Entry::kFound || !plan_.counts_steps()) entry = Entry::kJoin;
    }

    // The rest decides whether to try again.
    const Clock::time_point now = Clock::now();
    const bool is_not_ready = attempt.reply == ReplyCode::kNoRun || must_wait_for_daemon(status) ||
                              (attempt.was_interrupted_by_run && plan_.counts_steps());
    // The daemons may not know yet that this replica's predecessor of the same name has died.
    const bool name_may_come_free =
        attempt.reply == ReplyCode::kNameInUse && attempt.joins && plan_.counts_steps();
    if (status.ok() || !(is_not_ready || name_may_come_free)) return status;
    const weightmesh_setback reason =
        is_not_ready ? WEIGHTMESH_RUN_NOT_READY : WEIGHTMESH_STALE_NEWS;
    const NextTry next = DecideNextTry(reason, {.elapsed = now - begun_});
    if (!next.again) return status;
    if (now >= deadline) {
      // These two failures become a timeout. After the code ALONE, the trainer would go on alone.
      if (!attempt.was_interrupted_by_run && !must_wait_for_daemon(status)) return status;
      return {WEIGHTMESH_START_TIMEOUT, "the join did not end in time: " + status.message};
    }
    if (attempt.reply == ReplyCode::kNoRun && plan_.counts_steps())
      session_.progress().SetText(status.message);
    if (must_wait_for_daemon(status))
      session_.progress().SetText("waits for the daemon of its launcher");
    if (!PauseBeforeRetry(next.pause, deadline)) return Interrupted();
  }
}

// Closes the failed connection, and sleeps. Returns false if the trainer has ended the wait.
bool Participation::PauseBeforeRetry(Clock::duration pause, Clock::time_point deadline) {
  session_.channel().Close();
  if (session_.progress().EndsWait()) return false;
  std::this_thread::sleep_for(std::min(pause, deadline - Clock::now()));
  return true;
}

// One try to join. It may overwrite `weights` even if it fails, which `attempt` then says.
Status Participation::Join(AttachPlan plan, const Weights& weights, WaitLimit limit,
                           EntryAttempt* attempt, weightmesh_joined* joined) {
  Status status = connector_.Join(std::move(plan), weights, limit, attempt, joined);
  // The *blob* is the state that this replica offers to joiners. It belongs to the weights that
  // have just been replaced.
  if (attempt->has_taken_weights && plan_.counts_steps()) blob_.clear();
  return status;
}

// The deadline of Enter. Progress restarts it, unless the user has given the timeout.
WaitLimit Participation::StartLimit() const {
  return {begun_, std::chrono::milliseconds(plan_.request.start_timeout_ms),
          plan_.start_timeout_is_hard};
}

// Closes the connection. A forked child has none of the engine's threads to stop.
void Participation::Disconnect(State state, std::string why) {
  state_ = state;
  reason_ = std::move(why);
  if (model_.engine != nullptr && !session_.channel().in_child()) model_.engine->Close();
  session_.channel().Close();
}

// The session has ended. After a cut-off the daemon is still there, so the next try needs no pause.
void Participation::LoseDaemon(std::string why) {
  const bool was_cut_off = session_.is_cut_off();
  Disconnect(State::kAlone, std::move(why));
  AwaitDaemon(/*at_once=*/was_cut_off);
}

// Makes later calls look for the daemon, unless the trainer has turned that off.
void Participation::AwaitDaemon(bool at_once) {
  awaits_daemon_ = plan_.rejoin_timeout_ms != WEIGHTMESH_NEVER_REJOIN;
  next_rejoin_ = Clock::now();
  if (!at_once) next_rejoin_ += DecideNextTry(WEIGHTMESH_STILL_ALONE, {}).pause;
}

// Tries to join the run again, if the replica is alone and the pause since the last try is over.
// Returns whether it is back.
bool Participation::Rejoin(const Weights& weights, weightmesh_round* result) {
  const Clock::time_point begun = Clock::now();
  if (state_ != State::kAlone || !awaits_daemon_ || begun < next_rejoin_) return false;
  // Tells the trainer that its weights may be overwritten.
  model_.flat->TouchUnfragmented(/*writes=*/true);
  AttachPlan plan = plan_;
  plan.request.start_timeout_ms = plan.rejoin_timeout_ms;
  // The request gets the present step and lineage, by which the daemons choose whose weights win.
  if (plan.counts_steps()) model_.steps.DescribeReturn(&plan.request);
  const WaitLimit limit(begun, std::chrono::milliseconds(plan.rejoin_timeout_ms),
                        plan.rejoin_timeout_is_hard);
  // Normally one failure ends the attempt, so that the training goes on. But the daemon of a
  // replica that was cut off is there, and needs only a moment.
  const bool retries = plan.counts_steps() && session_.is_cut_off();
  weightmesh_joined joined = {};
  Status status;
  EntryAttempt attempt;
  for (;;) {
    status = Join(plan, weights, limit, &attempt, &joined);
    const bool is_transient = attempt.reply == ReplyCode::kNoRun ||
                              attempt.reply == ReplyCode::kNameInUse ||
                              attempt.was_interrupted_by_run;
    if (status.ok() || !retries || !is_transient || limit.IsOver()) break;
    const NextTry next = DecideNextTry(WEIGHTMESH_STALE_NEWS, {.elapsed = Clock::now() - begun});
    if (!next.again || !PauseBeforeRetry(next.pause, limit.end())) break;
  }
  result->rejoined = attempt.has_taken_weights ? 1 : 0;
  const bool has_weights_of_run = status.ok() || result->rejoined != 0;
  if (has_weights_of_run) plan_.request.outside_steps = 0;
  result->blob = joined.blob;
  result->blob_bytes = joined.blob_bytes;
  // The new session does not have this replica's blob yet.
  if (status.ok() && !blob_.empty()) status = GiveBlob(&session_.channel(), blob_);
  if (status.ok()) {
    awaits_daemon_ = false;
    return true;
  }
  Disconnect(State::kAlone, status.message + "; the replica will try to join again");
  const Clock::time_point end = Clock::now();
  next_rejoin_ = end + DecideNextTry(WEIGHTMESH_STILL_ALONE, {.last_try = end - begun}).pause;
  return false;
}

// Rejoins within the same call if the sync has failed only because of a cut-off.
bool Participation::RejoinsAtOnce(const Status& status, const Weights& weights,
                                  weightmesh_round* result) {
  return status.code == WEIGHTMESH_ALONE && session_.is_cut_off() && Rejoin(weights, result);
}

// Returns OK if the replica can sync now. Otherwise it gives the reason.
Status Participation::CheckAttached() const {
  if (session_.channel().in_child()) {
    return Invalid(
        "this process is a fork of the one that attached the handle: attach again in the child, or "
        "leave the mesh to the parent");
  }
  switch (state_) {
    case State::kAttached:
      return {};
    case State::kAlone:
      return Alone(reason_);
    case State::kNew:
    case State::kRefused:
      break;
  }
  return Invalid("the attach of this handle was refused (" + reason_ +
                 "): detach it and attach again");
}

// Reacts to a failed sync. DRAINED means that the daemon is shutting down in order.
void Participation::HandleFailure(const Status& status) {
  if (session_.is_gone()) LoseDaemon(status.message);
  if (status.code == WEIGHTMESH_GPU_FAILED) Disconnect(State::kAlone, status.message);
  if (status.code != WEIGHTMESH_DRAINED) return;
  (void)Leave();
  reason_ = status.message;
  AwaitDaemon(/*at_once=*/false);  // it comes back after an upgrade
}

// Leaves the run in order, after the peers have got what they still need from this replica.
Status Participation::Leave() {
  awaits_daemon_ = false;
  if (Status status = CheckAttached(); !status.ok()) return status;
  model_.engine->Flush();
  session_.link().Ring();  // wakes the daemon
  Status status =
      LeaveMesh(&session_.channel(), session_.page(),
                kLeaveGrace + std::chrono::milliseconds(plan_.request.round_deadline_ms));
  Disconnect(State::kAlone, "the replica has left the run: attach again to take part");
  return status;
}

}  // namespace weightmesh::client
