// Decides for each kind of failure whether a replica tries again to enter its run, after what
// pause, and with what timeout. It also exports that decision as the C function
// weightmesh_next_try, so that Python follows the same policy.
//
// Terms:
// - A *founder* is one of the replicas that start a run together, and a *joiner* comes later.
// - A *blob* is up to 64 KiB that each replica stores with its daemon, for replicas that join
//   later.
// - A *donor* is the running replica that sends a joiner its weights and state.
// - A replica is *alone* while it has lost its daemon, and trains on by itself.
#include "client/src/entry/retry_policy.h"

#include <algorithm>
#include <new>

#include "client/src/base/caller_struct.h"
#include "client/src/model/attach_plan.h"

namespace weightmesh::client {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

// The pause between two quick attempts, which prevents a busy loop.
constexpr milliseconds kShortPause{200};
// A trainer may start before its daemon, so it keeps trying for this long.
constexpr seconds kDaemonTime{60};
constexpr seconds kDaemonPause{1};
// Within this time the daemons learn that a replica or a run of the same name is gone.
constexpr seconds kNewsTime{4};
// A daemon that hangs must not delay the trainer in every round. So the pause of a replica that is
// alone is this many times as long as its last try took, within these limits.
constexpr int kAlonePauseFactor = 10;
constexpr seconds kAlonePauseMin{1};
constexpr seconds kAlonePauseMax{10};
// How often a start is repeated after losing a founder, and a join of a sharded replica whose
// shards got weights of different steps. The limits turn a persistent fault into an error.
constexpr uint64_t kStartsMax = 3;
constexpr uint64_t kShardJoinsMax = 5;
// A Python trainer stores its first blob right after it has entered, so a joiner waits this long.
constexpr seconds kBlobTime{10};
// A donor answers only at its next step, which may take long. So each try waits twice as long as
// the one before, within these limits.
constexpr seconds kDonorTimeoutMin{5};
constexpr seconds kDonorTimeoutMax{120};
// If quantized weights will do, a joiner gives up on the exact ones after this many attempts.
constexpr uint64_t kTriesForExactMax = 2;

milliseconds AlonePause(std::chrono::nanoseconds last_try) {
  const auto took = std::min<std::chrono::nanoseconds>(last_try, kAlonePauseMax);
  return std::clamp<milliseconds>(std::chrono::ceil<milliseconds>(kAlonePauseFactor * took),
                                  kAlonePauseMin, kAlonePauseMax);
}

milliseconds DonorTimeout(uint64_t failures) {
  constexpr uint64_t kDoublingsMax = 16;  // prevents an overflow of the shift
  return std::min(kDonorTimeoutMin * (1 << std::min(failures, kDoublingsMax)), kDonorTimeoutMax);
}

}  // namespace

NextTry DecideNextTry(weightmesh_setback reason, const FailedTries& tries) {
  switch (reason) {
    case WEIGHTMESH_NO_DAEMON:
      return {.again = tries.elapsed < kDaemonTime, .pause = kDaemonPause};
    case WEIGHTMESH_RUN_NOT_READY:
      return {.again = true, .pause = kShortPause};
    case WEIGHTMESH_STALE_NEWS:  // the daemons may still list a replica or run that is gone
      return {.again = tries.elapsed < kNewsTime, .pause = kShortPause};
    case WEIGHTMESH_STILL_ALONE:
      return {.again = true,
              .pause = AlonePause(tries.last_try),
              .patience = milliseconds(kRejoinTimeoutDefaultMs)};
    case WEIGHTMESH_FOUNDER_LOST:
      return {.again = tries.count < kStartsMax};
    case WEIGHTMESH_SHARDS_APART:  // the shards of one replica have joined at different steps
      return {.again = tries.count < kShardJoinsMax};
    case WEIGHTMESH_NO_BLOB:
      return {.again = tries.elapsed < kBlobTime, .pause = kShortPause};
    case WEIGHTMESH_NO_DONOR:
      return {.again = true, .pause = kShortPause, .patience = DonorTimeout(tries.count)};
    case WEIGHTMESH_NO_EXACT_WEIGHTS:
      return {.again = tries.count < kTriesForExactMax,
              .pause = kShortPause,
              .patience = DonorTimeout(tries.count)};
  }
  return {};
}

}  // namespace weightmesh::client

weightmesh_status weightmesh_next_try(uint32_t reason, uint64_t failures, uint64_t elapsed_ms,
                                      uint64_t last_try_ms, weightmesh_retry* retry) {
  namespace client = weightmesh::client;
  if (retry == nullptr || reason < WEIGHTMESH_NO_DAEMON || reason > WEIGHTMESH_NO_EXACT_WEIGHTS) {
    return WEIGHTMESH_INVALID;
  }
  const auto duration = [](uint64_t ms) {  // in nanoseconds a longer one might overflow
    return std::chrono::milliseconds(std::min(ms, client::kStartTimeoutMaxMs));
  };
  try {
    client::ResultStruct<weightmesh_retry> result("retry", retry);
    const client::NextTry next =
        client::DecideNextTry(static_cast<weightmesh_setback>(reason),
                              {failures, duration(elapsed_ms), duration(last_try_ms)});
    result.get()->again = next.again ? 1 : 0;
    result.get()->pause_ms = next.pause.count();
    result.get()->patience_ms = next.patience.count();
    return result.status().code;
  } catch (const std::bad_alloc&) {  // for the message about a wrong size
    return WEIGHTMESH_INVALID;
  }
}
