// Attachment: the replica behind a weightmesh_handle, attached to its daemon or alone. Used by one
// thread at a time, except for Cut.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/attach.h"
#include "client/src/attach_plan.h"
#include "client/src/base/status.h"
#include "client/src/link/transfer_report.h"
#include "client/src/round_driver.h"
#include "client/src/rounding_watch.h"
#include "client/src/turn_sampler.h"
#include "client/src/weights/processor.h"
#include "client/src/weights/same_data_watch.h"
#include "client/src/weights/segment_passes.h"
#include "client/src/weights_sender.h"
#include "proto/shortfall.h"

namespace weightmesh::client {

// How a replica gets into a run.
enum class Entry {
  kFound,      // as one of the replicas that start the run
  kJoin,       // after the start
  kEither,     // as the run needs it
  kFoundOnly,  // as kFound, but it fails if the others begin without it
};

// The methods are the functions of weightmesh.h, which describes them. A failure's Status carries
// the message for the trainer. The caller passes each result struct whole and empty.
class Attachment {
 public:
  Attachment() = default;
  ~Attachment();

  // weightmesh_attach, _join or _enter. Call it once, before all others. The others may follow
  // whatever it returns: after ALONE they return ALONE, after a refusal INVALID.
  Status Enter(Entry entry, const weightmesh_options* options, const weightmesh_tensor* tensors,
               const weightmesh_weights* given, weightmesh_joined* joined);

  Status Exchange(const weightmesh_weights* given, weightmesh_round* result);
  Status Step(const weightmesh_weights* given, weightmesh_round* result);
  Status Publish(const weightmesh_weights* given, weightmesh_round* result);
  Status Mix(const weightmesh_weights* given, weightmesh_round* result);
  Status Consensus(const weightmesh_weights* given, double epsilon, uint64_t timeout_ms,
                   weightmesh_agreement* result);
  Status SetStep(uint64_t step, const uint64_t* marks);
  Status SetStreaming(const weightmesh_streaming* given);
  Status ResetOuter(const weightmesh_weights* given);
  Status Serve(const weightmesh_weights* given);
  Status SetBlob(const void* blob, size_t bytes);
  Status FetchBlob(const void** blob, size_t* bytes);
  Status Report(const char* name, double value);
  Status Stats(weightmesh_totals* totals);
  Status Leave();

  // From now on `tail` follows the trainer's bytes in the blob.
  Status SetBlobTail(std::string tail);
  // Returns when the device has done the work that the trainer has given it.
  Status AwaitTraining(const weightmesh_weights* given);

  // RoundDriver::Salt. REQUIRES: Enter was OK.
  void Salt(uint64_t salt) { rounds_->Salt(salt); }
  // RoundDriver::OnlyReceive. REQUIRES: Enter was OK.
  void OnlyReceive() { rounds_->OnlyReceive(); }

  // Tells the trainer that a call waits.
  ProgressCaller& progress() { return link_.channel().progress(); }

  // Any thread that holds the lock. Ends the connection to the daemon, so that a waiting call
  // returns.
  void Cut(const ForkLock& lock) { link_.channel().Cut(lock); }

 private:
  enum class State { kNew, kAttached, kAlone, kRefused };
  // How the last try to get into the run has ended.
  struct Try {
    attach::ReplyCode reply = attach::ReplyCode::kOk;
    bool joins = false;
    bool was_interrupted_by_run = false;  // the daemon lives, and another try may succeed
  };

  // attachment_entry.cc
  Status EnterPatiently(Entry entry, const Weights& weights, weightmesh_joined* joined);
  // Returns false if the trainer has ended the wait.
  bool PauseBeforeRetry(Clock::duration pause, Clock::time_point deadline);
  Status Attach(const AttachPlan& plan, Try* last, attach::AttachReply* reply);
  // Attaches as a founder, and takes part in the copy of the first weights.
  Status Found(const Weights& weights, Try* last, weightmesh_joined* joined);
  // Attaches as a joiner, copies the newest weights of the others into `weights` unless its own
  // win, and waits for the first round.
  Status Join(AttachPlan plan, const Weights& weights, const WaitLimit& limit, Try* last,
              weightmesh_joined* joined);
  Status CatchUp(const Weights& weights, WaitLimit limit, uint64_t* first_round);
  bool IsCutOff();
  WaitLimit StartLimit() const;

  // attachment_consensus.cc
  // Exchanges rounds until the replicas agree, or until all have called (agrees_by_roll_call).
  Status Agree(const Weights& weights, double epsilon, WaitLimit* limit,
               weightmesh_agreement* result);
  // NO_CONSENSUS if the weights are not finite.
  Status EndConsensus(const Weights& weights, uint64_t rounds);
  // weightmesh_totals.is_apart of a replica that is attached. It also tells steps_.
  bool IsApart();
  void WarnOfWaiter(weightmesh_round* result);

