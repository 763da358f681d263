// Renders a table for the command-line tool weightmeshctl, about runs with local_steps="auto". In
// those, each slice of the model has one replica as its *owner*, which averages all replicas'
// weight updates to it. The table has a row for each replica:
//
//   OWNS         its share of the model
//   LOCAL STEPS  the training steps between two of its updates of a slice
//   BITS         per weight in an update
//   UPDATES      how many of its updates are in the model
//   LATE         how many of those have missed their first average
//   REPAIRS      how many slices it had to copy from another replica
#include <functional>
#include <string>

#include "absl/strings/str_cat.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {
namespace {

// Returns "" if no replica uses "auto". Two replies of the daemon list replicas, and nest the
// fields differently. So `details` returns the message of a replica that has name() and
// global_part().
template <typename Replicas, typename Details>
std::string OwnersTable(const Replicas& replicas, const Details& details) {
  Table table({{"RUN"},
               {"REPLICA"},
               {"OWNS", Align::kRight},
               {"LOCAL STEPS", Align::kRight},
               {"BITS", Align::kRight},
               {"UPDATES", Align::kRight},
               {"LATE", Align::kRight},
               {"REPAIRS", Align::kRight},
               {"NOTE", Align::kLeft, /*is_optional=*/true}});
  bool has_rows = false;
  for (const auto& replica : replicas) {
    if (!details(replica).has_global_part()) continue;
    const v1::GlobalPart& part = details(replica).global_part();
    has_rows = true;
    table.AddRow({replica.run_id(), details(replica).name(),
                  FormatShare(part.owned_parameters(), part.parameters()),
                  part.local_steps() == 0 ? "-" : absl::StrCat(part.local_steps()),
                  part.bits() == 0 ? "-" : absl::StrCat(part.bits()), absl::StrCat(part.updates()),
                  absl::StrCat(part.late_updates()), absl::StrCat(part.repairs()),
                  part.is_left_out() ? "too slow to own" : "-"});
  }
  return has_rows ? absl::StrCat("\n", table.ToText()) : "";
}

}  // namespace

std::string RenderOwners(const v1::Topology& topology) {
  return OwnersTable(topology.replicas(), std::mem_fn(&v1::Replica::info));
}

std::string RenderOwners(const v1::Stats& stats) {
  return OwnersTable(stats.replicas(), std::identity());
}

}  // namespace weightmesh::ctl
