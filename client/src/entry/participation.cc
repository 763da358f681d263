// Gets a replica into its run, and back in after it has lost its daemon.
//
// A replica either *founds* the run together with others, which then all get the same initial
// weights (Found), or *joins* a running one and copies its weights and state (Join). Failed
// attempts are repeated as retry_policy.h decides. Without a daemon the replica is *alone*: the
// trainer trains on, and later calls try to Rejoin. The daemon *cuts off* a replica that has paused
// while the others trained on, and that one rejoins at once.
//
// Terms:
// - A run *counts steps* if trainers report their step, so that the most trained weights win.
// - The *lineage* is an id of weights that descend from the same start.
// - A *blob* is up to 64 KiB that each replica stores with its daemon, for replicas that join
//   later.
// - `outside_steps` are steps of the replica's weights that do not count against the run's.
// - The *global model* is the shared copy of the weights under local_steps="auto".
//
// Enter is called once, and takes `state_` from kNew to kAttached, kAlone or kRefused. A lost
// daemon (HandleFailure, LoseDaemon) and Leave lead to kAlone, and Rejoin back to kAttached.
// `reason_` is the reason that later calls report. `awaits_daemon_` says that Rejoin may try, from
// `next_rejoin_` on. `session_` is one connection to the daemon, and `rounds_` runs its sync
// rounds.
//
// An Entry says how to get in: kFound, kJoin, kEither (as the run needs it), kYielding (the same,
// but a joiner always takes the run's weights), or kFoundOnly (fail if the run begins without it).
// A EntryAttempt records how an attempt has ended. Its `was_interrupted_by_run` says that the run
// has changed meanwhile, so that another attempt may work.
#include "client/src/entry/participation.h"

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <string_view>
#include <thread>

#include "client/src/entry/catch_up.h"
#include "client/src/entry/first_copy.h"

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
    // `rounds_` shows that it has had a session. Without one, only counted steps can later tell
    // whose weights should win.
    if (plan_.counts_steps() || rounds_ != nullptr) AwaitDaemon(/*at_once=*/false);
  }
  return status;
}

// Tries to found the run, and joins it instead if it has begun already, as far as `entry` allows.
// Some failures pass by themselves, so it tries again until the deadline:
// - The daemon has started after the run, and does not know it yet (kNoRun).
// - The run has changed or ended during the attempt.
// - The launcher's daemon is not up yet (MustJoin).
// - The daemons still list a dead replica of the same name (kNameInUse).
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
    if (entry != Entry::kJoin) status = Found(weights, &last, joined);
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

// Opens a new session with the daemon, and records the daemon's reply in `last`.
Status Participation::Attach(const AttachPlan& plan, EntryAttempt* last,
                             attach::AttachReply* reply) {
  rounds_.reset();
  if (model_.global != nullptr) model_.global->Close();
  Status status = session_.Open(plan, reply);
  *last = {reply->code, plan.request.joins != 0};
  if (!status.ok()) return status;
  rounds_ = std::make_unique<RoundDriver>(&model_, &session_);
  state_ = State::kAttached;
  model_.steps.Attach();
  return status;
}

// Attaches as a founder. If the options ask for it, all founders then get the same weights.
Status Participation::Found(const Weights& weights, EntryAttempt* last, weightmesh_joined* joined) {
  attach::AttachReply reply;
  Status status = Attach(plan_, last, &reply);
  if (!status.ok()) return status;
  joined->founder = reply.founder;
  // With the value 2, the trainers equalize their weights themselves, and need `founder` for that.
  // An older daemon leaves it 0.
  if (reply.founder == 0 && plan_.request.allow_different_init == 2) {
    return Refused("weightmeshd at " + plan_.socket_path +
                   " is too old for allow_different_init = 2: update it, or start all replicas "
                   "with equal weights and leave the option 0");
  }
  // Each founder keeps its weights, and the outer optimizer starts from them.
  if (plan_.request.allow_different_init != WEIGHTMESH_COPY_FIRST && !plan_.counts_steps()) {
    return model_.ResetOuter(weights);
  }
  status =
      CopyFirstWeights(model_, &session_, weights, StartLimit(), &last->was_interrupted_by_run);
  if (status.ok() && plan_.counts_steps()) {
    const StepRecord first = ReadReceived(session_.step_page());
    model_.steps.Take(first);
    joined->start_id = first.lineage;
  }
  return status.ok() ? OpenGlobalModel(&weights) : status;
}

