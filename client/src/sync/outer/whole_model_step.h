// WholeModelStep: the outer optimizer of a run with fixed local steps whose rounds block, and carry
// the whole model, as in DiLoCo. With `slow` the weights after the last sync, and w the average
// after this one:
//
//   change = slow - w;   velocity = momentum · velocity + change;   slow = w - lead · velocity
//
// and the training goes on from `slow`. An OuterRule chooses momentum and lead for each tensor.
// With the user's values, the last step is that of Nesterov's momentum (arXiv 2311.08105):
//
//   slow -= rate · (change + momentum · velocity)
//
// That needs both buffers, so the single one of a fragment's outer step cannot serve here. They lie
// in host memory, and take 8 bytes a parameter from the end of the warm-up phase on.
//
// Each sync is reported as it happens. Finish follows when the course has planned the next one,
// because only then is it known whether the warm-up phase is over.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "client/src/model/flat_weights.h"
#include "client/src/sync/outer/outer_rule.h"

namespace weightmesh::client {

class WholeModelStep {
 public:
  // Both must outlive this.
  WholeModelStep(const AttachPlan* plan, const FlatWeights* flat) : plan_(*plan), flat_(*flat) {}

  // A blocking round has ended.
  void NoteRound(const weightmesh_round& round);
  // Takes the outer step of the training since the last round, if there was any. The step is
  // linear, so it may come before a global average.
  Status BeforeAverage(const Weights& weights, uint64_t step);
  // `was_replaced`: the weights are not an average of those from before.
  void NoteAverage(uint64_t last_round, bool was_replaced);
  // Ends the momentum. The next average is taken as it is.
  void Forget();
  // Completes the last sync, or the entry into the run. `settings` is empty during the warm-up
  // phase, and `step` is the one from which the training goes on.
  Status Finish(const Weights& weights, const std::optional<weightmesh_streaming>& settings,
                uint64_t step);
  const char* TakeWarning() { return rule_.TakeWarning(); }

 private:
  // What Finish has to do.
  enum class Due { kNothing, kStep, kTakeWeights };

  Status Step(const Weights& weights);
  // Changes `values`, the average of tensor `k`, whose first parameter has the flat index `first`.
  void StepTensor(size_t number, size_t k, uint64_t first, std::span<float> values,
                  const Weights& weights);

  const AttachPlan& plan_;
  const FlatWeights& flat_;
  OuterOptions options_;
  OuterRule rule_;
  std::vector<float> slow_;  // empty: there is no last sync to compare with
  std::vector<float> velocity_;
  Due due_ = Due::kTakeWeights;
  std::vector<ParameterRange> gaps_;  // what the last round has not averaged as usual
  uint64_t round_ = 0;                // the last one in which this replica has taken part
  uint64_t synced_step_ = 0;
};

}  // namespace weightmesh::client
