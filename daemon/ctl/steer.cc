// Implements the commands with which an operator *steers* a running job from the command-line tool
// weightmeshctl. Each makes one gRPC call to a daemon, and renders the answer for each replica or
// machine as text.
//
//   checkpoint  all replicas save, and train on
//   stop        all replicas save, and end
//   evict       a machine leaves the job, and is kept out
//   admit       an evicted machine may join again
//   undrain     a daemon that was emptied of trainers (drained) accepts them again
//
// Steer is the entry point. A *run* is one training job, and a *replica* is one trainer in it. A
// SteerOutcome has the text to print, and `is_complete`, which says that the command has worked
// wherever it could. `wait_ms` is how long the daemon waits for the replicas or machines to comply.
#include "daemon/ctl/steer.h"

#include <algorithm>
#include <cstdint>
#include <optional>
#include <set>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/json.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {
namespace {

// The text may come from another machine, so control characters are removed.
std::string CleanLine(const std::string& line) { return CleanText(line, line.size()) + "\n"; }

template <typename Request>
Request RequestForRun(const CommandLine& line) {
  Request request;
  request.set_run_id(line.run);
  request.set_wait_ms(line.wait_ms);
  return request;
}

template <typename Request>
Request RequestForMachine(const CommandLine& line) {
  Request request;
  request.set_machine(line.machine);
  request.set_wait_ms(line.wait_ms);
  return request;
}

// Renders a reply with `describe`, or as JSON if the command line asks for that.
template <typename Reply>
absl::StatusOr<SteerOutcome> OutcomeOf(const CommandLine& line, const absl::StatusOr<Reply>& reply,
                                       SteerOutcome (*describe)(Command, const Reply&)) {
  if (!reply.ok()) return reply.status();
  SteerOutcome outcome = describe(line.command, *reply);
  if (!line.json) return outcome;
  absl::StatusOr<std::string> json = ToJson(*reply, /*one_line=*/false);
  if (!json.ok()) return json.status();
  return SteerOutcome{*std::move(json), outcome.is_complete};
}

// The end of the summary of a stop at `step`: what a restart will do. Some scripts resume only from
// checkpoints that they write themselves, and the stop has then saved only their weights. Not all
// machines know of the script's last checkpoint, so the highest reported step counts.
std::string DescribeResume(const v1::SaveReply& reply, uint64_t step) {
  std::optional<uint64_t> script_step;
  for (const v1::ReplicaSave& save : reply.replicas()) {
    if (save.is_weights_only()) script_step = std::max(script_step.value_or(0), save.resume_step());
  }
  // All files are full checkpoints. Otherwise `script_step` is where the script resumes, or 0.
  if (!script_step.has_value()) return "; start the trainers again to resume";
  std::string text = ". That file has only the weights: the script ";
  text += *script_step == 0
              ? "has written no checkpoint of its own, so it starts from the beginning"
              : absl::StrCat("resumes from its own checkpoint of step ", *script_step);
  if (*script_step >= step) return text;
  return absl::StrCat(
      text, ", and repeats ",
      *script_step + 1 == step ? "step " : absl::StrCat("steps ", *script_step + 1, " to "), step,
      ". `stop --at-next-save` avoids that",
      *script_step == 0 ? ", if the script writes checkpoints" : "");
}

}  // namespace

bool IsSteering(Command command) {
  return command == Command::kCheckpoint || command == Command::kStop ||
         command == Command::kEvict || command == Command::kAdmit || command == Command::kUndrain;
}

// Renders the reply to `checkpoint` or `stop`: a row for each replica, and a summary. The command
// is complete if every replica that is able to save has done so, and there is at least one.
SteerOutcome DescribeSaves(Command command, const v1::SaveReply& reply) {
  Table table({{"REPLICA"}, {"HOST"}, {"STEP", Align::kRight}, {"CHECKPOINT"}});
  std::set<uint64_t> steps;
  int saved = 0;
  int unable = 0;
  for (const v1::ReplicaSave& save : reply.replicas()) {
    const bool has_saved = save.state() == v1::SAVE_STATE_SAVED;
    if (has_saved) ++saved;
    if (save.state() == v1::SAVE_STATE_UNABLE) ++unable;  // its trainer takes no such requests
    if (has_saved) steps.insert(save.step());
    // The shards of a sharded model are separate runs, so a replica of another run is named with
    // it.
    const std::string shard = save.run_id() == reply.run_id() ? "" : " of " + save.run_id();
    table.AddRow({save.name() + shard, save.host_name().empty() ? "-" : save.host_name(),
                  has_saved ? absl::StrCat(save.step()) : "-",
                  has_saved ? save.path() : "none: " + save.problem()});
  }
  const bool is_complete = saved > 0 && saved + unable == reply.replicas_size();
  std::string summary =
      absl::StrCat("run ", reply.run_id(), ": ", saved, " of ", reply.replicas_size(),
                   " replicas have ", command == Command::kStop ? "stopped and saved" : "saved");
  if (steps.size() == 1) absl::StrAppend(&summary, " step ", *steps.begin());
  if (steps.size() > 1)
    absl::StrAppend(&summary, " steps ", *steps.begin(), " to ", *steps.rbegin());
  if (command == Command::kStop && is_complete) {
    absl::StrAppend(&summary, DescribeResume(reply, *steps.rbegin()));
  }
  return {table.ToText() + CleanLine(summary), is_complete};
}

// Renders the reply to `evict`, `admit` or `undrain`: a line for each daemon, with the result or
// its problem.
SteerOutcome DescribeMachines(Command command, const v1::MachineReply& reply) {
  const char* result = " accepts trainers";
  if (command == Command::kEvict) result = " is evicted until you admit it";
  if (command == Command::kAdmit) result = " is admitted";
  SteerOutcome outcome{.text = "", .is_complete = true};
  for (const v1::SteeredNode& node : reply.nodes()) {
    const std::string name = absl::StrCat(node.host_name(), node.host_name().empty() ? "(" : " (",
                                          ShortId(node.node_id()), " at ", node.control_address());
    outcome.is_complete = outcome.is_complete && node.problem().empty();
    outcome.text +=
        CleanLine(absl::StrCat(name, ")", node.problem().empty() ? result : ": " + node.problem()));
  }
  return outcome;
}

absl::StatusOr<SteerOutcome> Steer(const CommandLine& line, MeshClient* client) {
  switch (line.command) {
    case Command::kCheckpoint:
      return OutcomeOf(line, client->Checkpoint(RequestForRun<v1::CheckpointRequest>(line)),
                       DescribeSaves);
    case Command::kStop: {
      auto request = RequestForRun<v1::StopRequest>(line);
      // With this flag, the stop waits until the script next writes a checkpoint of its own.
      request.set_at_next_save(line.at_next_save);
      return OutcomeOf(line, client->Stop(request), DescribeSaves);
    }
    case Command::kEvict:
      return OutcomeOf(line, client->Evict(RequestForMachine<v1::EvictRequest>(line)),
                       DescribeMachines);
    case Command::kAdmit:
      return OutcomeOf(line, client->Admit(RequestForMachine<v1::AdmitRequest>(line)),
                       DescribeMachines);
    // Only `undrain` is left, because the caller has checked IsSteering.
    default:
      return OutcomeOf(line, client->Undrain(RequestForMachine<v1::UndrainRequest>(line)),
                       DescribeMachines);
  }
}

}  // namespace weightmesh::ctl
