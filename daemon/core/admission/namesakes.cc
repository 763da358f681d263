// Telling runs of one name apart, and warning of them.
#include "daemon/core/admission/namesakes.h"

#include <algorithm>
#include <set>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/run/describe_run.h"

namespace weightmesh {
namespace {

// The most runs of one name that are told apart.
constexpr size_t kNamesakesMax = 16;

}  // namespace

bool IsSameRun(const Run& run, const NodeInfo& from, const RunState& state) {
  if (!run.started() || !state.started) return false;
  if (run.origin() != 0 || state.origin != 0) return run.origin() == state.origin;
  if (run.founders().digest() == state.founders_digest) return true;
  return std::any_of(state.replicas.begin(), state.replicas.end(), [&](const ReplicaInfo& info) {
    const auto known = run.members().find(info.replica_id);
    if (known == run.members().end()) return false;
    const Member& member = known->second;
    return member.node == from.node_id && member.session == from.session &&
           member.info.life == info.life;
  });
}

bool Namesakes::MustStayApart(Run* run, const NodeInfo& from, const RunState& state) {
  if (!run->started() || !state.started || IsSameRun(*run, from, state)) return false;
  const uint32_t replicas_max = run->config().replicas_max;
  if (state.founders.empty()) {
    if (replicas_max != 0) context_->mesh().SyncAgain(from.node_id);
    return replicas_max != 0;
  }
  std::set<ReplicaId> founders(state.founders.begin(), state.founders.end());
  for (uint32_t rank = 0; rank < run->founders().size(); ++rank) {
    founders.insert(run->founders().replica(rank));
  }
  const bool stays_apart = replicas_max != 0 && founders.size() > replicas_max;
  Warn(run, from, state,
       stays_apart ? "it began with other replicas, more than replicas_max allows together"
                   : "it began with other replicas; from now on the two are one run");
  return stays_apart;
}

void Namesakes::Warn(Run* run, const NodeInfo& from, const RunState& state,
                     absl::string_view difference) {
  const bool trains =
      std::any_of(state.replicas.begin(), state.replicas.end(),
                  [](const ReplicaInfo& replica) { return TakesPart(replica.state); });
  if (!trains || !context_->HasReachableMember(*run)) return;
  if (run->namesakes.size() >= kNamesakesMax) return;
  if (!run->namesakes.insert(state.founders_digest).second) return;
  std::vector<std::string> names;
  names.reserve(state.replicas.size());
  for (const ReplicaInfo& replica : state.replicas) names.push_back(replica.name);
  if (names.size() > kNamesShownMax) names.resize(kNamesShownMax);
  context_->Warn(absl::StrCat("two runs named ", run->run_id(),
                              " have met: another one trains through ", from.control_address, " (",
                              absl::StrJoin(names, ", "), "), and ", difference, "; ",
                              DescribeNamesakeCure(run->run_id())));
}

}  // namespace weightmesh
