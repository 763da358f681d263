// Averages the *scalars* of a run, the named numbers that its trainers report, such as the loss.
// Each trainer can read the means back without an all-reduce.
//
// The daemon regularly reads its trainers' values from shared memory, and calls TakeScalars. That
// stores them in each replica's status, which the daemons send each other anyway, and writes the
// means over the live and reachable replicas back to the trainers.
#include "daemon/core/sync/run_scalars.h"

#include <algorithm>
#include <map>
#include <string>

#include "absl/strings/string_view.h"

namespace weightmesh {

std::vector<RunScalar> MeanScalars(const NodeContext& context, const Run& run) {
  struct Total {
    double sum = 0;
    uint32_t replicas = 0;
  };
  std::map<absl::string_view, Total> totals;
  for (const auto& [replica, member] : run.members()) {
    if (member.info.scalars.empty() || !context.IsReachable(member)) continue;
    for (const ReportedScalar& scalar : member.info.scalars) {
      Total& total = totals[scalar.name];
      total.sum += scalar.value;
      ++total.replicas;
    }
  }
  std::vector<RunScalar> means;
  means.reserve(totals.size());
  for (const auto& [name, total] : totals) {
    means.push_back({std::string(name), total.sum / total.replicas, total.replicas});
  }
  if (means.size() <= control_page::kScalarsMax) return means;
  // A trainer's table has room for only so many names. Keep those that most replicas report.
  std::stable_sort(means.begin(), means.end(),
                   [](const RunScalar& a, const RunScalar& b) { return a.replicas > b.replicas; });
  means.resize(control_page::kScalarsMax);
  std::sort(means.begin(), means.end(),
            [](const RunScalar& a, const RunScalar& b) { return a.name < b.name; });
  return means;
}

void TakeScalars(const ScalarsRead& event, const LocalReplicas& replicas, NodeContext* context) {
  // Store all values first, so that the means include them. A trainer is skipped if a newer one has
  // taken its replica's name.
  for (const auto& [attach, scalars] : event.trainers) {
    const LocalReplica* replica = replicas.FindStarted(attach);
    if (replica == nullptr || !replicas.IsNewestLife(*replica)) continue;
    if (Member* member = replica->run().Find(replica->replica())) member->info.scalars = scalars;
  }
  // Trainers of the same run in a row share one computation of the means.
  const Run* run = nullptr;  // of `means`
  std::vector<RunScalar> means;
  for (const auto& [attach, scalars] : event.trainers) {
    const LocalReplica* replica = replicas.FindStarted(attach);
    if (replica == nullptr) continue;
    if (run != &replica->run()) means = MeanScalars(*context, replica->run());
    run = &replica->run();
    context->Emit(ShowScalars{attach, means});
  }
}

}  // namespace weightmesh
