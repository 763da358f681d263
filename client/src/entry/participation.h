// Participation: the state machine by which a replica enters its run, loses its daemon, and joins
// again. A replica either *founds* the run together with others, or *joins* it later and takes over
// the others' weights. Without a daemon it is *alone*, and the trainer trains on by itself. A
// Session is one connection to the daemon. retry_policy.h decides when to try again. It runs on the
// trainer's thread.
//
//   kNew       Enter has not ended.
//   kAttached  The session is open, and rounds() is not null. A daemon that dies or stops,
//              a failed GPU and Leave lead to kAlone.
//   kAlone     The socket is closed. With awaits_daemon(), Rejoin leads back to kAttached.
//   kRefused   The socket is closed for good.
#pragma once

#include <string>

#include "client/src/entry/run_connector.h"
#include "client/src/round/round_driver.h"

namespace weightmesh::client {

// How a replica gets into a run.
enum class Entry {
  kFound,      // as one of the replicas that start the run
  kJoin,       // after the start
  kEither,     // as the run needs it
  kYielding,   // as kEither, but as a joiner it takes the run's weights, whatever its step
  kFoundOnly,  // as kFound, but it fails if the others begin without it
};

class Participation {
 public:
  // Both must outlive this.
  Participation(LocalModel* model, Session* session) : model_(*model), session_(*session) {}
  Participation(const Participation&) = delete;
  Participation& operator=(const Participation&) = delete;

  // Prepares model and session, and enters the run. Call it once, before all others.
  Status Enter(Entry entry, const weightmesh_options* options, const weightmesh_tensor* tensors,
               const weightmesh_weights* given, Weights* weights, weightmesh_joined* joined);
  Status Leave();
  // OK if the replica is attached. Otherwise ALONE or INVALID, with the reason.
  Status CheckAttached() const;
  // Call it with the status of each sync. It reacts if the daemon is gone or is shutting down
  // (*drains*), or if the GPU has failed.
  void HandleFailure(const Status& status);
  // The daemon died. Later calls look for it again.
  void LoseDaemon(std::string why);
  // If it is time to look for the daemon again, tries to join the run again. Returns
  // whether that worked. `result->rejoined` is 1 if the others' weights have replaced `weights`.
  // That may happen although joining failed, if the daemon died again just before the first round.
  bool Rejoin(const Weights& weights, weightmesh_round* result);
  // Calls Rejoin if `status` shows that the daemon has cut this replica off, as it does with one
  // that has paused while the others trained on. Returns whether the replica is back.
  bool RejoinsAtOnce(const Status& status, const Weights& weights, weightmesh_round* result);

  bool is_attached() const { return state_ == State::kAttached; }
  bool awaits_daemon() const { return awaits_daemon_; }
  // Runs the sync rounds of the last session; null if that has not opened.
  RoundDriver* rounds() const { return connector_.rounds(); }
  // The small state that this trainer offers to replicas that join. A new daemon gets it, too.
  std::string& blob() { return blob_; }
  // The warning of the last join, or "".
  std::string TakeWarning() { return connector_.TakeWarning(); }

 private:
  enum class State { kNew, kAttached, kAlone, kRefused };

  // Founds or joins, and repeats that while the failure may pass.
  Status EnterWithRetries(Entry entry, const Weights& weights, weightmesh_joined* joined);
  // Returns false if the trainer has ended the wait.
  bool PauseBeforeRetry(Clock::duration pause, Clock::time_point deadline);
  Status Join(AttachPlan plan, const Weights& weights, WaitLimit limit, EntryAttempt* attempt,
              weightmesh_joined* joined);
  // The deadline of Enter. Progress restarts it, unless the user has given the timeout.
  WaitLimit StartLimit() const;
  void Disconnect(State state, std::string why);
  // Later calls look for the daemon, and join the run again.
  void AwaitDaemon(bool at_once);

  LocalModel& model_;
  AttachPlan& plan_ = model_.plan;
  Session& session_;
  RunConnector connector_{&model_, &session_, [this] { state_ = State::kAttached; }};
  State state_ = State::kNew;
  std::string reason_;          // kAlone, kRefused: the reason, which every call returns
  Clock::time_point begun_;     // when Enter was called
  bool awaits_daemon_ = false;  // kAlone: the daemon died or drained, and may come back
  Clock::time_point next_rejoin_;
  std::string blob_;
};

}  // namespace weightmesh::client
