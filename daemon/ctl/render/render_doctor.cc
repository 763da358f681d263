// The report of weightmeshctl doctor as text.
#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {

std::string RenderDoctor(const v1::DoctorReport& report) {
  Table table({{""}, {"CHECK"}, {"FOUND"}});
  for (const v1::Check& check : report.checks()) {
    if (check.untested()) {
      table.AddRow({"--", check.name(), check.found() + ", so not tested"});
      continue;
    }
    table.AddRow({check.ok() ? "ok" : "PROBLEM", check.name(), check.found()});
    if (!check.ok()) table.AddRow({"", "", "-> " + check.cure()});
  }
  const auto problems = std::count_if(report.checks().begin(), report.checks().end(),
                                      [](const v1::Check& check) { return !check.ok(); });
  const v1::Examination& daemon = report.examination();
  const std::string title =
      absl::StrCat("weightmeshd ", daemon.version(), " at ", daemon.control_address(), ", node ",
                   ShortId(daemon.node_id()));
  return absl::StrCat(CleanText(title, title.size()), "\n\n", table.ToText(), "\n",
                      problems == 0   ? "All is well."
                      : problems == 1 ? "There is 1 problem."
                                      : absl::StrCat("There are ", problems, " problems."),
                      "\n");
}

}  // namespace weightmesh::ctl
