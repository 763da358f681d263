// Decides when a replica tries to get into its run, and back in after it has lost its daemon.
// `connector_` makes each attempt, and retry_policy.h chooses the pauses.
//
// A replica either *founds* the run together with others, or *joins* it later. Without a daemon it
// is *alone*: the trainer trains on, and later calls try to Rejoin. The daemon *cuts off* a replica
// that has paused while the others trained on, and that one rejoins at once.
//
// A run *counts steps* if trainers report their step, so that the most trained weights win. A
// request's `outside_steps` are those that do not count in this comparison.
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
    plan_.request.outside_steps = 0;
    joined->replicas = session_.page().view_replicas.load(std::memory_order_acquire);
  } else if (status.code != WEIGHTMESH_ALONE) {
    Disconnect(State::kRefused, status.message);
  } else {
    Disconnect(State::kAlone, status.message);
    // `rounds()` shows that it has had a session. Without one, only counted steps can later tell
    // whose weights should win.
    if (plan_.counts_steps() || rounds() != nullptr) AwaitDaemon(/*at_once=*/false);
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
  // This applies neither to an auxiliary run (`is_transfer`), nor to a trainer that has been in the
  // run before (`lineage`).
  const auto awaits_daemon = [this](const Status& status) {
    return status.code == WEIGHTMESH_ALONE && plan_.request.is_transfer == 0 &&
           plan_.request.lineage == 0 && MustJoin();
  };
  for (;;) {
    EntryAttempt last;
    Status status;
    if (entry != Entry::kJoin) status = connector_.Found(weights, StartLimit(), &last, joined);
    if (entry == Entry::kFoundOnly && !awaits_daemon(status)) return status;
    const bool is_late =
        last.reply == ReplyCode::kTooLate && (entry == Entry::kEither || entry == Entry::kYielding);
    const bool was_left_behind = last.was_interrupted_by_run && entry != Entry::kFoundOnly;
    if (entry == Entry::kJoin || is_late || was_left_behind) {
      AttachPlan plan = plan_;
      // A replica that *yields* claims none of its steps, so the run's weights always win.
      if (entry == Entry::kYielding) plan.request.outside_steps = plan.request.step;
      status = Join(std::move(plan), weights, StartLimit(), &last, joined);
      // From now on it only joins. In the other cases, the next attempt may still found the run.
      if (entry == Entry::kFound || !plan_.counts_steps()) entry = Entry::kJoin;
    }
    const Clock::time_point now = Clock::now();
    const bool is_not_ready = last.reply == ReplyCode::kNoRun || awaits_daemon(status) ||
                              (last.was_interrupted_by_run && plan_.counts_steps());
    // The daemons may not know yet that this replica's predecessor of the same name has died.
    const bool name_may_come_free =
        last.reply == ReplyCode::kNameInUse && last.joins && plan_.counts_steps();
    if (status.ok() || !(is_not_ready || name_may_come_free)) return status;
    const NextTry next = DecideNextTry(
        is_not_ready ? WEIGHTMESH_RUN_NOT_READY : WEIGHTMESH_STALE_NEWS, {.elapsed = now - begun_});
    if (!next.again) return status;
    if (now >= deadline && (last.was_interrupted_by_run || awaits_daemon(status))) {
      return {WEIGHTMESH_START_TIMEOUT, "the join did not end in time: " + status.message};
    }
    if (now >= deadline) return status;
    if (last.reply == ReplyCode::kNoRun && plan_.counts_steps())
      session_.progress().SetText(status.message);
    if (awaits_daemon(status)) session_.progress().SetText("waits for the daemon of its launcher");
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

Status Participation::Join(AttachPlan plan, const Weights& weights, WaitLimit limit,
                           EntryAttempt* last, weightmesh_joined* joined) {
  Status status = connector_.Join(std::move(plan), weights, limit, last, joined);
  // The state that this replica offers to joiners (its *blob*) belongs to the weights that are
  // gone.
  if (last->has_taken_weights && plan_.counts_steps()) blob_.clear();
  return status;
}

// The deadline of Enter. Progress restarts it, unless the user has given the timeout.
WaitLimit Participation::StartLimit() const {
  return {begun_, std::chrono::milliseconds(plan_.request.start_timeout_ms),
          plan_.start_timeout_is_hard};
}

// Closes the connection. A forked child has none of the global model's threads to stop.
void Participation::Disconnect(State state, std::string why) {
  state_ = state;
  reason_ = std::move(why);
  if (model_.global != nullptr && !session_.channel().in_child()) model_.global->Close();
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
  if (plan.counts_steps()) model_.steps.DescribeReturn(&plan.request);
  const WaitLimit limit(begun, std::chrono::milliseconds(plan.rejoin_timeout_ms),
                        plan.rejoin_timeout_is_hard);
  // Normally one failure ends the attempt, so that the training goes on. But the daemon of a
  // replica that was cut off is there, and needs only a moment.
  const bool retries = plan.counts_steps() && session_.is_cut_off();
  weightmesh_joined joined = {};
  Status status;
  EntryAttempt last;
  for (;;) {
    status = Join(plan, weights, limit, &last, &joined);
    const bool is_transient = last.reply == ReplyCode::kNoRun ||
                              last.reply == ReplyCode::kNameInUse || last.was_interrupted_by_run;
    if (status.ok() || !retries || !is_transient || limit.IsOver()) break;
    const NextTry next = DecideNextTry(WEIGHTMESH_STALE_NEWS, {.elapsed = Clock::now() - begun});
    if (!next.again || !PauseBeforeRetry(next.pause, limit.end())) break;
  }
  result->rejoined = last.has_taken_weights ? 1 : 0;
  if (status.ok() || result->rejoined != 0) plan_.request.outside_steps = 0;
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
  if (model_.global != nullptr) model_.global->Flush();
  session_.link().Ring();
  Status status =
      LeaveMesh(&session_.channel(), session_.page(),
                kLeaveGrace + std::chrono::milliseconds(plan_.request.round_deadline_ms));
  Disconnect(State::kAlone, "the replica has left the run: attach again to take part");
  return status;
}

}  // namespace weightmesh::client