  // attachment_exact.cc
  // Whether exact weights go by side runs. With an older daemon they stay rounded.
  bool UsesSideRuns() const;
  std::function<bool()> EndsSideRun(const WaitLimit& limit);
  // For the founders of a run that streams. ALONE: this one still lacks the first weights.
  Status ShareFirstWeights(const Weights& weights);
  // For a replica that joins: fills `stage`. START_TIMEOUT: no replica has answered.
  Status FetchExactWeights(std::span<float> stage, WaitLimit* limit);
  bool IsAwaited() const;
  Status ServeJoiner(const Weights& weights);
  // After a roll call.
  Status AverageExactly(const Weights& weights, double epsilon, WaitLimit* limit,
                        weightmesh_agreement* result);

  // attachment_warnings.cc
  // Set result->warning if there is a new cause why little arrives, or why weights were unusable.
  void WarnOfShortfall(weightmesh_round* result);
  void WarnOfAilment(weightmesh_round* result);
  // Keeps a warning, unless it is empty, for the next round that has none of its own.
  void WarnLater(std::string warning);
  void WarnOfUntold(weightmesh_round* result);
  // Null with fragments, and when the watch has ended.
  TurnSampler* turn_sampler();
  // Call it after each mix.
  void WatchData(const Weights& weights, const weightmesh_round& round);

  // OK if the replica is attached. Otherwise ALONE or INVALID, with the reason.
  Status CheckAttached() const;
  // Checks the arguments of the attach, and prepares everything that does not need the daemon.
  Status Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                 const weightmesh_weights* given, Weights* weights);
  Status PrepareArithmetic(const Weights& weights);
  // Checks the weights of a later call.
  Status TakeWeights(const weightmesh_weights* given, Weights* weights);
  // CheckAttached and TakeWeights.
  Status CheckRoundCall(const weightmesh_weights* given, Weights* weights);
  // The same for a call that joins the run again if the daemon is back.
  Status EnterRound(const weightmesh_weights* given, Weights* weights, weightmesh_round* result);
  // INVALID if `call` is not for the mode of the run. `waits`: the call waits for its own round.
  Status CheckMode(bool waits, const char* call) const;
  // The two halves of a round. They also update the totals.
  Status PublishRound(const Weights& weights, RingDaemon ring, weightmesh_round* result);
  Status MixRound(const Weights& weights, weightmesh_round* result,
                  OpenPulls open_pulls = OpenPulls::kEnd);
  // A whole round. REQUIRES: no round is pending.
  Status ExchangeOnce(const Weights& weights, weightmesh_round* result);
  // Reacts to the status of a round if the daemon is gone or drains, or if the GPU has failed.
  void HandleFailure(const Status& status);
  void BecomeAlone(std::string why);
  // The daemon, or a wrong argument, has ended the attach.
  void Refuse(std::string why);
  // BecomeAlone because the daemon died. Later calls look for the daemon again.
  void LoseDaemon(std::string why);
  // Later calls look for the daemon, and join the run again.
  void AwaitDaemon(bool at_once);
  // If it is time to look for the daemon again, tries to join the run again. Returns
  // whether that worked. `result->rejoined` is 1 if the others' weights have replaced `weights`.
  // That may happen although joining failed, if the daemon died again just before the first round.
  bool Rejoin(const Weights& weights, weightmesh_round* result);
  // Rejoin, if `status` is that of a round that failed because the daemon has cut off this replica,
  // which had stood still.
  bool RejoinsAtOnce(const Status& status, const Weights& weights, weightmesh_round* result);

  State state_ = State::kNew;
  std::string why_;  // kAlone, kRefused: the reason, which every call returns
  AttachPlan plan_;
  Clock::time_point begun_;     // when Enter was called
  bool awaits_daemon_ = false;  // kAlone: the daemon died or drained, and may come back
  Clock::time_point next_rejoin_;
  ModelLayout model_;  // of the arena; if the run streams, it has no pieces
  ModelLayout whole_;  // if the run streams: for processor_, which then publishes nothing
  AttachedId id_;
  StepKeeper steps_;
  DaemonLink link_;
  std::unique_ptr<Processor> processor_;
  std::unique_ptr<FlatWeights> flat_;
  std::unique_ptr<FragmentStream> stream_;         // if the run streams
  std::unique_ptr<RoundingWatch> rounding_watch_;  // in int8
  std::unique_ptr<SameDataWatch> same_data_watch_;
  std::unique_ptr<TurnSampler> turn_sampler_;  // without fragments
  ArenaMapping arena_;
  std::unique_ptr<RoundDriver> rounds_;
  std::unique_ptr<WeightsSender> sender_;
  uint64_t served_ticket_ = 0;
  std::string blob_;          // of this replica, for replicas that join
  std::string blob_tail_;     // the end of blob_, unless that is empty
  std::string joined_blob_;   // of another replica, received by Join
  std::string fetched_blob_;  // of another replica, received by FetchBlob
  std::vector<std::string> scalar_names_;
  TransferReport transfer_report_;
  ShortfallCause warned_of_ = ShortfallCause::kNone;
  Ailment told_ailment_ = Ailment::kNone;
  Clock::time_point ailment_seen_at_;
  PackedName told_waiter_ = {};
  std::string warning_;
  std::vector<std::string> untold_;
  weightmesh_totals totals_ = {};
};

}  // namespace weightmesh::client
