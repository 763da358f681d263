// The fields of MeshService's messages, which are only written. field_map.h explains the notation.
#pragma once

#include "daemon/control/convert/peer_maps.h"
#include "daemon/control/mesh/convert_mesh.h"

namespace weightmesh {

// Enums are converted by a cast, so their values must match.
static_assert(std::to_underlying(RunPhase::kCrashed) == v1::RUN_PHASE_CRASHED);
static_assert(std::to_underlying(SaveState::kLost) == v1::SAVE_STATE_LOST);
static_assert(Bottleneck::kKinds == v1::BottleneckKind_ARRAYSIZE);

// --- Topology, runs and schedules ---

WEIGHTMESH_MAP(NodeInfo, v1::NodeDetails, FIELD(node_id), FIELD(session), FIELD(control_address),
               FIELD(version))
WEIGHTMESH_MAP(NodeSnapshot, v1::Node, FIELD(info), FIELD(reachable),
               FIELD(unreachable_reason, kReasonBytesMax), FIELD_AT(silent, silent_ms),
               FIELD(host_name), FIELD(readiness), FIELD(is_evicted))
WEIGHTMESH_MAP(ReplicaInfo, v1::ReplicaDetails, WEIGHTMESH_SHOWN_REPLICA_FIELDS)
WEIGHTMESH_MAP(ReplicaSnapshot, v1::Replica, FIELD(run_id), FIELD(info), FIELD_AT(node, node_id),
               FIELD(rank), FIELD(reachable), FIELD(sites_ignored_reason), FIELD(share_period),
               FIELD(share_reason), FIELD(trainer))
WEIGHTMESH_MAP(TopologySnapshot, v1::Topology, FIELD(self), FIELD(nodes), FIELD(replicas))
WEIGHTMESH_MAP(ReplicaKey, v1::ReplicaKey, FIELD(run_id), FIELD(replica_id))
WEIGHTMESH_MAP(TopologyChange, v1::TopologyChange, FIELD(nodes), FIELD(nodes_removed),
               FIELD(replicas), FIELD(replicas_removed))
WEIGHTMESH_MAP(FoundingRecord, v1::FoundingDetails, FIELD(config), FIELD(schema_digest),
               FIELD(weights_digest), FIELD(start_round), FIELD(parameters), FIELD(segments))
WEIGHTMESH_MAP(RunSnapshot, v1::Run, FIELD(run_id), FIELD(founding),
               FIELD_AT(founding.config.has_global_model(), has_global_model), FIELD(started),
               FIELD(phase), FIELD(newest_round), FIELD(replicas), FIELD(local_replicas),
               FIELD(live_replicas))
WEIGHTMESH_MAP(RunSnapshot, v1::DerivedTimes, FIELD(run_id),
               FIELD_AT(times.round_deadline, round_deadline_ms),
               FIELD_AT(times.probe_timeout, probe_timeout_ms),
               FIELD_AT(times.overlap_grace, overlap_grace_ms),
               FIELD_AT(times.publish_wait, publish_wait_ms))
WEIGHTMESH_MAP(AssignmentSnapshot, v1::Assignment, FIELD(reader), FIELD(reader_name), FIELD(source),
               FIELD(source_name))
WEIGHTMESH_MAP(ScheduleSnapshot, v1::ScheduleTable, FIELD(round), FIELD(schedule),
               FIELD(assignments))

// --- Progress ---

WEIGHTMESH_MAP(Bottleneck, v1::Bottleneck, FIELD(kind), FIELD_AT(node, node_id), FIELD(machine),
               FIELD(finding), FIELD(cure), FIELD(is_stall), FIELD(is_awaited))
WEIGHTMESH_MAP(Incident, v1::Incident, FIELD(bottleneck), FIELD(seconds), FIELD(is_current))
WEIGHTMESH_MAP(LostMachine, v1::LostMachine, FIELD_AT(node, node_id), FIELD(machine), FIELD(step),
               FIELD(is_back), FIELD(finding))
WEIGHTMESH_MAP(MachineProgress, v1::MachineProgress, FIELD_AT(node, node_id), FIELD(name),
               FIELD(live_replicas), FIELD(steps), FIELD(training_share), FIELD(steps_per_second),
               FIELD(wait_share), FIELD(owned_share), FIELD(bytes_sent),
               FIELD_AT(send_rate, send_bytes_per_second),
               FIELD_AT(receive_rate, receive_bytes_per_second))
WEIGHTMESH_MAP(LossPoint, v1::LossPoint, FIELD(step), FIELD(loss))
WEIGHTMESH_MAP(CheckpointSafety, v1::CheckpointSafety, FIELD(step), FIELD(machines),
               FIELD(safe_step), FIELD(finding))
WEIGHTMESH_MAP(SampleReport, v1::SampleCounts, FIELD_AT(counts.read, read),
               FIELD_AT(counts.repeated, repeated), FIELD_AT(counts.unread, skipped),
               FIELD(finding))
WEIGHTMESH_MAP(RunProgress, v1::RunProgress, FIELD(run_id), FIELD(phase), FIELD(step),
               FIELD(run_steps), FIELD(steps_per_second), FIELD(seconds_left), FIELD(local_steps),
               FIELD(seconds), FIELD(loss), FIELD(bottleneck), FIELD(usual_bottleneck),
               FIELD(machines), FIELD(incidents), FIELD(lost_machines), FIELD(checkpoint),
               FIELD(samples), FIELD(curve))

// --- Links and statistics ---

WEIGHTMESH_MAP(LinkStatistics, v1::Link, FIELD(bytes_received), FIELD(bytes_sent),
               FIELD(pulls_landed), FIELD(sends_ended), FIELD(failures), FIELD(cuts),
               FIELD(pull_time_us))
WEIGHTMESH_MAP(SnapshotPlaceReport, v1::SnapshotPlace, FIELD(run_id), FIELD(replica_name),
               FIELD(memory), FIELD(reason))
WEIGHTMESH_MAP(LinksReport, v1::LinkList, FIELD(control_calls), FIELD(control_bytes_sent),
               FIELD(control_bytes_received), FIELD(unused_rdma), FIELD(snapshots))
WEIGHTMESH_MAP(ReplicaStatistics, v1::ReplicaStats, FIELD(rounds_published),
               FIELD(publishes_skipped), FIELD(rounds_collected), FIELD(redirects),
               FIELD(bytes_received), FIELD(bytes_sent), FIELD(segments_read), FIELD(requests_late),
               FIELD(segments_published), FIELD(pull_time_us), FIELD(round_time_us),
               FIELD(staleness), FIELD(consensus_distance))
WEIGHTMESH_MAP(ReportedScalar, v1::Scalar, FIELD(name, control_page::kScalarNameBytesMax),
               FIELD(value))
WEIGHTMESH_MAP(ReplicaStatsReport, v1::ReplicaStats, FIELD_AT(snapshot.run_id, run_id),
               FIELD_AT(snapshot.info.replica_id, replica_id), FIELD_AT(snapshot.info.name, name),
               FIELD_AT(snapshot.info.state, state), FIELD_AT(snapshot.info.published_round, round),
               FIELD_AT(snapshot.info.record.step, step),
               FIELD_AT(snapshot.info.global_part, global_part),
               FIELD_AT(snapshot.consensus_distance_is_bound, consensus_distance_is_bound),
               FIELD_AT(snapshot.view_agreement, view_agreement),
               FIELD_AT(snapshot.shortfall, shortfall), FIELD(scalars), FIELD(snapshot_memory),
               FIELD(snapshot_memory_reason))
WEIGHTMESH_MAP(RunScalar, v1::RunScalar, FIELD(name), FIELD(mean), FIELD(replicas))
WEIGHTMESH_MAP(StatsReport, v1::Stats, FIELD_AT(node, node_id), FIELD_AT(uptime, uptime_ms),
               FIELD(answers_unasked), FIELD(nodes_lost))

// --- The replies to an operator's actions ---

WEIGHTMESH_MAP(ReplicaSave, v1::ReplicaSave, FIELD(run_id), FIELD(name), FIELD_AT(node, node_id),
               FIELD(host_name), FIELD(state), FIELD(step), FIELD(path), FIELD(problem),
               FIELD_AT(resume_step.has_value(), is_weights_only), FIELD(resume_step))
WEIGHTMESH_MAP(SteerResult, v1::SaveReply, FIELD(run_id), FIELD(replicas))
WEIGHTMESH_MAP(SteeredNode, v1::SteeredNode, FIELD_AT(node, node_id), FIELD(host_name),
               FIELD(control_address), FIELD(problem))
WEIGHTMESH_MAP(SteerResult, v1::MachineReply, FIELD(nodes))

}  // namespace weightmesh
