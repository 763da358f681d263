// How each snapshot is put together.
#include "daemon/core/node/operator_view.h"

#include <algorithm>
#include <map>
#include <memory>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "daemon/core/run/shares.h"
#include "daemon/core/run/sites.h"
#include "daemon/core/sync/run_scalars.h"

namespace weightmesh {

// --- topology ---

TopologySnapshot OperatorView::Topology(absl::Time now, absl::string_view run_id) const {
  TopologySnapshot topology;
  topology.self = context_.self().node_id;
  topology.nodes.push_back(NodeSnapshot{context_.self(), true, "", absl::ZeroDuration()});
  for (const auto& [node, peer] : context_.mesh().peers()) {
    topology.nodes.push_back(NodeSnapshot{
        peer.info, !peer.silent(), peer.silent() ? peer.silence->reason : "",
        peer.heard_at == absl::InfinitePast() ? absl::ZeroDuration() : now - peer.heard_at});
  }
  for (NodeSnapshot& node : topology.nodes) {
    NodeSteeringState standing = steering_.SteeringStateOf(node.info.node_id);
    node.host_name = std::move(standing.host_name);
    node.readiness = standing.readiness;
    node.is_evicted = steering_.IsEvicted(node.info.node_id);
  }
  for (const auto& [name, run] : runs_) {
    if (!run_id.empty() && name != run_id) continue;
    progress_.AddTraffic(*run, &topology.traffic);
    const std::string reason =
        run->started() ? WhySitesAreIgnored(*run, *run->ViewOf(Next(run->newest_round()))) : "";
    for (const auto& [replica, member] : run->members()) {
      topology.replicas.push_back(SnapshotOf(*run, member));
      topology.replicas.back().sites_ignored_reason = reason;
    }
  }
  return topology;
}

ReplicaSnapshot OperatorView::SnapshotOf(const Run& run, const Member& member) const {
  const ReplicaId replica_id = member.info.replica_id;
  ReplicaSnapshot snapshot;
  snapshot.run_id = run.run_id();
  snapshot.info = member.info;
  snapshot.node = member.node;
  const auto rank = run.started() ? run.view().RankOf(replica_id) : std::nullopt;
  snapshot.rank = rank.has_value() ? static_cast<int32_t>(*rank) : -1;
  snapshot.reachable = context_.HasPath(member);
  snapshot.trainer = steering_.RowOf(member).value_or(TrainerRow{}).status;
  if (IsPresent(member)) {
    snapshot.share_period = SharePeriod(member.info.share.halvings, run.founding().segments);
    snapshot.share_reason = DescribeShare(run, member.info.share);
  }
  if (!IsLive(member.info.state) || member.host_gone)
    snapshot.info.global_part.owned_parameters = 0;
  for (const auto& [attach, replica] : replicas_) {
    if (replica->replica() != replica_id || !replicas_.IsNewestLife(*replica)) continue;
    snapshot.info.published_round = replica->published_round();
    snapshot.info.mixed_round = replica->mixed_round();
  }
  return snapshot;
}

// --- statistics ---

// The share of the daemons with replicas of the run that have reported the same view as this one.
double OperatorView::ViewAgreement(const Run& run) const {
  std::map<NodeId, bool> agrees;
  for (const auto& [replica, member] : run.members()) {
    if (member.node.IsZero()) continue;
    if (member.node == context_.self().node_id) {
      agrees[member.node] = true;
      continue;
    }
    if (!context_.HasPath(member)) continue;  // a dead daemon does not disagree
    const auto report = run.reports().find(member.node);
    agrees[member.node] = report != run.reports().end() && run.started() &&
                          report->second.view_digest == run.view().digest();
  }
  const auto count =
      std::count_if(agrees.begin(), agrees.end(), [](const auto& entry) { return entry.second; });
  return agrees.empty() ? 1.0 : static_cast<double>(count) / static_cast<double>(agrees.size());
}

std::vector<ReplicaStatsSnapshot> OperatorView::Stats(absl::string_view run_id) const {
  std::vector<ReplicaStatsSnapshot> all;
  for (const auto& [attach, replica] : replicas_) {
    Run& run = replica->run();
    if (!run_id.empty() && run.run_id() != run_id) continue;
    const Member* member = run.Find(replica->replica());
    if (member == nullptr || !replicas_.IsNewestLife(*replica)) continue;
    ReplicaStatsSnapshot snapshot;
    snapshot.run_id = run.run_id();
    snapshot.attach = attach;
    snapshot.info = member->info;
    snapshot.info.state = replica->state();
    if (!IsLive(replica->state())) snapshot.info.global_part.owned_parameters = 0;
    snapshot.info.published_round = replica->published_round();
    snapshot.info.mixed_round = replica->mixed_round();
    snapshot.statistics = replica->statistics();
    snapshot.shortfall = replica->ShortfallText();
    snapshot.trainer = steering_.RowOf(*member).value_or(TrainerRow{}).status;
    snapshot.share_period = SharePeriod(member->info.share.halvings, run.founding().segments);
    for (uint32_t number = 0; number < run.roster_size(); ++number) {
      snapshot.source_names.push_back(run.MemberAt(number).info.name);
      snapshot.source_ids.push_back(run.MemberAt(number).info.replica_id);
    }
    snapshot.statistics.sources.resize(run.roster_size());
    snapshot.consensus_distance_is_bound = !run.source_is_uniform();
    snapshot.view_agreement = ViewAgreement(run);
    all.push_back(std::move(snapshot));
  }
  return all;
}

// --- runs ---

std::vector<RunSnapshot> OperatorView::Runs() const {
  std::vector<RunSnapshot> all;
  for (const auto& [name, run] : runs_) all.push_back(SnapshotOf(*run));
  return all;
}

RunSnapshot OperatorView::SnapshotOf(const Run& run) const {
  RunSnapshot snapshot;
  snapshot.run_id = run.run_id();
  snapshot.founding = run.founding();
  snapshot.started = run.started();
  snapshot.phase = progress_.PhaseOf(run);
  snapshot.newest_round = run.newest_round();
  snapshot.times = DeriveTimes(run.config(), absl::ZeroDuration());
  snapshot.scalars = MeanScalars(context_, run);
  for (const auto& [replica, member] : run.members()) {
    ++snapshot.replicas;
    if (member.node == context_.self().node_id) ++snapshot.local_replicas;
    if (context_.IsReachable(member)) ++snapshot.live_replicas;
  }
  for (const auto& [attach, replica] : replicas_) {
    if (&replica->run() == &run && !replica->gone()) snapshot.times = replica->Times();
  }
  return snapshot;
}

absl::StatusOr<ScheduleSnapshot> OperatorView::ScheduleOf(absl::string_view run_id, Round round,
                                                          SegmentId segment) const {
  Run* run = runs_.Find(run_id);
  if (run == nullptr) return absl::NotFoundError(absl::StrCat("no run named ", run_id, " here"));
  if (!run->started()) {
    return absl::FailedPreconditionError(
        absl::StrCat("run ", run_id, " has not started: its view is not fixed yet"));
  }
  if (run->config().has_global_model()) {
    return absl::FailedPreconditionError(
        absl::StrCat("run ", run_id,
                     " keeps a global model, so its weights follow no schedule; `weightmeshctl "
                     "topology` shows the owners"));
  }
  if (Value(segment) >= run->founding().segments) {
    return absl::OutOfRangeError(absl::StrCat("run ", run_id, " has segments 0 to ",
                                              run->founding().segments - 1, ", not ",
                                              Value(segment)));
  }
  const Round first = Next(run->founding().start_round);
  ScheduleSnapshot snapshot;
  snapshot.schedule = run->config().schedule;
  snapshot.round = round == kNoRound ? std::max(first, run->newest_round()) : round;
  const std::shared_ptr<const RoundView> view = run->ViewOf(snapshot.round);
  for (uint32_t rank = 0; rank < view->size(); ++rank) {
    const uint32_t number = view->NumberOf(rank);
    const ReplicaInfo& reader = run->MemberAt(number).info;
    for (uint32_t nth = 0; nth < run->PeersIn(*view); ++nth) {
      const Partners partners = run->PartnersOf(*view, snapshot.round, segment, number, nth);
      const ReplicaInfo& source = run->MemberAt(partners.source).info;
      snapshot.assignments.push_back(
          AssignmentSnapshot{reader.replica_id, reader.name, source.replica_id, source.name});
    }
  }
  return snapshot;
}

}  // namespace weightmesh
