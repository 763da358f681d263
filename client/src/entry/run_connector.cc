// One attempt to get a replica into its run. Replicas that *found* the run all get the same initial
// weights. A replica that *joins* later copies the weights and the trainer's state from the others.
//
// Terms:
// - A run *counts steps* if trainers report their step, so that the most trained weights win.
// - The *lineage* is an id of weights that descend from the same start.
// - A *blob* is up to 64 KiB that each replica stores with its daemon, for replicas that join.
#include "client/src/entry/run_connector.h"

#include <algorithm>

#include "client/src/entry/catch_up.h"
#include "client/src/entry/first_copy.h"

namespace weightmesh::client {

// Opens a new session with the daemon, and records the daemon's reply in `attempt`.
Status RunConnector::Attach(const AttachPlan& plan, EntryAttempt* attempt,
                            attach::AttachReply* reply) {
  rounds_.reset();
  model_.engine->Close();
  Status status = session_.Open(plan, reply);
  *attempt = {.reply = reply->code, .joins = plan.request.joins != 0};
  if (!status.ok()) return status;
  rounds_ = std::make_unique<RoundDriver>(&model_, &session_);
  on_attached_();
  model_.steps.Attach();
  return status;
}

// Attaches as a founder. If the options ask for it, all founders then get the same weights.
Status RunConnector::Found(const Weights& weights, WaitLimit limit, EntryAttempt* attempt,
                           weightmesh_joined* joined) {
  attach::AttachReply reply;
  Status status = Attach(plan_, attempt, &reply);
  if (!status.ok()) return status;
  // Each founder keeps its weights.
  if (plan_.request.allow_different_init != WEIGHTMESH_COPY_FIRST && !plan_.counts_steps()) {
    return model_.engine->Start(weights, Place());
  }
  status = CopyFirstWeights(model_, &session_, weights, limit, &attempt->was_interrupted_by_run);
  if (status.ok() && plan_.counts_steps()) {
    const StepRecord first = ReadReceived(session_.step_page());
    model_.steps.Take(first);
    joined->start_id = first.lineage;
  }
  return status.ok() ? model_.engine->Start(weights, Place()) : status;
}

PlaceInRun RunConnector::Place() const {
  const StepRecord run = plan_.counts_steps() ? ReadReceived(session_.step_page()) : StepRecord{};
  return {session_.id().high, session_.id().low, run.lineage, run.step,
          session_.page().view_replicas.load()};
}

// Attaches as a joiner, and waits for its first round. Unless its own weights are the most trained,
// it first fetches the others' state, and then their newest weights.
Status RunConnector::Join(AttachPlan plan, const Weights& weights, WaitLimit limit,
                          EntryAttempt* attempt, weightmesh_joined* joined) {
  plan.request.joins = 1;
  attach::AttachReply reply;
  Status status = Attach(plan, attempt, &reply);
  if (!status.ok()) return status;
  // CatchUp pulls the others' newest weights. keeps_weights() says that this replica's own have
  // won.
  CatchUp catch_up(&model_, &session_);
  uint64_t first_round = 0;
  status = catch_up.keeps_weights() ? model_.engine->Start(weights, Place())
                                    : FetchFromDonor(&limit, attempt);
  limit.NoteProgress();
  session_.progress().SetText("waits for the newest weights of the other replicas, to join them");
  if (status.ok()) status = catch_up.Run(weights, limit, &first_round);
  if (status.ok()) rounds_->BeginAt(first_round);
  // The daemon has cut this replica off again. A forked child also finds its session gone.
  attempt->was_interrupted_by_run |=
      session_.is_gone() && !session_.channel().in_child() && session_.is_cut_off();
  attempt->has_taken_weights = catch_up.filled_in();
  // Unless the others' weights have been *filled in*, the replica goes on with its own.
  if (!catch_up.filled_in()) return status;
  fetcher_.ForgetState();
  joined->round = first_round;
  joined_blob_ = catch_up.blob();
  joined->blob = joined_blob_.empty() ? nullptr : joined_blob_.data();
  joined->blob_bytes = joined_blob_.size();
  if (plan_.counts_steps()) {
    joined->rounds_before = first_round - std::min(first_round, model_.steps.own().round + 1);
  }
  return status;
}

// Fetches from a running replica (the *donor*) what ordinary rounds do not carry: the trainer's
// state, and whatever the engine needs of the model.
Status RunConnector::FetchFromDonor(WaitLimit* limit, EntryAttempt* attempt) {
  // The trainer's callback sees another replica's blob first, and may ask to begin the join again.
  if (plan_.prepare_join != nullptr) {
    Status status = AskForBlob(&session_.channel(), &joined_blob_);
    if (!status.ok()) return status.code == WEIGHTMESH_INTERRUPTED ? status : session_.Gone();
    if (plan_.prepare_join(joined_blob_.data(), joined_blob_.size(), plan_.progress_context) != 0) {
      attempt->was_interrupted_by_run = true;
      return Alone("the trainer has not got the state of the run from another replica");
    }
  }
  limit->NoteProgress();
  const Status status = model_.engine->FetchModel(
      {.place = Place(),
       .limit = limit,
       .progress = &session_.progress(),
       .warning = &warning_,
       .fetch_state = std::bind_front(&JoinFetcher::FetchState, &fetcher_, limit),
       .fetch_weights = std::bind_front(&JoinFetcher::FetchWeights, &fetcher_, limit)});
  return session_.link().IsGone() ? session_.Gone() : status;
}

}  // namespace weightmesh::client
