// NodeCore::Impl: passes each event to the part of the node that handles it, and joins the parts;
// core thread.
#pragma once

#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/admission/attaching.h"
#include "daemon/core/admission/draining.h"
#include "daemon/core/admission/ended_runs.h"
#include "daemon/core/admission/founding.h"
#include "daemon/core/admission/joining.h"
#include "daemon/core/admission/namesakes.h"
#include "daemon/core/admission/start_gate.h"
#include "daemon/core/bulk/bulk_windows.h"
#include "daemon/core/collective/local_members.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/job/job.h"
#include "daemon/core/mail/mailboxes.h"
#include "daemon/core/mesh/mesh.h"
#include "daemon/core/node/node_core.h"
#include "daemon/core/node/operator_view.h"
#include "daemon/core/progress/progress_watch.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/run/run_table.h"
#include "daemon/core/steering/steer_calls.h"
#include "daemon/core/steering/steering.h"
#include "daemon/core/sync/lost_nodes.h"
#include "daemon/core/sync/run_merging.h"
#include "daemon/core/sync/run_reporting.h"
#include "daemon/core/sync/run_scalars.h"
#include "daemon/core/transfer/transfer_table.h"

namespace weightmesh {

class NodeCore::Impl final : public NodeContext, private MeshHost {
 public:
  Impl(NodeCoreOptions options, SlotKeeper* keeper, absl::Time now);

  void Step(absl::Time now, const Event& event, Actions* actions);
  absl::Time next_deadline() const;
  SyncMessage MakeSync(const SyncMessage* asked);
  const OperatorView& operator_view() const { return operator_view_; }
  const ProgressWatch& progress() const { return progress_; }
  bool HasRun(absl::string_view run_id) const { return runs_.Find(run_id) != nullptr; }
  bool is_evicted() const { return steering_.IsEvicted(self().node_id); }

  // NodeContext.
  const NodeInfo& self() const override { return options_.self; }
  Mesh& mesh() override { return mesh_; }
  const Mesh& mesh() const override { return mesh_; }
  void SpreadNews() override;
  void TellHosts() override;
  bool is_draining() const override { return draining_.has_begun(); }
  void StoodStill(absl::Duration time) override;
  RequestId NewRequestId() override { return replicas_.NewRequestId(); }
  SendId NewSendId() override { return replicas_.NewSendId(); }

  // StepContext, of which NodeContext is a part.
  absl::Time now() const override { return now_; }
  RequestId OpenRequest(AttachId attach, NodeId peer, SegmentId segment, uint32_t buffer) override {
    return replicas_.AddPull(attach, peer, segment, buffer);
  }
  SendId OpenSend(AttachId attach) override { return replicas_.AddSend(attach); }
  bool IsReachable(const Member& member) const override;
  bool HasPath(const Member& member) const override;
  absl::Time HeardFrom(NodeId node) const override { return mesh_.HeardFrom(node); }
  absl::Duration CallTimeout(NodeId node) const override { return mesh_.CallTimeout(node); }
  absl::Duration LeastRoundTrip(NodeId node) const override { return mesh_.LeastRoundTrip(node); }
  absl::Duration Slack(const Run& run) const override {
    return run.config().has_global_model() ? mesh_.Slack() : absl::ZeroDuration();
  }
  void AskForLife(NodeId node, absl::Duration timeout) override { mesh_.AskForLife(node, timeout); }
  void PullFailed(NodeId node, absl::Duration timeout) override { mesh_.PullFailed(node, timeout); }
  void PullUnanswered(NodeId node, absl::Time asked_at, absl::Duration timeout,
                      absl::Duration patience) override {
    mesh_.PullUnanswered(node, asked_at, timeout, patience);
  }
  SlotKeeper& keeper() override { return *keeper_; }
  void CutLink(NodeId node) override {
    mesh_.CutLink(node, "a transfer over it has hung for two round deadlines");
  }
  void RequestRefused(NodeId peer, RequestRefusal reason) override {
    mesh_.RequestRefused(peer, reason);
  }
  LinkStatistics& link(NodeId node) override { return mesh_.link(node); }

 private:
  // StepContext and MeshHost.
  Actions* actions() override { return actions_; }

  // MeshHost.
  bool HostsReplicas() const override { return replicas_.has_sources(); }
  bool Trains() const override { return replicas_.Train(); }
  bool JobEnds() const override { return job_.ends(); }
  void Synced(const SyncMessage& message) override;
  void NodeGone(NodeId node) override { lost_nodes_.Died(node); }
  void NodeReturned(NodeId node) override { lost_nodes_.Returned(node); }
  void ProcessReplaced(const NodeInfo& node) override { lost_nodes_.ProcessReplaced(node); }
  void NodeForgotten(NodeId node) override {
    lost_nodes_.Forgotten(node);
    transfers_.Forget(node);
    steering_.Forget(node);
  }

