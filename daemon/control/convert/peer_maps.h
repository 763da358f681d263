// The fields of the messages between daemons, and between a daemon and its launcher. field_map.h
// explains the notation. What must be refused and not just cut, the callers of Decode check.
#pragma once

#include "daemon/control/base/message_limits.h"
#include "daemon/control/convert/field_map.h"
#include "daemon/control/convert/indirect_probe.h"
#include "daemon/control/convert/schema_part.h"
#include "daemon/core/messages/member_message.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/steering.h"

namespace weightmesh {

// Enums are converted by a cast, so their values must match.
static_assert(std::to_underlying(ScheduleKind::kExponential) == v1::SCHEDULE_EXPONENTIAL);
static_assert(std::to_underlying(Mode::kAsync) == v1::MODE_ASYNC);
static_assert(std::to_underlying(WireFormat::kMod4) == v1::WIRE_FORMAT_MOD4);
static_assert(std::to_underlying(attach::Engine::kGlobal) == v1::ENGINE_GLOBAL);
static_assert(std::to_underlying(ReplicaState::kDraining) == v1::REPLICA_STATE_DRAINING);
static_assert(std::to_underlying(swim::MemberState::kLeft) == v1::MEMBER_STATE_LEFT);
static_assert(std::to_underlying(Readiness::kEnding) == v1::READINESS_ENDING);
static_assert(std::to_underlying(OrderKind::kUndrain) == v1::ORDER_KIND_UNDRAIN);

WEIGHTMESH_MAP(NodeId, v1::Id, FIELD(high), FIELD(low))
WEIGHTMESH_MAP(ReplicaId, v1::Id, FIELD(high), FIELD(low))
WEIGHTMESH_MAP(Digest, v1::Id, FIELD(high), FIELD(low))
WEIGHTMESH_MAP(NodeInfo, v1::NodeInfo, FIELD(node_id), FIELD(session), FIELD(control_address),
               FIELD(version))

// --- Runs and their replicas ---

WEIGHTMESH_MAP(RunConfig, v1::RunConfig, FIELD(seed), FIELD(schedule), FIELD(mode), FIELD(wire),
               FIELD(alpha), FIELD_AT(round_deadline, round_deadline_ms), FIELD(replicas_min),
               FIELD(staleness_rounds_max), FIELD(replicas_max), FIELD(peers), FIELD(counts_steps),
               FIELD(settings), FIELD(is_transfer), FIELD(fragments), FIELD(engine))
WEIGHTMESH_MAP(FoundingRecord, v1::FoundingRecord, FIELD(config, kByHand), FIELD(schema_digest),
               FIELD(weights_digest), FIELD(start_round), FIELD(parameters), FIELD(segments))
WEIGHTMESH_MAP(LinkShare, v1::LinkShare, FIELD(halvings), FIELD(halvings_before),
               FIELD_AT(from, from_round), FIELD(peak_rate), FIELD(mean_rate), FIELD(measured_from),
               FIELD(receive_rate), FIELD(send_rate), FIELD(usual_rate), FIELD(is_too_slow))
WEIGHTMESH_MAP(ConsensusCall, v1::ConsensusCall, FIELD(state), FIELD(step), FIELD(outdated_at),
               FIELD(is_at_stop), FIELD(is_repeat), FIELD(attempt), FIELD(tree_key))
WEIGHTMESH_MAP(Attendance, v1::Attendance, FIELD_AT(time_to_stop, time_to_stop_ms), FIELD(is_new),
               FIELD(is_ahead), FIELD(agreed_round), FIELD(agreed_step), FIELD(call))
WEIGHTMESH_MAP(mail::Report, v1::GlobalPart, FIELD(parameters), FIELD(owned_parameters),
               FIELD(updates), FIELD(late_updates), FIELD(repairs), FIELD(local_steps), FIELD(bits),
               FIELD(is_left_out), FIELD(regime))
WEIGHTMESH_MAP(ReportedScalar, v1::ReportedNumber, FIELD(name), FIELD(value))

// A pace is only shown to operators. So a value that is out of range or NaN is cut, not refused.
WEIGHTMESH_MAP(DdpRanks, v1::Pace::Ranks, FIELD(first), FIELD(count),
               FIELD(step_seconds, kPaceNumberMax), FIELD(have_timed_out), FIELD(stored_step),
               FIELD_AT(samples.read, samples_read), FIELD_AT(samples.repeated, samples_repeated),
               FIELD_AT(samples.unread, samples_unread))
WEIGHTMESH_MAP(LinkLoad, v1::Pace::LinkLoad, FIELD(busy_share, 1), FIELD(awaited_share, 1),
               FIELD(best_rate, kPaceNumberMax), FIELD(slow_node))
WEIGHTMESH_MAP(Pace, v1::Pace, FIELD(steps), FIELD(bytes_sent), FIELD(run_step), FIELD(has_failed),
               FIELD(idle_seconds), FIELD(steps_per_second, kPaceNumberMax), FIELD(wait_share, 1),
               FIELD(encoding_share, 1), FIELD(collective_share, 1), FIELD(owner_share, 1),
               FIELD(local_steps, kPaceNumberMax), FIELD(encoding_steps, kPaceNumberMax),
               FIELD(cap_steps, kPaceNumberMax), FIELD(loss), FIELD(send_rate, kPaceNumberMax),
               FIELD(receive_rate, kPaceNumberMax), FIELD(best_link_rate, kPaceNumberMax),
               FIELD(slow_node), FIELD(sources), FIELD(view), FIELD(is_starved), FIELD(activity),
               FIELD(activity_seconds), FIELD(ranks), FIELD(link_load))

// The fields that operators see, too.
#define WEIGHTMESH_SHOWN_REPLICA_FIELDS                                                     \
  FIELD(replica_id), FIELD(name), FIELD(state), FIELD(published_round), FIELD(mixed_round), \
      FIELD_AT(record.step, step), FIELD(life), FIELD(active_from), FIELD(left_at),         \
      FIELD(content_at), FIELD(stops_after), FIELD(consensus_distance), FIELD(site),        \
      FIELD_AT(site_traffic.from_own_site, bytes_from_own_site),                            \
      FIELD_AT(site_traffic.from_other_sites, bytes_from_other_sites),                      \
      FIELD_AT(site_traffic.to_other_sites, bytes_to_other_sites), FIELD(global_part)
WEIGHTMESH_MAP(ReplicaInfo, v1::ReplicaInfo, WEIGHTMESH_SHOWN_REPLICA_FIELDS, FIELD(ready_from),
               FIELD(tree_ended_at), FIELD(gossips_in), FIELD(tree_hash), FIELD(tree_beats),
               FIELD(weights_tag), FIELD(copies), FIELD(first_step), FIELD(is_foreign),
               FIELD(is_outdated), FIELD(attendance), FIELD(pace), FIELD(takes_shares),
               FIELD(share), FIELD(uniform_from), FIELD_AT(record.lineage, lineage),
               FIELD_AT(record.round, step_round), FIELD_AT(record.previous_step, previous_step),
               FIELD_AT(record.marks, marks, kByHand), FIELD(scalars, kByHand))
WEIGHTMESH_MAP(RunState, v1::RunState, FIELD(run_id), FIELD(founding, kByHand), FIELD(started),
               FIELD(ended), FIELD(crowded), FIELD(origin), FIELD(holders),
               FIELD(founders, kByHand), FIELD_AT(SentFoundersDigest(), founders_digest, kByHand),
               FIELD(waiting_digest), FIELD(view_digest), FIELD(newest_round),
               FIELD_AT(round_time, round_time_us), FIELD_AT(age, age_ms, kRunAgeMax),
               FIELD(replicas, kByHand), FIELD(gone, kByHand))
WEIGHTMESH_MAP(attach::Tensor, v1::SchemaTensor, FIELD(name), FIELD(data_type), FIELD(shape),
               FIELD(kind), FIELD(tied_to))
WEIGHTMESH_MAP(SchemaPart, v1::SchemaPart, FIELD(tensors), FIELD_AT(bounds, segment_bounds),
               FIELD(tensors_count), FIELD(bounds_count))
WEIGHTMESH_MAP(SchemaQuery, v1::SchemaRequest, FIELD(self), FIELD(run_id),
               FIELD_AT(digest, schema_digest), FIELD(first_tensor), FIELD(first_bound))
WEIGHTMESH_MAP(TransferMember, v1::TransferMember, FIELD(key), FIELD(attach), FIELD(name),
               FIELD(site), FIELD(rank), FIELD(transfer_id), FIELD(invitee), FIELD(is_for_weights),
               FIELD(stage), FIELD(group), FIELD_AT(differences.wanted, wanted),
               FIELD_AT(differences.ignored, ignored))

// --- Jobs of `weightmesh run` ---

WEIGHTMESH_MAP(JobRecord, v1::JobRecord, FIELD(machine), FIELD(opens), FIELD(trainers),
               FIELD(has_trained), FIELD(id), FIELD(first_node), FIELD(replicas),
               FIELD(runs, kJobRunsMax), FIELD(ends_at), FIELD(finished, kFinishedMachinesMax),
               FIELD(first_node_has_finished), FIELD(failure, kFailureBytesMax),
               FIELD(failed_machine), FIELD_AT(failure_age, failure_age_ms, kRunAgeMax))
WEIGHTMESH_MAP(JobState, v1::JobState, FIELD(record), FIELD(has_met), FIELD(awaits_next_job),
               FIELD(is_over), FIELD(has_refused), FIELD(first_node_is_lost), FIELD(awaits_lost),
               FIELD(hopeless), FIELD(is_stopped), FIELD(is_evicted))
WEIGHTMESH_MAP(Launch, v1::Launch, FIELD(machine), FIELD(opens), FIELD(replicas), FIELD(is_fixed),
               FIELD(may_return), FIELD(trainers), FIELD(trainers_finished), FIELD(has_finished),
               FIELD(failure, kFailureBytesMax), FIELD(known))

// --- An operator's actions. Times travel as ages, because clocks need not agree. ---

WEIGHTMESH_MAP(TrainerStatus, v1::TrainerStatus, FIELD(is_steerable), FIELD(stops),
               FIELD(run_steps), FIELD(local_steps),
               FIELD(checkpoint_path, steering::kPathBytesMax), FIELD(checkpoint_step),
               FIELD_AT(checkpoint_age, checkpoint_age_ms, kRunAgeMax),
               FIELD(checkpoint_error, steering::kErrorBytesMax),
               FIELD_AT(resume_step.has_value(), is_weights_only, kByHand),
               FIELD(resume_step, kByHand), FIELD(stops_at_next_save))
WEIGHTMESH_MAP(TrainerRow, v1::TrainerRow, FIELD_AT(replica.high, replica_high),
               FIELD_AT(replica.low, replica_low), FIELD(status), FIELD(has_stopped),
               FIELD(answered, kOrdersMax))
WEIGHTMESH_MAP(Order, v1::Order, FIELD(id), FIELD(kind), FIELD(run_id, kRunIdInSyncBytesMax),
               FIELD_AT(target.high, target_high), FIELD_AT(target.low, target_low),
               FIELD_AT(origin.high, origin_high), FIELD_AT(origin.low, origin_low),
               FIELD_AT(age, age_ms, kRunAgeMax), FIELD(at_next_save),
               FIELD_AT(prolonged, prolonged_ms))
WEIGHTMESH_MAP(Eviction, v1::Eviction, FIELD_AT(node.high, node_high), FIELD_AT(node.low, node_low),
               FIELD(machine), FIELD(host_name, kHostNameBytesMax),
               FIELD(control_address, kControlAddressBytesMax), FIELD(version))
WEIGHTMESH_MAP(SteeringRecord, v1::SteeringRecord, FIELD(host_name, kHostNameBytesMax),
               FIELD(readiness), FIELD(is_evicted), FIELD(trainers, kReplicasPerSenderMax),
               FIELD(orders, kOrdersMax), FIELD(evictions, kByHand))

// --- Syncs and the membership protocol ---

WEIGHTMESH_MAP(SyncMessage, v1::SyncMessage, FIELD(self), FIELD(sequence),
               FIELD(generation, kGenerationMax), FIELD(your_generation, kGenerationMax),
               FIELD(meant_for), FIELD_AT(uptime, uptime_ms),
               FIELD_AT(hints.asks_to_wait, asks_to_wait), FIELD_AT(hints.relays, relays),
               FIELD(job), FIELD(steering, kByHand), FIELD(transfers, kReplicasPerSenderMax),
               FIELD(runs, kByHand))
WEIGHTMESH_MAP(swim::MemberUpdate, v1::MemberUpdate, FIELD(node), FIELD(incarnation), FIELD(state),
               FIELD(accusers), FIELD(record_version), FIELD(record))
WEIGHTMESH_MAP(swim::Message, v1::GossipMessage, FIELD_AT(from, self), FIELD_AT(uptime, uptime_ms),
               FIELD(generation, kGenerationMax), FIELD(incarnation), FIELD(digest), FIELD(whole),
               FIELD(wants_whole), FIELD(meant_for), FIELD(updates, kByHand))
WEIGHTMESH_MAP(IndirectProbeQuery, v1::IndirectProbeRequest, FIELD(message, kByHand), FIELD(target),
               FIELD_AT(timeout, timeout_ms))
WEIGHTMESH_MAP(IndirectProbeResult, v1::IndirectProbeReply, FIELD(message, kByHand), FIELD(ack))

// --- The collectives of `weightmesh run --ddp` ---

WEIGHTMESH_MAP(collective::Key, v1::GatherKey, FIELD(count), FIELD(purpose), FIELD(step))
WEIGHTMESH_MAP(collective::MemberPosition, v1::MemberPosition, FIELD(world), FIELD(id),
               FIELD(connections), FIELD(machines), FIELD(machines_min), FIELD(machines_max),
               FIELD(machines_needed), FIELD(last_generation), FIELD(keeps_size),
               FIELD(is_joinable), FIELD(vacancies), FIELD(node_rank), FIELD(generation),
               FIELD(tenure), FIELD(first_barrier), FIELD(count), FIELD(step),
               FIELD(reached_barrier))
WEIGHTMESH_MAP(collective::Wait, v1::MemberStatus::Wait, FIELD(key), FIELD(passed_barrier),
               FIELD(arbiter), FIELD(lacks))
WEIGHTMESH_MAP(collective::MemberStatus, v1::MemberStatus, FIELD(position), FIELD(version),
               FIELD(name, collective::kNameBytesMax), FIELD(loop),
               FIELD(step_us, collective::kCountMax), FIELD(awaited_barrier), FIELD(hangs),
               FIELD(has_finished), FIELD(has_left), FIELD(waits), FIELD(first_rank), FIELD(ranks),
               FIELD(saved_step), FIELD(stored_step), FIELD(offered_step), FIELD(was_signalled),
               FIELD(has_succeeded), FIELD(keeps_going), FIELD(lost_rank), FIELD(deals),
               FIELD_AT(work.dealt_step, dealt_step), FIELD_AT(work.synced_step, synced_step),
               FIELD(dropped))
WEIGHTMESH_MAP(collective::Piece, v1::MemberNote::Piece, FIELD(key), FIELD(node_rank),
               FIELD(value_bytes), FIELD(index))
WEIGHTMESH_MAP(collective::Decision, v1::MemberNote::Decision, FIELD(key), FIELD(node_ranks))
WEIGHTMESH_MAP(collective::Grant, v1::MemberNote::Grant, FIELD(node_rank), FIELD(tenure),
               FIELD(is_late), FIELD(present), FIELD(join_info))
WEIGHTMESH_MAP(collective::MemberMessage, v1::MemberMessage, FIELD(self), FIELD(meant_for),
               FIELD(to), FIELD(status))

}  // namespace weightmesh
