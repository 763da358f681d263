// Refusals that name the first difference, and daemons that know the run's schema.
#include "daemon/core/admission/founding_mismatch.h"

#include <set>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// The most daemons that are named to be asked for a run's schema.
constexpr size_t kSchemaHostsMax = 3;

// Control addresses of other daemons that host a live replica of the run.
std::vector<std::string> SchemaHosts(const Run& run, const NodeContext& context) {
  std::set<NodeId> nodes;
  std::vector<std::string> addresses;
  for (const auto& [replica, member] : run.members()) {
    const Peer* peer = context.mesh().Find(member.node);
    if (peer == nullptr || !context.IsReachable(member)) continue;
    if (!nodes.insert(member.node).second) continue;
    addresses.push_back(peer->info.control_address);
    if (addresses.size() >= kSchemaHostsMax) break;
  }
  return addresses;
}

}  // namespace

RefuseAttach RefuseMismatch(const AttachRequested& event, const FoundingRecord& founding,
                            const Run& run, const NodeContext& context) {
  RefuseAttach refusal;
  refusal.attach = event.attach;
  refusal.code = attach::ReplyCode::kMismatch;
  refusal.message = absl::StrCat("replica ", event.replica_name, " does not fit run ", event.run_id,
                                 ": ", DescribeDifference(founding, run.founding()),
                                 "; make it equal on all replicas, or use another run_id");
  if (founding.schema_digest != run.founding().schema_digest) {
    refusal.schema_digest = run.founding().schema_digest;
    refusal.schema_hosts = SchemaHosts(run, context);
  }
  return refusal;
}

RefuseAttach RefuseLosingRecord(const Run& run, const NodeInfo& from,
                                const FoundingRecord& founding) {
  RefuseAttach refusal;
  refusal.code = attach::ReplyCode::kMismatch;
  refusal.message =
      absl::StrCat("run ", run.run_id(), " was started otherwise through ", from.control_address,
                   ": ", DescribeDifference(run.founding(), founding),
                   "; make it equal on all replicas, or use another run_id");
  if (run.founding().schema_digest != founding.schema_digest) {
    refusal.schema_digest = founding.schema_digest;
    refusal.schema_hosts = {from.control_address};
  }
  return refusal;
}

void AwaitTerms(RefuseAttach* refusal) {
  *refusal = {refusal->attach, attach::ReplyCode::kNoRun,
              absl::StrCat("waits for the trainer of the job's first machine, which decides "
                           "between two machines that differ: ",
                           refusal->message)};
}

}  // namespace weightmesh
