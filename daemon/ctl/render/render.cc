// Topology, links, runs and configuration as text.
#include "daemon/ctl/render/render.h"

#include <map>

#include "absl/strings/str_cat.h"
#include "absl/time/time.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/ctl/render/table.h"
#include "daemon/ctl/render/units.h"
#include "google/protobuf/text_format.h"

namespace weightmesh::ctl {
namespace {

std::string Counted(int count, const char* one, const char* many) {
  return absl::StrCat(count, " ", count == 1 ? one : many);
}

std::string Reachability(const v1::Node& node, const std::string& self) {
  if (node.info().node_id() == self) return "this daemon";
  const std::string silent = FormatMicroseconds(1e3 * static_cast<double>(node.silent_ms()));
  if (node.reachable()) {
    return node.silent_ms() == 0 ? "reachable" : absl::StrCat("reachable, heard ", silent, " ago");
  }
  return absl::StrCat("unreachable for ", silent, ": ", node.unreachable_reason());
}

std::string NodeState(const v1::Node& node, const std::string& self) {
  std::string state = Reachability(node, self);
  if (node.is_evicted()) return "evicted, " + state;
  if (!node.reachable() || node.readiness() <= v1::READINESS_OPEN) return state;
  return absl::StrCat(EnumWord(v1::Readiness_Name(node.readiness()), "READINESS_"), ", ", state);
}

std::string OrDash(const std::string& text) { return text.empty() ? "-" : text; }

std::string LastCheckpoint(const v1::TrainerStatus& trainer) {
  if (!trainer.checkpoint_error().empty()) return "failed";
  if (trainer.checkpoint_path().empty()) return "-";
  return absl::StrCat("step ", trainer.checkpoint_step(), ", ",
                      FormatMicroseconds(1e3 * static_cast<double>(trainer.checkpoint_age_ms())),
                      " ago");
}

std::string StateWord(const v1::Replica& replica) {
  const std::string word =
      EnumWord(v1::ReplicaState_Name(replica.info().state()), "REPLICA_STATE_");
  const bool has_left = replica.info().state() == v1::REPLICA_STATE_LEFT;
  return replica.reachable() || has_left ? word : absl::StrCat(word, ", unreachable");
}

std::string RunStateWord(const v1::Run& run) {
  if (run.phase() > v1::RUN_PHASE_TRAINING)
    return EnumWord(v1::RunPhase_Name(run.phase()), "RUN_PHASE_");
  if (run.started()) return "started";
  return absl::StrCat("waiting: ", run.replicas(), " of ", run.founding().config().replicas_min());
}

std::string ScheduleText(const v1::RunConfig& config) {
  const std::string name = EnumWord(v1::Schedule_Name(config.schedule()), "SCHEDULE_");
  return config.peers() > 1 ? absl::StrCat(name, ", ", config.peers(), " peers") : name;
}

}  // namespace

std::string RenderTopology(const v1::Topology& topology) {
  const Column host{"HOST", Align::kLeft, /*is_optional=*/true};
  Table nodes({{"NODE"}, host, {"ADDRESS"}, {"VERSION"}, {"STATE"}});
  std::map<std::string, std::string> hosts;
  for (const v1::Node& node : topology.nodes()) {
    hosts[node.info().node_id()] = node.host_name();
    nodes.AddRow({ShortId(node.info().node_id()), OrDash(node.host_name()),
                  node.info().control_address(), node.info().version(),
                  NodeState(node, topology.self())});
  }
  Table replicas({{"RUN"},
                  {"RANK", Align::kRight},
                  {"REPLICA"},
                  {"NAME"},
                  {"NODE"},
                  host,
                  {"SITE", Align::kLeft, /*is_optional=*/true},
                  {"STATE"},
                  {"PUBLISHED", Align::kRight},
                  {"MIXED", Align::kRight},
                  {"STEP", Align::kRight, /*is_optional=*/true},
                  {"SHARE", Align::kRight, /*is_optional=*/true},
                  {"CHECKPOINT", Align::kLeft, /*is_optional=*/true}});
  std::string reasons;
  for (const v1::Replica& replica : topology.replicas()) {
    if (!replica.share_reason().empty()) {
      const std::string line = absl::StrCat("replica ", replica.info().name(), " of run ",
                                            replica.run_id(), ": ", replica.share_reason());
      absl::StrAppend(&reasons, CleanText(line, line.size()), "\n");
    }
    replicas.AddRow(
        {replica.run_id(), replica.rank() < 0 ? "-" : absl::StrCat(replica.rank()),
         ShortId(replica.info().replica_id()), replica.info().name(), ShortId(replica.node_id()),
         OrDash(hosts[replica.node_id()]), OrDash(replica.info().site()), StateWord(replica),
         absl::StrCat(replica.info().published_round()), absl::StrCat(replica.info().mixed_round()),
         replica.info().step() == 0 ? "-" : absl::StrCat(replica.info().step()),
         replica.share_period() > 1 ? absl::StrCat("1/", replica.share_period()) : "-",
         LastCheckpoint(replica.trainer())});
  }
  return absl::StrCat(Counted(topology.nodes_size(), "daemon", "daemons"), ", ",
                      Counted(topology.replicas_size(), "replica", "replicas"), ", as seen by ",
                      ShortId(topology.self()), "\n\n", nodes.ToText(), "\n", replicas.ToText(),
                      reasons, RenderOwners(topology), RenderTraffic(topology),
                      RenderSites(topology));
}

std::string RenderUnusedRdma(const v1::LinkList& links) {
  const std::string& advice = links.unused_rdma();
  return advice.empty() ? "" : absl::StrCat("\n", CleanText(advice, advice.size()), "\n");
}

std::string RenderLinks(const v1::LinkList& links) {
  Table table({{"NODE"},
               {"ADDRESS"},
               {"TRANSPORT"},
               {"DEVICE"},
               {"ENCRYPTED"},
               {"RECEIVED", Align::kRight},
               {"SENT", Align::kRight},
               {"PULLS", Align::kRight},
               {"SENDS", Align::kRight},
               {"PULL TIME", Align::kRight},
               {"GOODPUT", Align::kRight},
               {"FAILURES", Align::kRight},
               {"REFUSED", Align::kRight},
               {"WHY NOT FASTER"}});
  for (const v1::Link& link : links.links()) {
    const bool pulled = link.pull_time_us().count() > 0;
    const bool measured = link.goodput_bytes_per_second() > 0;
    table.AddRow({ShortId(link.node_id()), link.control_address(),
                  link.transport().empty() ? "not connected" : link.transport(), link.device(),
                  link.encrypted() ? "yes" : "no",
                  FormatBytes(static_cast<double>(link.bytes_received())),
                  FormatBytes(static_cast<double>(link.bytes_sent())),
                  absl::StrCat(link.pulls_landed()), absl::StrCat(link.sends_ended()),
                  pulled ? absl::StrCat("~", FormatMicroseconds(Median(link.pull_time_us()))) : "-",
                  measured ? absl::StrCat(FormatBytes(link.goodput_bytes_per_second()), "/s") : "-",
                  absl::StrCat(link.failures()),
                  absl::StrCat(link.frames_refused() + link.requests_refused()), link.reason()});
  }
  std::string text = table.ToText() + RenderUnusedRdma(links);
  if (links.control_calls() != 0) {
    absl::StrAppend(&text, "\ncontrol traffic: ", links.control_calls(), " calls, ",
                    FormatBytes(static_cast<double>(links.control_bytes_received())), " received, ",
                    FormatBytes(static_cast<double>(links.control_bytes_sent())), " sent\n");
  }
  if (links.snapshots().empty()) return text;
  Table snapshots({{"RUN"}, {"REPLICA"}, {"SNAPSHOTS IN"}, {"WHY"}});
  for (const v1::SnapshotPlace& place : links.snapshots()) {
    snapshots.AddRow({place.run_id(), place.replica_name(), place.memory(), place.reason()});
  }
  return absl::StrCat(text, "\n", snapshots.ToText());
}

// "lockstep", or with staleness_rounds_max "async 8".
std::string ModeText(const v1::RunConfig& config) {
  const std::string word = EnumWord(v1::Mode_Name(config.mode()), "MODE_");
  return config.mode() == v1::MODE_ASYNC ? absl::StrCat(word, " ", config.staleness_rounds_max())
                                         : word;
}

std::string RenderRuns(const v1::RunList& runs) {
  Table table({{"RUN"},
               {"STATE"},
               {"ROUND", Align::kRight},
               {"REPLICAS", Align::kRight},
               {"LIVE", Align::kRight},
               {"LOCAL", Align::kRight},
               {"SCHEDULE"},
               {"MODE"},
               {"WIRE"},
               {"ALPHA", Align::kRight},
               {"DEADLINE", Align::kRight},
               {"PARAMETERS", Align::kRight},
               {"SEGMENTS", Align::kRight},
               {"SEED", Align::kRight}});
  for (const v1::Run& run : runs.runs()) {
    const v1::RunConfig& config = run.founding().config();
    const auto of_gossip = [&run](const std::string& text) {
      return run.has_global_model() ? "-" : text;
    };
    table.AddRow({run.run_id(), RunStateWord(run), absl::StrCat(run.newest_round()),
                  absl::StrCat(run.replicas()), absl::StrCat(run.live_replicas()),
                  absl::StrCat(run.local_replicas()),
                  run.has_global_model() ? "global model" : ScheduleText(config),
                  of_gossip(ModeText(config)),
                  of_gossip(EnumWord(v1::WireFormat_Name(config.wire()), "WIRE_FORMAT_")),
                  of_gossip(FormatNumber(config.alpha())),
                  FormatMicroseconds(1e3 * static_cast<double>(config.round_deadline_ms())),
                  absl::StrCat(run.founding().parameters()),
                  of_gossip(absl::StrCat(run.founding().segments())), absl::StrCat(config.seed())});
  }
  return table.ToText();
}

std::string RenderEvent(const v1::Event& event) {
  const absl::Time at = absl::FromUnixMillis(static_cast<int64_t>(event.time_ms()));
  return absl::StrCat(absl::FormatTime("%Y-%m-%d %H:%M:%E3S", at, absl::LocalTimeZone()),
                      event.warning() ? "  warning  " : "           ",
                      CleanText(event.text(), event.text().size()), "\n");
}

std::string RenderEvents(const v1::EventList& events) {
  std::string text;
  if (events.events_lost() > 0) {
    absl::StrAppend(&text, "(", events.events_lost(), " earlier events were dropped)\n");
  }
  for (const v1::Event& event : events.events()) absl::StrAppend(&text, RenderEvent(event));
  return text.empty() ? "no events yet\n" : text;
}

std::string RenderConfig(const v1::EffectiveConfig& config) {
  std::string text = absl::StrCat("weightmeshd ", config.version(), "\n\n");
  std::string fields;
  google::protobuf::TextFormat::PrintToString(config.config(), &fields);
  absl::StrAppend(&text, fields, "\n");

  absl::StrAppend(&text, "when another daemon dies, this one knows it after ",
                  FormatMicroseconds(1e3 * config.detection_ms()), " (median)\n\n");
  Table settings({{"TRANSPORT SETTING"}, {"VALUE"}});
  const std::map<std::string, std::string> sorted(config.transport_settings().begin(),
                                                  config.transport_settings().end());
  for (const auto& [name, value] : sorted) settings.AddRow({name, value});

  Table times({{"RUN"},
               {"ROUND DEADLINE", Align::kRight},
               {"PROBE TIMEOUT", Align::kRight},
               {"OVERLAP GRACE", Align::kRight},
               {"PUBLISH WAIT", Align::kRight}});
  for (const v1::DerivedTimes& run : config.derived_times()) {
    times.AddRow({run.run_id(), FormatMicroseconds(1e3 * run.round_deadline_ms()),
                  FormatMicroseconds(1e3 * run.probe_timeout_ms()),
                  FormatMicroseconds(1e3 * run.overlap_grace_ms()),
                  FormatMicroseconds(1e3 * run.publish_wait_ms())});
  }
  return absl::StrCat(text, settings.ToText(), "\n", times.ToText());
}

}  // namespace weightmesh::ctl
