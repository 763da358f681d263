// JoinFetcher: fetches from another replica (the *donor*) what a joiner cannot get from ordinary
// sync rounds: the trainer's state, and the exact weights if rounds carry only quantized values or
// a fragment. The daemon names the donor. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <string>

#include "client/src/entry/retry_policy.h"
#include "client/src/link/wait_limit.h"
#include "client/src/round/session.h"
#include "client/src/transfer/transfer.h"

namespace weightmesh::client {

class JoinFetcher {
 public:
  // Both must outlive this.
  JoinFetcher(const LocalModel* model, Session* session) : model_(*model), session_(*session) {}

  // Both REQUIRE an open session, and try one donor after the other. START_TIMEOUT: none has
  // answered. ALONE: the session has ended. REFUSED: the donor is of an earlier release.
  //
  // A link that breaks ends the session, but not this transfer. The next try keeps its result.
  // `is_brief`: as in weightmesh_transfer.
  Status FetchState(WaitLimit* limit, bool is_brief);
  Status FetchWeights(std::span<float> stage, WaitLimit* limit);
  // The trainer has taken the state.
  void ForgetState() { state_lineage_ = 0; }

 private:
  Status Fetch(transfer::Request request, const std::string& waits_for,
               const std::function<Status(Transfer*)>& run, WaitLimit* limit);

  const LocalModel& model_;
  Session& session_;
  uint64_t state_lineage_ = 0;  // of the state that was fetched; 0: there is none
  Clock::time_point state_at_;
  std::chrono::milliseconds patience_{};  // only grows: the donors' steps stay as long as they are
};

}  // namespace weightmesh::client
