// Attachment: the replica behind a weightmesh_handle. It checks each call, and passes it to its
// parts. Used by one thread at a time, except for Cut.
//
// In a sync *round*, the replica publishes its weights, and then *mixes* (averages) its peers' into
// them. The *blob* is the small state that the trainer offers to replicas that join.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "client/src/entry/participation.h"
#include "client/src/replica/operator_link.h"
#include "client/src/replica/watches.h"
#include "client/src/sync/outer/whole_model_step.h"
#include "client/src/transfer/donor.h"

namespace weightmesh::client {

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
  Status SetStep(uint64_t step, const uint64_t* marks);
  Status SetStop(uint64_t stop);
  Status SetStreaming(const weightmesh_streaming* given);
  Status ResetOuter(const weightmesh_weights* given);
  Status ReadGlobal(uint64_t first, uint64_t count, float* to, int* is_worth_saving);
  Status IsQuantized(int* is_quantized);
  Status Serve(const weightmesh_weights* given);
  Status SetBlob(const void* blob, size_t bytes);
  Status FetchBlob(const void** blob, size_t* bytes);
  Status Report(const char* name, double value);
  Status Reported(const char* name, double* mean, uint32_t* replicas);
  Status Stats(weightmesh_totals* totals);
  Status Leave();

  // SetStop, and OperatorLink::ReportStep.
  Status SetPlan(uint64_t stop, uint64_t step, uint64_t run_steps, uint64_t local_steps);
  // WholeModelStep::Finish, if each round carries the whole model. A course with local steps calls
  // it when it has planned the next sync.
  Status FinishSync(const weightmesh_weights* given,
                    const std::optional<weightmesh_streaming>& settings, uint64_t step);
  OperatorLink& operators() { return operators_; }
  // weightmesh_data_seed. A course may know a later step of the entry than Enter does.
  Status DataSeed(uint64_t* seed) const;
  void set_entry_step(uint64_t step) { entry_step_ = step; }
  uint32_t replicas_min() const { return plan_.request.replicas_min; }

  // From now on `tail` follows the trainer's bytes in the blob.
  Status SetBlobTail(std::string tail);
  // Returns when the device has done the work that the trainer has given it.
  Status AwaitTraining(const weightmesh_weights* given);

  // Tells the trainer that a call waits.
  ProgressCaller& progress() { return session_.progress(); }
  // Any thread that holds the lock. Ends the connection to the daemon, so that a waiting call
  // returns.
  void Cut(const ForkLock& lock) { session_.channel().Cut(lock); }

 private:
  friend class Consensus;  // it consists of rounds

  // Participation::CheckAttached and LocalModel::TakeWeights.
  Status CheckRoundCall(const weightmesh_weights* given, Weights* weights);
  // The same for a call that joins the run again if the daemon is back.
  Status EnterRound(const weightmesh_weights* given, Weights* weights, weightmesh_round* result);
  // INVALID if `call` is not for the mode of the run. `waits`: the call waits for its own round.
  Status CheckMode(bool waits, const char* call) const;
  // The two halves of a round. They also update the totals.
  Status PublishRound(const Weights& weights, RingDaemon ring, weightmesh_round* result);
  Status MixRound(const Weights& weights, weightmesh_round* result,
                  OpenPulls open_pulls = OpenPulls::kEnd);
  // The two parts of Step: it ends one round and begins the next, and lets the engine
  // sync between the rounds.
  Status TurnRound(const weightmesh_weights* given, Weights* taken, weightmesh_round* result);
  Status StepEngine(const Weights& weights, const weightmesh_streaming& terms,
                    weightmesh_round* result);
  Status ExchangeOrRejoin(const weightmesh_weights* given, weightmesh_round* result);
  // A whole round. REQUIRES: no round is pending.
  Status ExchangeOnce(const Weights& weights, weightmesh_round* result);
  // weightmesh_totals.is_apart of a replica that is attached. It also updates the model's steps.
  bool IsApart();
  // The transfer in which a joiner waits for the state of options.open_state; 0: none.
  uint64_t StateInvitation() const;
  void ReportRound();
  // Sends the state and the weights that a joining replica has asked for, if any.
  Status ServeJoiner(const Weights& weights);
  RoundDriver* rounds() const { return participation_.rounds(); }

  LocalModel model_;
  const AttachPlan& plan_ = model_.plan;
  Session session_;
  Participation participation_{&model_, &session_};
  OperatorLink operators_{&participation_, &session_, &model_};
  uint64_t entry_step_ = 0;                   // the step at which it entered the run, for DataSeed
  std::optional<Watches> watches_;            // unless the entry was refused
  std::optional<WholeModelStep> outer_step_;  // the same
  std::unique_ptr<Donor> weights_donor_ = std::make_unique<Donor>();
  std::unique_ptr<Donor> state_donor_ = std::make_unique<Donor>();
  std::string blob_tail_;                  // the end of this replica's blob, unless that is empty
  std::string fetched_blob_;               // of another replica, received by FetchBlob
  std::vector<std::string> scalar_names_;  // given to Report in this session
  weightmesh_totals totals_ = {};
  weightmesh_streaming next_step_ = {};  // for the next Step only

  // The last consensus, if it has succeeded and the trainer has not replaced the weights since.
  struct Agreed {
    weightmesh_agreement result;
    uint64_t digest;  // of the weights and the trainer's marks
  };
  std::optional<Agreed> agreed_;
  std::string consensus_warning_;
};

}  // namespace weightmesh::client
