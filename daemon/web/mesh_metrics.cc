// Tables of the counters and gauges of a kind.
#include "daemon/web/mesh_metrics.h"

#include <cstdint>
#include <map>
#include <numeric>
#include <set>
#include <string>

#include "absl/strings/ascii.h"
#include "daemon/control/mesh/convert_mesh.h"
#include "daemon/core/base/clean_text.h"
#include "proto/control_page.h"

namespace weightmesh {
namespace {

// --- replicas ---

struct ReplicaMetric {
  const char* name;
  const char* type;
  const char* help;
  double (*value)(const ReplicaStatsSnapshot& replica);
};

template <auto field>
double Statistic(const ReplicaStatsSnapshot& replica) {
  return static_cast<double>(replica.statistics.*field);
}

const ReplicaMetric kReplicaMetrics[] = {
    {"weightmesh_replica_round", "gauge", "Newest published round of the replica.",
     [](const ReplicaStatsSnapshot& r) {
       return static_cast<double>(Value(r.info.published_round));
     }},
    {"weightmesh_replica_step", "gauge", "The trainer's step at that round; 0 if it tells none.",
     [](const ReplicaStatsSnapshot& r) { return static_cast<double>(r.info.record.step); }},
    {"weightmesh_rounds_published_total", "counter", "Published rounds.",
     Statistic<&ReplicaStatistics::rounds_published>},
    {"weightmesh_rounds_collected_total", "counter", "Collected rounds.",
     Statistic<&ReplicaStatistics::rounds_collected>},
    {"weightmesh_publishes_skipped_total", "counter",
     "Rounds that were not published because no slot was free.",
     Statistic<&ReplicaStatistics::publishes_skipped>},
    {"weightmesh_pull_redirects_total", "counter", "How often a pull was sent to another source.",
     Statistic<&ReplicaStatistics::redirects>},
    {"weightmesh_received_bytes_total", "counter", "Received bytes of segments.",
     Statistic<&ReplicaStatistics::bytes_received>},
    {"weightmesh_sent_bytes_total", "counter", "Sent bytes of segments.",
     Statistic<&ReplicaStatistics::bytes_sent>},
    {"weightmesh_segments_published_total", "counter", "Published snapshots of segments.",
     Statistic<&ReplicaStatistics::segments_published>},
    {"weightmesh_segments_read_total", "counter",
     "Published snapshots of segments that another replica has read.",
     Statistic<&ReplicaStatistics::segments_read>},
    {"weightmesh_consensus_distance", "gauge",
     "Estimate of (1/n) sum |x_i - mean|^2; average it over the replicas of a run.",
     Statistic<&ReplicaStatistics::consensus_distance>},
    {"weightmesh_view_agreement_ratio", "gauge",
     "Share of the run's reachable daemons that know the same replicas as this one.",
     [](const ReplicaStatsSnapshot& r) { return r.view_agreement; }},
    {"weightmesh_exchange_share_ratio", "gauge",
     "Share of the exchanges in which the replica takes part; below 1 on a slow link.",
     [](const ReplicaStatsSnapshot& r) { return 1.0 / r.share_period; }},
    {"weightmesh_shortfall", "gauge",
     "1 while little of the other replicas' weights arrives; weightmeshctl stats says why.",
     [](const ReplicaStatsSnapshot& r) { return r.shortfall.empty() ? 0.0 : 1.0; }},
};

template <auto field>
double OfGlobalPart(const ReplicaStatsSnapshot& replica) {
  return static_cast<double>(replica.info.global_part.*field);
}

// Only replicas with a global model have these.
const ReplicaMetric kGlobalMetrics[] = {
    {"weightmesh_owned_ratio", "gauge", "Share of the global model that the replica owns.",
     [](const ReplicaStatsSnapshot& r) {
       return OfGlobalPart<&mail::Report::owned_parameters>(r) /
              OfGlobalPart<&mail::Report::parameters>(r);
     }},
    {"weightmesh_left_out", "gauge", "1 while the replica is too slow to own segments.",
     OfGlobalPart<&mail::Report::is_left_out>},
    {"weightmesh_local_steps", "gauge", "Steps between two updates of a segment.",
     OfGlobalPart<&mail::Report::local_steps>},
    {"weightmesh_update_weight_bytes", "gauge", "Size of a weight in an update; 0.25 is 2 bits.",
     [](const ReplicaStatsSnapshot& r) { return r.info.global_part.bits / 8.0; }},
    {"weightmesh_updates_total", "counter", "Updates of segments that are in the global model.",
     OfGlobalPart<&mail::Report::updates>},
    {"weightmesh_updates_late_total", "counter", "Updates that have missed an exchange.",
     OfGlobalPart<&mail::Report::late_updates>},
    {"weightmesh_repairs_total", "counter", "Segments of the global model that were copied anew.",
     OfGlobalPart<&mail::Report::repairs>},
};

struct HistogramMetric {
  const char* name;
  const char* help;
  const Histogram ReplicaStatistics::*values;
  uint32_t first_bucket;
  uint32_t last_bucket;
  // How many units of the histogram make one unit of the metric: 1e6 for microseconds and seconds.
  double units;
  // Bucket k holds the values below 2^(k+1). For whole numbers its largest value is one less, so
  // this is 1. For times it is 0.
  double below_end;
};

// Times are whole microseconds, rounded down: so a bucket's end is its exact limit.
const HistogramMetric kHistograms[] = {
    {"weightmesh_pull_duration_seconds", "Time of a pull, from its request to its landing.",
     &ReplicaStatistics::pull_time_us, 7, 25, 1e6, 0},
    {"weightmesh_round_duration_seconds", "Time from one publish to the next.",
     &ReplicaStatistics::round_time_us, 7, 25, 1e6, 0},
    {"weightmesh_staleness_rounds", "Age of the mixed data; above 0 in mode async only.",
     &ReplicaStatistics::staleness, 0, 4, 1, 1},
};

MetricsText::Labels LabelsOf(const ReplicaStatsReport& replica) {
  return {{"run", replica.snapshot.run_id}, {"replica", replica.snapshot.info.name}};
}

// The labels, and one more.
MetricsText::Labels With(MetricsText::Labels labels, absl::string_view name,
                         absl::string_view value) {
  labels.emplace_back(name, value);
  return labels;
}

void AddHistogram(const HistogramMetric& metric, const ReplicaStatsReport& replica,
                  MetricsText* text) {
  const Histogram& histogram = replica.snapshot.statistics.*metric.values;
  std::vector<MetricsText::Bucket> buckets;
  uint64_t count = 0;
  for (uint32_t k = 0; k <= metric.last_bucket; ++k) {
    count += histogram.buckets[k];
    const double end = static_cast<double>(uint64_t{2} << k);
    if (k < metric.first_bucket) continue;
    buckets.push_back({(end - metric.below_end) / metric.units, static_cast<double>(count)});
  }
  text->Add(LabelsOf(replica), buckets, static_cast<double>(histogram.count),
            static_cast<double>(histogram.sum) / metric.units);
}

void AddPulls(const std::vector<ReplicaStatsReport>& replicas, MetricsText* text) {
  text->Begin("weightmesh_pulls_total", "counter", "Ended pulls by outcome.");
  for (const ReplicaStatsReport& replica : replicas) {
    for (uint32_t outcome = 1; outcome < kOutcomeCount; ++outcome) {
      const std::string name = absl::AsciiStrToLower(OutcomeName(static_cast<Outcome>(outcome)));
      text->Add(With(LabelsOf(replica), "outcome", name),
                static_cast<double>(replica.snapshot.statistics.pulls[outcome]));
    }
  }
}

// Two series with the same labels would make Prometheus refuse the whole page, so of two names that
// are equal after cleaning the first one counts.
void AddReported(const std::vector<ReplicaStatsReport>& replicas, MetricsText* text) {
  text->Begin("weightmesh_reported_value", "gauge", "Numbers that the trainer reports.");
  for (const ReplicaStatsReport& replica : replicas) {
    std::set<std::string> names;
    for (const ReportedScalar& scalar : replica.scalars) {
      const auto [name, is_new] =
          names.insert(CleanText(scalar.name, control_page::kScalarNameBytesMax));
      if (is_new) text->Add(With(LabelsOf(replica), "name", *name), scalar.value);
    }
  }
}

// --- links ---

struct LinkMetric {
  const char* name;
  const char* help;
  double (*value)(const LinkStatistics& link);
};

template <auto field>
double Statistic(const LinkStatistics& link) {
  return static_cast<double>(link.*field);
}

const LinkMetric kLinkMetrics[] = {
    {"weightmesh_link_received_bytes_total", "Bytes of segments received from that daemon.",
     Statistic<&LinkStatistics::bytes_received>},
    {"weightmesh_link_sent_bytes_total", "Bytes of segments sent to that daemon.",
     Statistic<&LinkStatistics::bytes_sent>},
    {"weightmesh_link_busy_seconds_total", "Time with a pull from that daemon, or a parcel to it.",
     [](const LinkStatistics& link) { return static_cast<double>(link.busy_us) / 1e6; }},
    {"weightmesh_link_failures_total", "How often the link broke.",
     Statistic<&LinkStatistics::failures>},
    {"weightmesh_link_cuts_total", "How often this daemon cut the link because a transfer hung.",
     Statistic<&LinkStatistics::cuts>},
    {"weightmesh_link_requests_refused_total",
     "Requests of that daemon for what it may not have, or what does not exist.",
     [](const LinkStatistics& link) {
       return std::accumulate(link.requests_refused.begin(), link.requests_refused.end(), 0.0);
     }},
};

}  // namespace

void AddReplicas(const std::vector<ReplicaStatsReport>& replicas, MetricsText* text) {
  text->Begin("weightmesh_replica_info", "gauge", "Always 1; a label is the replica's state.");
  for (const ReplicaStatsReport& replica : replicas) {
    text->Add(With(LabelsOf(replica), "state", ReplicaStateName(replica.snapshot.info.state)), 1);
  }
  for (const ReplicaMetric& metric : kReplicaMetrics) {
    text->Begin(metric.name, metric.type, metric.help);
    for (const ReplicaStatsReport& replica : replicas) {
      text->Add(LabelsOf(replica), metric.value(replica.snapshot));
    }
  }
  for (const ReplicaMetric& metric : kGlobalMetrics) {
    text->Begin(metric.name, metric.type, metric.help);
    for (const ReplicaStatsReport& replica : replicas) {
      if (replica.snapshot.info.global_part.parameters == 0) continue;
      text->Add(LabelsOf(replica), metric.value(replica.snapshot));
    }
  }
  text->Begin("weightmesh_checkpoint_timestamp_seconds", "gauge",
              "When the trainer last wrote a checkpoint, in Unix time; 0 if it has not yet.");
  for (const ReplicaStatsReport& replica : replicas) {
    const TrainerStatus& trainer = replica.snapshot.trainer;
    if (!trainer.is_steerable && trainer.checkpoint_path.empty()) continue;
    text->Add(LabelsOf(replica), static_cast<double>(absl::ToUnixSeconds(replica.checkpoint_at)));
  }
  AddPulls(replicas, text);
  for (const HistogramMetric& metric : kHistograms) {
    text->Begin(metric.name, "histogram", metric.help);
    for (const ReplicaStatsReport& replica : replicas) AddHistogram(metric, replica, text);
  }
  AddReported(replicas, text);
}

void AddLinks(const LinksReport& links, const TopologySnapshot& topology, MetricsText* text) {
  struct Row {
    const LinkSnapshot* link;
    std::string id;
    MetricsText::Labels labels;
  };
  std::vector<Row> rows;
  rows.reserve(links.links.size());  // labels point into the rows
  for (const LinkSnapshot& link : links.links) {
    if (link.peer.node_id == topology.self) continue;
    Row& row = rows.emplace_back(Row{&link, IdText(link.peer.node_id), {}});
    row.labels = {{"peer", link.peer.control_address}, {"peer_id", row.id}};
  }
  std::map<NodeId, const PathReport*> paths;
  for (const PathReport& path : links.paths) paths[path.peer] = &path;
  text->Begin("weightmesh_link_info", "gauge", "Always 1; labels tell how the link is made.");
  for (const Row& row : rows) {
    const auto path = paths.find(row.link->peer.node_id);
    if (path == paths.end() || path->second->transport.empty()) continue;
    text->Add(With(With(row.labels, "transport", path->second->transport), "device",
                   path->second->device),
              1);
  }
  std::set<NodeId> reachable;
  for (const NodeSnapshot& node : topology.nodes) {
    if (node.reachable) reachable.insert(node.info.node_id);
  }
  text->Begin("weightmesh_link_up", "gauge", "1 if that daemon answers.");
  for (const Row& row : rows) text->Add(row.labels, reachable.count(row.link->peer.node_id) > 0);
  for (const LinkMetric& metric : kLinkMetrics) {
    text->Begin(metric.name, "counter", metric.help);
    for (const Row& row : rows) text->Add(row.labels, metric.value(row.link->statistics));
  }
}

}  // namespace weightmesh
