// JoinFetcher: fetches what a replica that joins a running job cannot get from ordinary sync
// rounds. That is the trainer's state, such as the optimizer's, and the exact weights if rounds
// carry only quantized values or a fragment. The daemon names a running replica as the *donor*,
// which sends a copy at its next step. It runs on the trainer's thread.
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

  // Both try one donor after the other, and REQUIRE an open session with the daemon. START_TIMEOUT:
  // no donor has answered. ALONE: the session has ended.
  //
  // FetchState delivers the state through the trainer's callbacks. It goes on even if a broken link
  // ends the session, and the next attempt to join reuses its result. `is_brief` asks the donor for
  // a shortened state, because the link is slow.
  Status FetchState(WaitLimit* limit, bool is_brief);
  // Fills `stage` with the flattened model. It gives up sooner if the join can do without that.
  Status FetchWeights(WaitLimit* limit, std::span<float> stage, bool is_optional);
  // Call it when the trainer has used the state, so that a later join fetches a new one.
  void ForgetState() { state_lineage_ = 0; }

 private:
  Status Fetch(transfer::Request request, bool is_optional, const std::string& waits_for,
               const std::function<Status(Transfer*)>& run, WaitLimit* limit);

  const LocalModel& model_;
  Session& session_;
  uint64_t state_lineage_ = 0;  // identifies the run whose state was fetched; 0: none
  Clock::time_point state_at_;  // when that was
  // How long to wait for a donor. It only grows, because it reflects how long the donors' steps
  // take.
  std::chrono::milliseconds patience_{};
};

}  // namespace weightmesh::client