  // Events of trainers.
  void On(const AttachRequested& event);
  void On(const ArenaReady& event);
  void On(const CaughtUp& event);
  void On(const LeaveRequested& event);
  void On(const TrainerGone& event);
  void On(const Published& event);
  void On(const PublishSkipped& event);
  void On(const CollectRequested& event);
  void On(const AgreementWanted& event);
  void On(const MeetingRequested& event);
  void On(const Mixed& event);
  void On(const CopyTaskDone& event);
  void On(const PullAgainRequested& event);
  void On(const TransferRequested& event);
  void On(const TransferReported& event) { transfers_.On(event); }
  void On(const MailboxRequested& event) { mailboxes_.On(event); }
  void On(const MailNoted& event) { mailboxes_.On(event); }
  void On(const MailReported& event) { mailboxes_.On(event); }
  void On(const ScalarsRead& event) { TakeScalars(event, replicas_, this); }
  void On(const TrainerReported& event);
  void On(const AgentRequested& event) { ddp_members_.On(event); }
  void On(const MemberMessageReceived& event) { ddp_members_.On(event); }
  void On(const MemberMessageEnded& event) { ddp_members_.On(event); }
  void On(const BulkRequested& event) { bulk_.On(event); }
  void On(const BulkNoted& event) { bulk_.On(event); }
  // Events of the data plane.
  void On(const PullRequested& event);
  void On(const PullCancelled& event);
  void On(const PullAnswered& event);
  void On(const struct PullEnded& event);
  void On(const SendEnded& event);
  void On(const LinkOffered& event);
  void On(const LinkReady& event);
  void On(const DrainRequested& event);
  void On(const SteerRequested& event) { steer_calls_.On(event); }
  void On(const LaunchChanged& event) { job_.LaunchChanged(event.launch); }
  // Syncs, as far as the job decides on them.
  void On(const SyncReceived& event);
  void On(const SyncAnswered& event);
  void On(const SyncFailed& event);
  void On(const TimerFired& event);
  // Mesh alone handles all other events.
  template <typename MeshEvent>
  void On(const MeshEvent& event) {
    mesh_.On(event);
  }

  void ObserveRound(RunKey key, Round round, NodeId peer);
  void TickRuns();

  const NodeCoreOptions options_;
  SlotKeeper* const keeper_;
  absl::Time now_;
  Actions* actions_ = nullptr;  // of the Step that runs
  absl::Time next_run_tick_;
  mutable absl::Time wakes_at_ = absl::InfiniteFuture();  // the last next_deadline()

  // State: other nodes, runs, and the replicas of this daemon's trainers.
  Mesh mesh_;
  RunTable runs_;
  LocalReplicas replicas_;
  TransferTable transfers_{options_.site, this, &runs_};
  Mailboxes mailboxes_{this, &replicas_};
  collective::LocalMembers ddp_members_{this};
  BulkWindows bulk_{this};

  // What happens to them.
  Job job_{options_.launch, this, &runs_, &ddp_members_};
  EndedRuns ended_runs_{this, &runs_, &replicas_};
  StartGate start_gate_{this, &replicas_};
  Founding founding_{this, &replicas_, &start_gate_, &job_};
  Joining joining_{this, &runs_, &replicas_, &transfers_};
  Attaching attaching_{&options_,  this,      &runs_,       &replicas_, &ended_runs_,
                       &founding_, &joining_, &start_gate_, &job_};
  Draining draining_{this, &replicas_, &attaching_, &founding_, &job_};
  Steering steering_{
      options_.host_name, options_.launch.machine, this, &replicas_, &draining_, &job_};
  SteerCalls steer_calls_{this, &runs_, &steering_};
  LostNodes lost_nodes_{this, &runs_, &replicas_};
  Namesakes namesakes_{this};
  SplitBrain split_brain_{this, &replicas_, &namesakes_};
  RunMerging run_merging_{options_.runs_max, this,        &runs_,        &replicas_,  &ended_runs_,
                          &founding_,        &namesakes_, &split_brain_, &start_gate_};

  // What this node tells others, and operators.
  RunReporting run_reporting_{this, &runs_, &replicas_, &ended_runs_};
  ProgressWatch progress_{this, &runs_, &replicas_, &steering_, &ddp_members_};
  OperatorView operator_view_{this, &runs_, &replicas_, &steering_, &progress_};
};

}  // namespace weightmesh
