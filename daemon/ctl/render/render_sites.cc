// Renders the table of *sites* for the command-line tool weightmeshctl. A site is a group of
// machines that share a slow uplink, and the daemons try to keep traffic within it. The table lets
// an operator check that: for each run and site, it sums the bytes that the replicas have received
// from within, and have exchanged with other sites. If a run ignores its sites, the daemon's reason
// follows.
#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {
namespace {

struct SiteTotals {
  int replicas = 0;  // those that take part in the run now
  double from_own_site = 0;
  double from_other_sites = 0;
  double to_other_sites = 0;
};

// 0 is shown as a dash.
std::string BytesOrDash(double bytes) { return bytes > 0 ? FormatBytes(bytes) : "-"; }

}  // namespace

// Returns "" if no replica names a site.
std::string RenderSites(const v1::Topology& topology) {
  std::map<std::pair<std::string, std::string>, SiteTotals> sites;  // by run and site
  std::set<std::string> runs_with_sites;
  std::map<std::string, std::string> reasons;  // by run
  for (const v1::Replica& replica : topology.replicas()) {
    const v1::ReplicaDetails& info = replica.info();
    SiteTotals& totals = sites[{replica.run_id(), info.site()}];
    if (replica.rank() >= 0) ++totals.replicas;  // one that does not take part has no rank
    totals.from_own_site += static_cast<double>(info.bytes_from_own_site());
    totals.from_other_sites += static_cast<double>(info.bytes_from_other_sites());
    totals.to_other_sites += static_cast<double>(info.bytes_to_other_sites());
    if (!info.site().empty()) runs_with_sites.insert(replica.run_id());
    if (!replica.sites_ignored_reason().empty()) {
      reasons[replica.run_id()] = replica.sites_ignored_reason();
    }
  }
  if (runs_with_sites.empty()) return "";
  Table table({{"RUN"},
               {"SITE"},
               {"REPLICAS", Align::kRight},
               {"WITHIN", Align::kRight},
               {"FROM OTHER SITES", Align::kRight},
               {"TO OTHER SITES", Align::kRight}});
  for (const auto& [key, totals] : sites) {
    const auto& [run_id, site] = key;
    if (!runs_with_sites.contains(run_id)) continue;
    table.AddRow({run_id, site.empty() ? "-" : site, absl::StrCat(totals.replicas),
                  BytesOrDash(totals.from_own_site), BytesOrDash(totals.from_other_sites),
                  BytesOrDash(totals.to_other_sites)});
  }
  std::string text = absl::StrCat("\n", table.ToText());
  for (const auto& [run_id, reason] : reasons) {
    const std::string line = absl::StrCat("run ", run_id, " ignores its sites: ", reason);
    absl::StrAppend(&text, CleanText(line, line.size()), "\n");
  }
  return text;
}

}  // namespace weightmesh::ctl
