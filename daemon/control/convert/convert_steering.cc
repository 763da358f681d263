// Converts the messages about an operator's actions between the daemon's own structs and protobuf.
// Daemons send each other a SteeringRecord. It has the *orders* to checkpoint, stop or undrain, the
// *evictions* of machines, and a row with each local trainer's answers. The operator gets a
// SaveReply or a MachineReply.
//
// A daemon that is *drained* refuses trainers, and an undrain lifts that. Its Readiness says
// whether it accepts them. Times travel as ages, because the machines' clocks need not agree. Each
// 128-bit id travels as a high and a low half.
//
// What comes from a peer is not trusted: lists and texts are truncated to their limits, unprintable
// characters are removed, and unreadable rows are left out.
#include "daemon/control/convert/convert_steering.h"

#include <algorithm>
#include <cstdint>

#include "daemon/control/base/message_limits.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/steering.h"

namespace weightmesh {
namespace {

// Enums are converted by a cast, so their values must match.
static_assert(v1::READINESS_ENDING == static_cast<int>(Readiness::kEnding));
static_assert(v1::ORDER_KIND_UNDRAIN == static_cast<int>(OrderKind::kUndrain));
static_assert(v1::SAVE_STATE_LOST == static_cast<int>(SaveState::kLost));

// The limit keeps arithmetic with a peer's times finite.
absl::Duration AgeFromProto(uint64_t age_ms) {
  return std::min(absl::Milliseconds(static_cast<double>(age_ms)), kRunAgeMax);
}

uint64_t AgeToProto(absl::Duration age) {
  return static_cast<uint64_t>(std::max<int64_t>(0, absl::ToInt64Milliseconds(age)));
}

// `answered` lists the ids of the orders that the trainer has carried out or failed.
TrainerRow ReadTrainerRow(const v1::TrainerRow& proto) {
  const v1::TrainerStatus& status = proto.status();
  const int answers = std::min(proto.answered_size(), static_cast<int>(kOrdersMax));
  return {
      .replica = {proto.replica_high(), proto.replica_low()},
      // is_steerable: it obeys orders. stops: it was asked to stop.
      .status = {.is_steerable = status.is_steerable(),
                 .stops = status.stops(),
                 .run_steps = status.run_steps(),
                 .local_steps = status.local_steps(),
                 .checkpoint_path = CleanText(status.checkpoint_path(), steering::kPathBytesMax),
                 .checkpoint_step = status.checkpoint_step(),
                 .checkpoint_age = AgeFromProto(status.checkpoint_age_ms()),
                 .checkpoint_error = CleanText(status.checkpoint_error(), steering::kErrorBytesMax),
                 // If the checkpoint has only weights, a restart resumes from the script's own
                 // checkpoint of resume_step.
                 .resume_step =
                     status.is_weights_only() ? std::optional(status.resume_step()) : std::nullopt,
                 .stops_at_next_save = status.stops_at_next_save()},
      .has_stopped = proto.has_stopped(),  // it has saved for a stop
      .answered = {proto.answered().begin(), proto.answered().begin() + answers}};
}

// An order of an unknown kind, from newer software, is left out. `origin` is the daemon that the
// operator has called, and `target` the one to undrain. A stop `at_next_save` waits for the
// script's own next checkpoint. `prolonged` is the age up to which a trainer has waited for that,
// so it cannot exceed the order's age.
void ReadOrders(const v1::SteeringRecord& proto, SteeringRecord* record) {
  for (const v1::Order& order : proto.orders()) {
    if (record->orders.size() == kOrdersMax) return;
    if (order.kind() < v1::ORDER_KIND_CHECKPOINT || order.kind() > v1::ORDER_KIND_UNDRAIN) continue;
    record->orders.push_back(
        {.id = order.id(),
         .kind = static_cast<OrderKind>(order.kind()),
         .run_id = CleanText(order.run_id(), kRunIdInSyncBytesMax),
         .target = {order.target_high(), order.target_low()},
         .origin = {order.origin_high(), order.origin_low()},
         .age = AgeFromProto(order.age_ms()),
         .at_next_save = order.at_next_save(),
         .prolonged = AgeFromProto(std::min(order.prolonged_ms(), order.age_ms()))});
  }
}

// Each eviction or readmission of a machine raises its version, and the highest version wins. One
// near the end of the range could never be overruled, so such a row is left out.
void ReadEvictions(const v1::SteeringRecord& proto, SteeringRecord* record) {
  for (const v1::Eviction& row : proto.evictions()) {
    if (record->evictions.size() == kEvictionsMax) return;
    if (row.version() > kEvictionVersionMax) continue;
    record->evictions.push_back(
        {.node = {row.node_high(), row.node_low()},
         .machine = row.machine(),
         .host_name = CleanText(row.host_name(), kHostNameBytesMax),
         .control_address = CleanText(row.control_address(), kControlAddressBytesMax),
         .version = row.version()});
  }
}

}  // namespace

v1::TrainerStatus ToProto(const TrainerStatus& status) {
  v1::TrainerStatus proto;
  proto.set_is_steerable(status.is_steerable);
  proto.set_stops(status.stops);
  proto.set_run_steps(status.run_steps);
  proto.set_local_steps(status.local_steps);
  proto.set_checkpoint_path(status.checkpoint_path);
  proto.set_checkpoint_step(status.checkpoint_step);
  proto.set_checkpoint_age_ms(AgeToProto(status.checkpoint_age));
  proto.set_checkpoint_error(status.checkpoint_error);
  proto.set_is_weights_only(status.resume_step.has_value());
  proto.set_resume_step(status.resume_step.value_or(0));
  proto.set_stops_at_next_save(status.stops_at_next_save);
  return proto;
}

v1::SteeringRecord ToProto(const SteeringRecord& record) {
  v1::SteeringRecord proto;
  proto.set_host_name(record.host_name);
  proto.set_readiness(static_cast<v1::Readiness>(record.readiness));
  proto.set_is_evicted(record.is_evicted);
  for (const TrainerRow& trainer : record.trainers) {
    v1::TrainerRow& row = *proto.add_trainers();
    row.set_replica_high(trainer.replica.high);
    row.set_replica_low(trainer.replica.low);
    *row.mutable_status() = ToProto(trainer.status);
    row.set_has_stopped(trainer.has_stopped);
    row.mutable_answered()->Add(trainer.answered.begin(), trainer.answered.end());
  }
  for (const Order& order : record.orders) {
    v1::Order& row = *proto.add_orders();
    row.set_id(order.id);
    row.set_kind(static_cast<v1::OrderKind>(order.kind));
    row.set_run_id(order.run_id);
    row.set_target_high(order.target.high);
    row.set_target_low(order.target.low);
    row.set_origin_high(order.origin.high);
    row.set_origin_low(order.origin.low);
    row.set_age_ms(AgeToProto(order.age));
    row.set_at_next_save(order.at_next_save);
    row.set_prolonged_ms(AgeToProto(order.prolonged));
  }
  for (const Eviction& eviction : record.evictions) {
    v1::Eviction& row = *proto.add_evictions();
    row.set_node_high(eviction.node.high);
    row.set_node_low(eviction.node.low);
    row.set_machine(eviction.machine);
    row.set_host_name(eviction.host_name);
    row.set_control_address(eviction.control_address);
    row.set_version(eviction.version);
  }
  return proto;
}

// The reply to a checkpoint or a stop: for each replica, where it has saved, or why it has not.
v1::SaveReply ToSaveReply(const SteerResult& result) {
  v1::SaveReply proto;
  proto.set_run_id(result.run_id);
  for (const ReplicaSave& save : result.replicas) {
    v1::ReplicaSave& row = *proto.add_replicas();
    row.set_run_id(save.run_id);
    row.set_name(save.name);
    row.set_node_id(save.node.IsZero() ? "" : save.node.ToString());
    row.set_host_name(save.host_name);
    row.set_state(static_cast<v1::SaveState>(save.state));
    row.set_step(save.step);
    row.set_path(save.path);
    row.set_problem(save.problem);
    row.set_is_weights_only(save.resume_step.has_value());
    row.set_resume_step(save.resume_step.value_or(0));
  }
  return proto;
}

// The reply to an eviction, a readmission or an undrain. `problem` is empty for each daemon at
// which the action is complete.
v1::MachineReply ToMachineReply(const SteerResult& result) {
  v1::MachineReply proto;
  for (const SteeredNode& node : result.nodes) {
    v1::SteeredNode& row = *proto.add_nodes();
    row.set_node_id(node.node.ToString());
    row.set_host_name(node.host_name);
    row.set_control_address(node.control_address);
    row.set_problem(node.problem);
  }
  return proto;
}

SteeringRecord FromProto(const v1::SteeringRecord& proto) {
  SteeringRecord record;
  record.host_name = CleanText(proto.host_name(), kHostNameBytesMax);
  // An unknown readiness, from a later release, can only be another way of refusing trainers.
  const bool is_known = proto.readiness() >= 0 && proto.readiness() <= v1::READINESS_ENDING;
  record.readiness = is_known ? static_cast<Readiness>(proto.readiness()) : Readiness::kDrained;
  record.is_evicted = proto.is_evicted();
  for (const v1::TrainerRow& row : proto.trainers()) {
    if (record.trainers.size() == kReplicasPerSenderMax) break;
    record.trainers.push_back(ReadTrainerRow(row));
  }
  ReadOrders(proto, &record);
  ReadEvictions(proto, &record);
  return record;
}

}  // namespace weightmesh
