// RunConnector: makes single attempts to get a replica into its run. The replica either *founds*
// the run together with others, or *joins* it later and takes over their weights. Each attempt
// opens a new Session, a connection to the daemon. participation.h decides which attempt to make,
// and when. It runs on the trainer's thread.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <utility>

#include "client/src/entry/join_fetcher.h"
#include "client/src/round/round_driver.h"

namespace weightmesh::client {

// How one attempt to get into the run has ended.
struct EntryAttempt {
  attach::ReplyCode reply = attach::ReplyCode::kOk;
  bool joins = false;
  bool has_taken_weights = false;       // the others' weights have replaced the trainer's
  bool was_interrupted_by_run = false;  // the run has changed meanwhile, so a retry may work
};

class RunConnector {
 public:
  // The pointers must outlive this. `on_attached` is called as soon as the daemon has accepted an
  // attempt, before any weights are copied.
  RunConnector(LocalModel* model, Session* session, std::function<void()> on_attached)
      : model_(*model), session_(*session), on_attached_(std::move(on_attached)) {}

  // Both may overwrite `weights`, and fill in `attempt` even if they fail. The caller then closes
  // the session. `joined->blob`, the data that a running trainer has left for joiners, is valid
  // until the next Join.
  Status Found(const Weights& weights, WaitLimit limit, EntryAttempt* attempt,
               weightmesh_joined* joined);
  Status Join(AttachPlan plan, const Weights& weights, WaitLimit limit, EntryAttempt* attempt,
              weightmesh_joined* joined);

  // Runs the sync rounds of the last session; null if that has not opened.
  RoundDriver* rounds() const { return rounds_.get(); }
  // The warning of the last join, or "".
  std::string TakeWarning() { return std::exchange(warning_, ""); }

 private:
  Status Attach(const AttachPlan& plan, EntryAttempt* attempt, attach::AttachReply* reply);
  Status FetchFromDonor(WaitLimit* limit, EntryAttempt* attempt);
  PlaceInRun Place() const;

  LocalModel& model_;
  const AttachPlan& plan_ = model_.plan;
  Session& session_;
  const std::function<void()> on_attached_;
  JoinFetcher fetcher_{&model_, &session_};
  std::unique_ptr<RoundDriver> rounds_;
  std::string joined_blob_;  // another replica's blob, received by Join
  std::string warning_;
};

}  // namespace weightmesh::client
