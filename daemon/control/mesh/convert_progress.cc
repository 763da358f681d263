// Converts the reports on training runs from the daemon's own structs (core/messages/progress.h) to
// the protobuf messages that its gRPC service returns to operators. A report says how far a run is,
// and what limits its speed. Fields are copied one to one.
#include "daemon/control/mesh/convert_mesh.h"

namespace weightmesh {
namespace {

// Enums are converted by a cast, so their values must match.
static_assert(v1::RUN_PHASE_CRASHED == static_cast<int>(RunPhase::kCrashed));
static_assert(v1::BottleneckKind_ARRAYSIZE == Bottleneck::kKinds);

void FillBottleneck(const Bottleneck& bottleneck, v1::Bottleneck* proto) {
  proto->set_kind(static_cast<v1::BottleneckKind>(bottleneck.kind));
  proto->set_node_id(IdText(bottleneck.node));
  proto->set_machine(bottleneck.machine);
  proto->set_finding(bottleneck.finding);
  proto->set_cure(bottleneck.cure);
  proto->set_is_stall(bottleneck.is_stall);
  proto->set_is_awaited(bottleneck.is_awaited);
}

void FillIncident(const Incident& incident, v1::Incident* proto) {
  FillBottleneck(incident.bottleneck, proto->mutable_bottleneck());
  proto->set_seconds(incident.seconds);
  proto->set_is_current(incident.is_current);
}

void FillLostMachine(const LostMachine& lost, v1::LostMachine* proto) {
  proto->set_node_id(IdText(lost.node));
  proto->set_machine(lost.machine);
  proto->set_step(lost.step);
  proto->set_is_back(lost.is_back);
  proto->set_finding(lost.finding);
}

void FillMachine(const MachineProgress& machine, v1::MachineProgress* row) {
  row->set_node_id(IdText(machine.node));
  row->set_name(machine.name);
  row->set_live_replicas(machine.live_replicas);
  row->set_steps(machine.steps);
  row->set_training_share(machine.training_share);
  row->set_steps_per_second(machine.steps_per_second);
  row->set_wait_share(machine.wait_share);
  row->set_owned_share(machine.owned_share);
  row->set_bytes_sent(machine.bytes_sent);
  row->set_send_bytes_per_second(machine.send_rate);
  row->set_receive_bytes_per_second(machine.receive_rate);
}

}  // namespace

// The loss curve is large, so it is included only on request.
v1::Progress ToProto(const std::vector<RunProgress>& runs, bool with_curve) {
  v1::Progress proto;
  for (const RunProgress& run : runs) {
    v1::RunProgress& row = *proto.add_runs();
    row.set_run_id(run.run_id);
    row.set_phase(static_cast<v1::RunPhase>(run.phase));
    row.set_step(run.step);
    row.set_run_steps(run.run_steps);
    row.set_steps_per_second(run.steps_per_second);
    row.set_seconds_left(run.seconds_left);
    row.set_local_steps(run.local_steps);
    row.set_seconds(run.seconds);
    if (run.loss.has_value()) row.set_loss(*run.loss);
    FillBottleneck(run.bottleneck, row.mutable_bottleneck());
    FillBottleneck(run.usual_bottleneck, row.mutable_usual_bottleneck());
    for (const MachineProgress& machine : run.machines) FillMachine(machine, row.add_machines());
    for (const Incident& incident : run.incidents) FillIncident(incident, row.add_incidents());
    for (const LostMachine& lost : run.lost_machines)
      FillLostMachine(lost, row.add_lost_machines());
    if (run.checkpoint.step != 0) {
      v1::CheckpointSafety& checkpoint = *row.mutable_checkpoint();
      checkpoint.set_step(run.checkpoint.step);
      checkpoint.set_machines(run.checkpoint.machines);
      checkpoint.set_safe_step(run.checkpoint.safe_step);
      checkpoint.set_finding(run.checkpoint.finding);
    }
    if (!run.samples.finding.empty()) {
      v1::SampleCounts& samples = *row.mutable_samples();
      samples.set_read(run.samples.counts.read);
      samples.set_repeated(run.samples.counts.repeated);
      samples.set_skipped(run.samples.counts.unread);
      samples.set_finding(run.samples.finding);
    }
    if (!with_curve) continue;
    for (const LossPoint& point : run.curve) {
      v1::LossPoint& added = *row.add_curve();
      added.set_step(point.step);
      added.set_loss(point.loss);
    }
  }
  return proto;
}

// The mesh's topology, with the recent rates between its daemons. Each receiving daemon gets one
// row, which has a rate for each daemon of `topology`, in that order.
v1::Topology ToProtoWithTraffic(const TopologySnapshot& topology) {
  v1::Topology proto = ToProto(topology);
  for (const auto& [reader, rates] : topology.traffic) {
    v1::Traffic& row = *proto.add_traffic();
    row.set_node_id(IdText(reader));
    for (const NodeSnapshot& node : topology.nodes) {
      const auto rate = rates.find(node.info.node_id);
      row.add_bytes_per_second(rate == rates.end() ? 0 : static_cast<float>(rate->second));
    }
  }
  return proto;
}

}  // namespace weightmesh
