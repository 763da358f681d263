// GossipRun: the trainers of one run on a DaemonMesh, and their results.
#pragma once

#include <array>
#include <memory>
#include <numeric>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "proto/attach.h"
#include "proto/outcome.h"
#include "tests/process/testing/child.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/round_delay.h"
#include "tests/testing/marked_model.h"

namespace weightmesh {

struct GossipOptions {
  std::string run_id;
  int replicas = 8;
  uint64_t steps = 20;  // 0: train until Stop
  uint64_t segments = 18;
  uint64_t peers = 1;
  uint64_t parameters = 400'003;
  attach::ScheduleKind schedule = attach::ScheduleKind::kHashCycle;
  WireFormat wire = WireFormat::kFp32;
  attach::Mode mode = attach::Mode::kLockstep;
  uint64_t staleness_rounds_max = 0;  // kAsync: at least 1
  uint64_t seed = 7;
  uint64_t update_seed = 1;
  uint64_t deadline_ms = 60'000;  // does not fire
  uint64_t stall_ms = 0;
  bool paced = false;
  std::vector<uint64_t> step_ms;  // by replica; empty: 0
  double alpha = 0.5;
  uint64_t slots = 3;
  double learning = 0.01;  // size of an update; 0: none
  bool own_start = false;  // initial weights differ among replicas
  // In poison_step the first weight of replica `poisoned` becomes NaN and its last one infinite.
  int poisoned = -1;
  uint64_t poison_step = 0;
  // After stop_step the trainer of replica `stopped` sends itself SIGSTOP.
  int stopped = -1;
  uint64_t stop_step = 0;
  bool trace = false;          // keep the weights after every step
  bool delays = false;         // keep the length of each round
  bool marked = false;         // train by TrainMarked
  int on_gpu_every = 0;        // every n-th replica has its weights on a GPU; 0: none
  bool gpu_snapshots = false;  // and those have their snapshots there, too
  double consensus = -1;       // epsilon of the consensus at the end; below 0: none
  uint64_t consensus_timeout_ms = 60'000;
};

struct TrainerResult {
  int exit_code = -1;
  uint64_t steps = 0;
  uint64_t alone = 0;
  uint64_t skipped = 0;
  uint64_t due = 0;
  double wait_seconds_max = 0;
  std::array<uint64_t, kOutcomeCount> pulls{};
  bool drained = false;  // the trainer ended because its daemon was drained
  bool agreed = false;   // this and the next three: the consensus at the end
  uint64_t agreement_rounds = 0;
  uint64_t last_round = 0;
  double consensus_distance = 0;
  uint64_t late = 0;  // late pulls since the attach, including those of the consensus
  std::string blob;   // the blob of a join; "-": none
  std::vector<float> weights;

  uint64_t Pulls(Outcome outcome) const { return pulls[static_cast<size_t>(outcome)]; }
  // Pulls with any outcome.
  uint64_t AllPulls() const { return std::accumulate(pulls.begin(), pulls.end(), uint64_t{0}); }
  // "ARRIVED 359 GONE 1"
  std::string DescribePulls() const;
};

// The result of a marked trainer.
struct MarkResult {
  uint64_t torn = 1;  // faulty until the result is read
  uint64_t misplaced = 1;
  uint64_t miscounted = 1;
  std::vector<uint64_t> rounds;  // by step: the round in which it was published; 0: none
  std::vector<MarkRecord> records;
};

std::string ReplicaName(int replica);

// The initial weights, by replica.
std::vector<std::vector<float>> StartWeights(const GossipOptions& options);

class GossipRun {
 public:
  // Starts replica k at daemon k modulo the size of the mesh. `mesh` must outlive the run.
  GossipRun(DaemonMesh* mesh, GossipOptions options);

  const GossipOptions& options() const { return options_; }
  Child& trainer(int k) { return *trainers_[k]; }
  // Starts trainer k, again or for the first time. It joins the run.
  void Join(int k);
  // Tells all trainers to stop after their current step.
  void Stop();
  // For `paced` trainers: makes each of `replicas` do one step, and waits until it has.
  bool Step(const std::vector<int>& replicas);
  // Waits until replica k has got all segments of so many rounds.
  bool AwaitLanded(int k, uint64_t rounds) const;
  // Makes all do `step` (from 1), and waits until all segments of that step have landed. So in
  // overlap no pull is late and no round number is skipped.
  bool StepTogether(uint64_t step);
  // Waits until each of `replicas` has published `more` rounds. Empty: all that began the run.
  bool AwaitRounds(uint64_t more, std::vector<int> replicas = {}) const;
  bool AwaitState(int k, v1::ReplicaState state) const;
  // Waits for the end of trainer k, and reads its result.
  TrainerResult Result(int k, absl::Duration limit = kLimit);
  // Stops all trainers. Expects that they end well, with the weights that the run began with.
  std::vector<TrainerResult> ExpectStartWeights();
  // Call these after Result(k). Trace: the weights after every step, with `trace`. Marks: with
  // `marked`.
  std::vector<std::vector<float>> Trace(int k) const;
  MarkResult Marks(int k) const;
  // All rounds of replica k so far, also of earlier trainers. Needs `delays`.
  std::vector<RoundDelay> Delays(int k) const;
  // Statistics of replica k from its own daemon; empty if that does not answer.
  v1::ReplicaStats Stats(int k) const;

 private:
  std::vector<int> Founders() const;
  std::string ResultFile(int k) const;
  std::vector<std::string> Arguments(int k) const;
  bool IsOnGpu(int k) const {
    return options_.on_gpu_every != 0 && (k + 1) % options_.on_gpu_every == 0;
  }
  void Start(int k, std::vector<std::string> arguments);

  DaemonMesh* const mesh_;
  const GossipOptions options_;
  std::vector<std::unique_ptr<Child>> trainers_;
};

// The expected final weights, by replica. The function runs in this process, and shares only the
// schedule and the arithmetic of the mix with the product.
std::vector<std::vector<float>> ReferenceWeights(const GossipOptions& options);

}  // namespace weightmesh
