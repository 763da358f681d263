// Averages the numbers that trainers report, such as the loss, over the live and reachable replicas
// of a run, and passes those means back to the local trainers (run_scalars.h).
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
  std::stable_sort(means.begin(), means.end(),
                   [](const RunScalar& a, const RunScalar& b) { return a.replicas > b.replicas; });
  means.resize(control_page::kScalarsMax);
  std::sort(means.begin(), means.end(),
            [](const RunScalar& a, const RunScalar& b) { return a.name < b.name; });
  return means;
}

void TakeScalars(const ScalarsRead& event, const LocalReplicas& replicas, NodeContext* context) {
  for (const auto& [attach, scalars] : event.trainers) {
    const LocalReplica* replica = replicas.FindStarted(attach);
    if (replica == nullptr || !replicas.IsNewestLife(*replica)) continue;
    if (Member* member = replica->run().Find(replica->replica())) member->info.scalars = scalars;
  }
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