// Starts syncing the global model, if there is one. It begins as `weights`, or is fetched from the
// others if they are null.
Status Participation::OpenGlobalModel(const Weights* weights) {
  if (model_.global == nullptr) return {};
  const StepRecord run = ReadReceived(session_.step_page());
  if (weights != nullptr) {
    if (Status status = model_.global->Found(*weights, run.step); !status.ok()) return status;
  }
  return model_.global->Open({.replica_high = session_.id().high,
                              .replica_low = session_.id().low,
                              .lineage = run.lineage,
                              .step = run.step,
                              .replicas = session_.page().view_replicas.load() + 1,
                              .joins = weights == nullptr});
}

// Attaches as a joiner, and waits for its first round. Unless its own weights are the most trained,
// it first fetches the others' state, and then their newest weights.
Status Participation::Join(AttachPlan plan, const Weights& weights, WaitLimit limit,
                           EntryAttempt* last, weightmesh_joined* joined) {
  plan.request.joins = 1;
  attach::AttachReply reply;
  Status status = Attach(plan, last, &reply);
  if (!status.ok()) return status;
  // CatchUp pulls the others' newest weights. keeps_weights() says that this replica's own have
  // won.
  CatchUp catch_up(&model_, &session_);
  std::vector<float> exact;
  uint64_t first_round = 0;
  status =
      catch_up.keeps_weights() ? OpenGlobalModel(&weights) : FetchFromDonor(&limit, last, &exact);
  limit.NoteProgress();
  session_.progress().SetText("waits for the newest weights of the other replicas, to join them");
  if (status.ok()) status = catch_up.Run(weights, exact, limit, &first_round);
  if (status.ok()) rounds_->BeginAt(first_round);
  // The daemon has cut this replica off again. A forked child also finds its session gone.
  last->was_interrupted_by_run |=
      session_.is_gone() && !session_.channel().in_child() && session_.is_cut_off();
  last->has_taken_weights = catch_up.filled_in();
  // Unless the others' weights have been *filled in*, the replica goes on with its own.
  if (!catch_up.filled_in()) return status.ok() ? model_.ResetOuter(weights) : status;
  fetcher_.ForgetState();
  joined->round = first_round;
  joined_blob_ = catch_up.blob();
  joined->blob = joined_blob_.empty() ? nullptr : joined_blob_.data();
  joined->blob_bytes = joined_blob_.size();
  if (plan_.counts_steps()) {
    joined->rounds_before = first_round - std::min(first_round, model_.steps.own().round + 1);
    blob_.clear();  // it belongs to the weights that are gone
  }
  return status;
}

// Fetches from a running replica (the *donor*) what ordinary rounds do not carry: the trainer's
// state, and the exact weights if rounds are quantized or hold a fragment. If the whole model
// travels quantized, the join goes on with that when no donor answers.
Status Participation::FetchFromDonor(WaitLimit* limit, EntryAttempt* last,
                                     std::vector<float>* exact) {
  // The trainer's callback sees another replica's blob first, and may ask to begin the join again.
  if (plan_.prepare_join != nullptr) {
    Status status = AskForBlob(&session_.channel(), &joined_blob_);
    if (!status.ok()) return status.code == WEIGHTMESH_INTERRUPTED ? status : session_.Gone();
    if (plan_.prepare_join(joined_blob_.data(), joined_blob_.size(), plan_.progress_context) != 0) {
      last->was_interrupted_by_run = true;
      return Alone("the trainer has not got the state of the run from another replica");
    }
  }
  limit->NoteProgress();
  if (model_.global != nullptr) return FetchGlobalModel(limit);
  Status status =
      plan_.open_state != nullptr ? fetcher_.FetchState(limit, /*is_brief=*/false) : Status{};
  if (!status.ok()) return status;
  const bool are_rounds_inexact = rounds_->agrees_after_barrier();
  if (!are_rounds_inexact) return status;
  // A run with fragments lends the outer optimizer's buffer as room for the weights.
  if (model_.stream != nullptr) return fetcher_.FetchWeights(model_.stream->stage(), limit);
  exact->resize(model_.flat->size());
  status = fetcher_.FetchWeights(*exact, limit);
  if (status.code != WEIGHTMESH_START_TIMEOUT && status.code != WEIGHTMESH_REFUSED) return status;
  *exact = std::vector<float>();
  warning_ = "this replica has joined with weights that the wire has rounded: " + status.message;
  return {};
}

// A joiner's fetch under local_steps="auto". An 8-bit copy of the model comes first, because it
// shows whether the link is so slow that a shortened (*brief*) state must do.
Status Participation::FetchGlobalModel(WaitLimit* limit) {
  bool is_brief = false;
  Status status = OpenGlobalModel(nullptr);
  if (status.ok()) status = model_.global->FetchQuantized(limit, &session_.progress(), &is_brief);
  if (status.ok() && plan_.open_state != nullptr) status = fetcher_.FetchState(limit, is_brief);
  if (status.ok()) status = model_.global->Fetch(limit, &session_.progress());
  return session_.link().IsGone() ? session_.Gone() : status;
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
