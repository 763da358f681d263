// ProgressWatch: measures the speed of the local replicas, and follows the progress and bottlenecks
// of all runs, for `weightmesh status`, the live page and the metrics. It only observes, and never
// influences a run. Core thread.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "daemon/core/collective/local_members.h"
#include "daemon/core/messages/progress.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/progress/incident_log.h"
#include "daemon/core/progress/link_load_meter.h"
#include "daemon/core/progress/loss_history.h"
#include "daemon/core/progress/lost_machine_log.h"
#include "daemon/core/progress/pace_meter.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"
#include "daemon/core/steering/steering.h"

namespace weightmesh {

class ProgressWatch {
 public:
  // All must outlive this.
  ProgressWatch(NodeContext* context, const RunTable* runs, const LocalReplicas* replicas,
                const Steering* steering, const collective::LocalMembers* ddp_members)
      : context_(*context),
        runs_(*runs),
        replicas_(*replicas),
        steering_(*steering),
        ddp_members_(*ddp_members) {}

  void On(const TrainerReported& event);
  // To be called several times a second.
  void Tick();

  // An empty run_id means all runs.
  std::vector<RunProgress> Describe(absl::string_view run_id) const;
  RunPhase PhaseOf(const Run& run) const;
  // Adds what the replicas of `run` have received.
  void AddTraffic(const Run& run, TrafficSnapshot* traffic) const;

 private:
  struct Meters {
    PaceMeter pace;
    LinkLoadMeter links;
  };
  struct History {
    absl::Time started_at;  // tells runs of one name apart
    LossHistory losses = {};
    IncidentLog incidents = {};
    LostMachineLog lost_machines = {};
  };

  // progress_watch.cc
  // Null if the replica has been replaced.
  Member* MemberOf(const LocalReplica& replica) const;
  void SampleWaits(AttachId attach, const LocalReplica& replica);
  void Measure(const LocalReplica& replica, const Meters& meters);
  void CompareLinks(const Run& run, Pace* pace);
  void Remember(const Run& run);

  // progress_watch_views.cc
  RunProgress Describe(const Run& run) const;
  std::map<NodeId, std::string> MachineNames(const Run& run) const;
  std::vector<MachineProgress> MachinesOf(const Run& run) const;
  std::vector<Bottleneck> BottlenecksOf(const Run& run) const;
  std::vector<ReplicaFate> FatesOf(const Run& run) const;
  // The means of the replicas that train.
  std::optional<LossPoint> LossOf(const Run& run) const;
  bool Trains(const Member& member) const {
    return TakesPart(member.info.state) && context_.IsReachable(member);
  }

  NodeContext& context_;
  const RunTable& runs_;
  const LocalReplicas& replicas_;
  const Steering& steering_;
  const collective::LocalMembers& ddp_members_;
  std::map<AttachId, Meters> meters_;
  std::map<std::string, History> histories_;  // by run_id
  absl::Time next_look_ = absl::InfinitePast();
};

}  // namespace weightmesh
