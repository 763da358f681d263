// Renders two of the daemon's replies as text for the command-line tool weightmeshctl.
//
// RenderProgress shows each training run: a headline with the step and the speed, what limits the
// run and how to cure that, other problems, and a table of its machines. The daemon has already put
// those *findings* into words. RenderTraffic shows the matrix of rates between the daemons.
//
// A *run* is one training job, and a *replica* is one trainer in it. `local_steps` is the number of
// optimizer steps between two syncs. The v1 types are the protobuf messages of the daemon's reply.
#include <algorithm>
#include <string>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_format.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/ctl/render/render.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {
namespace {

// With more daemons, a column for each source does not fit on a screen.
constexpr int kTrafficColumnsMax = 8;

std::string Percent(double share) { return absl::StrFormat("%.1f %%", 100 * share); }
std::string Mbit(double bytes_a_second) { return absl::StrFormat("%.2f", 8e-6 * bytes_a_second); }
// The text may come from another machine, so control characters are removed.
std::string AsLine(const std::string& text) { return CleanText(text, text.size()) + "\n"; }

// The run's phase, step, speed and loss in one line. Values that are not known yet are left out.
std::string Headline(const v1::RunProgress& run) {
  std::string text = absl::StrCat("run ", run.run_id(), ": ",
                                  EnumWord(v1::RunPhase_Name(run.phase()), "RUN_PHASE_"));
  // The run still waits for its replicas, so it has no step yet.
  if (run.phase() == v1::RUN_PHASE_WAITING) return text;
  absl::StrAppend(&text, ", step ", run.step());
  if (run.run_steps() != 0) absl::StrAppend(&text, " of ", run.run_steps());
  absl::StrAppend(&text, " after ", FormatMicroseconds(1e6 * run.seconds()));
  if (run.steps_per_second() > 0)
    absl::StrAppend(&text, ", ", FormatNumber(run.steps_per_second()), " steps a second");
  if (run.seconds_left() > 0)
    absl::StrAppend(&text, ", ", FormatMicroseconds(1e6 * run.seconds_left()), " left");
  if (run.local_steps() > 1) absl::StrAppend(&text, ", ", run.local_steps(), " local steps");
  if (run.has_loss()) absl::StrAppend(&text, ", loss ", FormatNumber(run.loss()));
  return text;
}

// The checkpoint, the samples, the lost machines, and the current or past problems (*incidents*)
// other than the main bottleneck.
std::string OtherFindings(const v1::RunProgress& run) {
  std::string text;
  if (run.has_checkpoint()) text += AsLine("  " + run.checkpoint().finding());
  if (run.has_samples()) text += AsLine("  " + run.samples().finding());
  for (const v1::LostMachine& lost : run.lost_machines()) text += AsLine("  " + lost.finding());
  const v1::Bottleneck& shown = run.bottleneck();
  for (const v1::Incident& incident : run.incidents()) {
    const v1::Bottleneck& found = incident.bottleneck();
    // The main bottleneck is among the incidents, too, and must not be printed twice. `is_stall`
    // says that the machine makes no steps at all, and `is_awaited` that the others wait for it.
    const bool is_shown = found.kind() == shown.kind() && found.node_id() == shown.node_id() &&
                          found.is_stall() == shown.is_stall() &&
                          found.is_awaited() == shown.is_awaited();
    if (is_shown) continue;
    text += AsLine((incident.is_current() ? "  also " : "  earlier ") + found.finding());
  }
  return text;
}

// SHARE is a machine's part of the run's training, and WAITS the part of its time that it waits.
// OWNS is the part of the model for which it averages everybody's updates.
std::string MachineTable(const v1::RunProgress& run) {
  std::vector<Column> columns = {{"MACHINE"}};
  for (const char* title : {"REPLICAS", "STEPS", "SHARE", "STEPS/S", "WAITS", "OWNS", "MBIT/S OUT",
                            "MBIT/S IN", "SENT"})
    columns.push_back({title, Align::kRight, /*is_optional=*/true});
  Table table(columns);
  for (const v1::MachineProgress& machine : run.machines()) {
    // Rates are shown only for a machine that is training.
    const auto if_steps = [&machine](const std::string& text) {
      return machine.steps_per_second() > 0 ? text : "-";
    };
    table.AddRow({machine.name(), absl::StrCat(machine.live_replicas()),
                  absl::StrCat(machine.steps()), Percent(machine.training_share()),
                  if_steps(FormatNumber(machine.steps_per_second())),
                  if_steps(Percent(machine.wait_share())),
                  machine.owned_share() > 0 ? Percent(machine.owned_share()) : "-",
                  if_steps(Mbit(machine.send_bytes_per_second())),
                  if_steps(Mbit(machine.receive_bytes_per_second())),
                  FormatBytes(static_cast<double>(machine.bytes_sent()))});
  }
  return table.ToText();
}

}  // namespace

// For each run: the headline, the bottleneck and its cure, the other findings, and the table.
std::string RenderProgress(const v1::Progress& progress) {
  std::string text;
  for (const v1::RunProgress& run : progress.runs()) {
    absl::StrAppend(&text, text.empty() ? "" : "\n", AsLine(Headline(run)));
    for (const std::string& line : {run.bottleneck().finding(), run.bottleneck().cure()}) {
      if (!line.empty()) text += AsLine("  " + line);
    }
    absl::StrAppend(&text, OtherFindings(run), "\n", MachineTable(run));
  }
  return text.empty() ? "no trainer has come\n" : text;
}

// One row for each receiving daemon, with its total, and then a column for each sender.
std::string RenderTraffic(const v1::Topology& topology) {
  if (topology.traffic().empty() || topology.nodes_size() < 2) return "";
  // With too many daemons, only the totals are shown.
  const int sources = topology.nodes_size() <= kTrafficColumnsMax ? topology.nodes_size() : 0;
  std::vector<Column> columns = {{"MBIT/S TO"}, {"FROM ALL", Align::kRight}};
  for (int k = 0; k < sources; ++k)
    columns.push_back({CleanText(ShortId(topology.nodes(k).info().node_id()), 8), Align::kRight});
  Table table(columns);
  for (const v1::Traffic& row : topology.traffic()) {
    std::vector<std::string> cells = {ShortId(row.node_id()), ""};  // the total is filled in below
    double sum = 0;
    // A row has one rate for each sender, in the order of topology.nodes().
    for (int k = 0; k < std::min(topology.nodes_size(), row.bytes_per_second_size()); ++k) {
      const bool is_own = topology.nodes(k).info().node_id() == row.node_id();
      sum += is_own ? 0 : row.bytes_per_second(k);
      cells.push_back(is_own ? "-" : Mbit(row.bytes_per_second(k)));
    }
    cells[1] = Mbit(sum);
    table.AddRow(cells);
  }
  return "\n" + table.ToText();
}

}  // namespace weightmesh::ctl
