// ProgressWatch: measures the speed of the local replicas, and follows the progress and bottlenecks
// of all runs, for `weightmesh status`, the live page and the metrics. It only observes, and never
// influences a run. Used only on the event loop's thread.
//
// Each daemon writes the Pace of its own replicas into their status, which all daemons receive. So
// any daemon can describe a whole run.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "daemon/core/collective/local_members.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/progress.h"
#include "daemon/core/messages/snapshot.h"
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

  // A local trainer has reported its counters.
  void On(const TrainerReported& event);
  // To be called several times a second.
  void Tick();

  // The progress of that run, or of all runs if run_id is empty.
  std::vector<RunProgress> Describe(absl::string_view run_id) const;
  RunPhase PhaseOf(const Run& run) const;
  // Adds the rates at which the machines of `run` receive from each other to `traffic`.
  void AddTraffic(const Run& run, TrafficSnapshot* traffic) const;

 private:
  // Of one local replica.
  struct Meters {
    PaceMeter pace;
    LinkLoadMeter links;
  };
  // Of one run, since this daemon has joined it.
  struct History {
    absl::Time started_at;  // tells runs of one name apart
    LossHistory losses = {};
    IncidentLog incidents = {};
    LostMachineLog lost_machines = {};
  };

  // Measuring, in progress_watch.cc.
  // The replica's entry in its run. Null if a newer trainer has replaced it.
  Member* MemberOf(const LocalReplica& replica) const;
  // Samples which links are busy while the trainer waits.
  void SampleWaits(AttachId attach, const LocalReplica& replica);
  // Writes the replica's Pace into its entry.
  void Measure(const LocalReplica& replica, const Meters& meters);
  // Writes the best outbound rate into `pace`, and any daemon whose link is by far the slowest.
  void CompareLinks(const Run& run, Pace* pace);
  // Adds the run's present loss, bottlenecks and lost machines to its History.
  void AddToHistory(const Run& run);

  // Presenting, in progress_watch_views.cc.
  RunProgress Describe(const Run& run) const;
  std::map<NodeId, std::string> MachineNames(const Run& run) const;
  std::vector<MachineProgress> MachinesOf(const Run& run) const;
  std::vector<Bottleneck> BottlenecksOf(const Run& run) const;
  std::vector<ReplicaFate> FatesOf(const Run& run) const;
  // The mean loss and step of the replicas that train.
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
  std::map<std::string, History> histories_;          // by run_id
  absl::Time next_update_at_ = absl::InfinitePast();  // of the paces and histories
};

}  // namespace weightmesh
