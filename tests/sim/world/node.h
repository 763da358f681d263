// SimNode: one daemon. It has a NodeCore and the arenas of its trainers, and executes the actions
// of the core.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "daemon/core/node/node_core.h"
#include "tests/sim/world/arena.h"
#include "tests/sim/world/control_plane.h"
#include "tests/sim/world/data_plane.h"
#include "tests/sim/world/process.h"
#include "tests/sim/world/world.h"

namespace weightmesh::sim {

// A trainer as its daemon sees it: the attach socket and the trainer's doorbell.
class AttachedTrainer {
 public:
  virtual ~AttachedTrainer() = default;
  // Returns how long the arena's memory takes to be registered.
  virtual absl::Duration OnAdmitted(std::shared_ptr<SimArena> arena) = 0;
  virtual void OnProgress(const std::string& message) = 0;
  virtual void OnStarted() = 0;
  virtual void OnRefused(attach::ReplyCode code, const std::string& message) = 0;
  virtual void OnLeaveFinished() = 0;
  virtual void OnDoorbell() = 0;
  virtual void OnDaemonGone() = 0;
  virtual void OnClockJump(absl::Duration jump) = 0;
  // The daemon has ended the attachment. The trainer should join the run again.
  virtual void OnCutOff() = 0;
};

class SimNode final : public SlotKeeper {
 public:
  // `world`, `data` and `control` must outlive the node. The daemon does not run yet.
  SimNode(uint32_t index, World* world, DataPlane* data, ControlPlane* control);

  uint32_t index() const { return index_; }
  NodeId id() const { return World::NodeIdOf(identity_); }
  SimProcess& process() { return process_; }
  // REQUIRES: the daemon runs.
  NodeCore& core() { return *core_; }

  // Starts a process of the daemon, with a new session.
  void Start();
  // The next process has the node_id of another node, as after copying a state directory.
  void PoseAs(uint32_t index) {
    identity_ = index;
    kept_generation_ = world_->nodes[index]->kept_generation_;
  }
  // The next process listens at `address`, which is World::AddressOf with another port.
  void MoveTo(std::string address) { address_ = std::move(address); }
  const std::string& address() const { return address_; }
  // Sets the seeds of the next process. Without this the seeds of all nodes apply.
  void SetSeeds(std::vector<std::string> seeds) { seeds_ = std::move(seeds); }
  // A launcher starts the next process; or, if the daemon runs, tells it of a change.
  void SetLaunch(const Launch& launch);
  // What the daemon has last told its launcher.
  const JobState& job() const { return job_; }
  // The reason why the core ended its daemon; empty if it did not.
  const std::string& end_reason() const { return end_reason_; }
  // Drains the daemon. With `ends` the process ends afterwards, as after SIGTERM. REQUIRES: the
  // daemon runs.
  void Drain(absl::Duration deadline, bool ends);
  // Whether the drain is complete.
  bool drained() const { return drained_; }
  // Deletes the state directory, so the next process knows no other node.
  void LoseDisk() {
    kept_members_.clear();
    kept_generation_ = 0;
  }
  // The newest log lines of the core.
  const std::deque<std::string>& log() const { return log_; }
  // SIGKILL. Links break, and the trainers notice.
  void Kill();
  void Stop();
  // Stops the whole machine until Resume, including its clock. Stop its trainers separately.
  void Suspend();
  void Resume();
  // Moves the clock of the machine and its trainers forward, as if the machine had stood still and
  // all messages had been delayed. `jump` must not be negative, because the core's clock never goes
  // back.
  void JumpClock(absl::Duration jump);

  // Feeds an event to the core, and executes its actions. REQUIRES: called by a task of process().
  void Step(const Event& event);
  // The same after `delay`.
  void Post(absl::Duration delay, Event event);

  // Assigns an id to an attach, and remembers its trainer.
  AttachId OpenAttach(AttachedTrainer* trainer);
  // The same for a transfer. `trainer` gets its AssignTask and EndTransfer.
  AttachId OpenWindow(std::shared_ptr<SimArena> window, std::function<void(const Action&)> trainer);

  // Null if there is no arena, or if it was freed.
  std::shared_ptr<SimArena> FindArena(AttachId attach) const;

  // SlotKeeper.
  bool Hold(AttachId attach, SlotId slot, Round round) override;
  void Release(AttachId attach, SlotId slot, Round round) override;

 private:
  void Run(const AdmitReplica& action);
  void Run(const RefuseAttach& action);
  void Run(const ReportProgress& action);
  void Run(const StartReplica& action);
  void Run(const UpdatePage& action);
  void Run(const Deliver& action);
  void Run(const ShowScalars&) {}
  void Run(const AnswerSteer&) {}
  void Run(const FinishLeave& action);
  void Run(const CutOff& action);
  void Run(const FreeArena& action);
  void Run(const AssignTask& action) { transfers_.at(action.attach)(action); }
  void Run(const ShowMembership& action) { transfers_.at(action.attach)(action); }
  void Run(const PassNote& action) { transfers_.at(action.attach)(action); }
  void Run(const PassBulkNote& action) { transfers_.at(action.attach)(action); }
  void Run(const AnswerAgent& action) { transfers_.at(action.attach)(action); }
  void Run(const EndTransfer& action) { transfers_.at(action.attach)(action); }
  void Run(const StartPull& action) { data_->StartPull(index_, action); }
  void Run(const CancelPull& action) { data_->CancelPull(index_, action.request_id); }
  void Run(const AnswerPull& action) { data_->AnswerPull(index_, action.answer); }
  void Run(const StartSend& action) { data_->StartSend(index_, action); }
  void Run(const CutLink& action) { data_->CutLink(index_, World::IndexOf(action.node)); }
  void Run(const ForgetNode&) {}  // a simulated link takes nothing that could be kept
  void Run(const ReleaseName&) {}
  void Run(const Sync& action) { control_->Sync(index_, action); }
  void Run(const Probe& action) { control_->Probe(index_, action); }
  void Run(const Gossip& action) { control_->Gossip(index_, action); }
  void Run(const swim::IndirectProbe& action) { control_->IndirectProbe(index_, action); }
  void Run(const AnswerGossip& action) { control_->Answer(action); }
  void Run(const swim::AnswerIndirectProbe& action) { control_->Answer(action); }
  void Run(const Connect& action) { control_->Connect(index_, action); }
  void Run(const SendMemberMessage& action) { control_->PassMemberMessage(index_, action); }
  void Run(const KeepMembers& action) { kept_members_ = action.members; }
  void Run(const KeepGeneration& action) { kept_generation_ = action.generation; }
  void Run(const Drained& action);
  void Run(const EndDaemon& action);
  void Run(const NotifyLauncher& action) { job_ = action.state; }
  void Run(const Log& action);
  absl::Time now() const { return world_->queue.now() + clock_ahead_; }
  void Tell(ProcessChange change);
  AttachedTrainer* Trainer(AttachId attach) const;
  void CheckDeliver(const Deliver& action) const;
  void ArmTimer();
  void OnTimer(absl::Time due);

  const uint32_t index_;
  World* const world_;
  DataPlane* const data_;
  ControlPlane* const control_;
  uint32_t identity_;  // the node with this index has the same node_id; usually this node itself
  std::string address_;
  std::vector<std::string> seeds_;
  Launch launch_;
  JobState job_;
  std::string end_reason_;
  bool drained_ = false;
  std::vector<LastMember> kept_members_;  // on disk
  uint64_t kept_generation_ = 0;          // on disk
  std::deque<std::string> log_;
  bool ends_when_drained_ = false;
  SimProcess process_;
  std::unique_ptr<NodeCore> core_;
  std::map<AttachId, AttachedTrainer*> trainers_;
  std::map<AttachId, std::shared_ptr<SimArena>> arenas_;
  std::map<AttachId, std::function<void(const Action&)>> transfers_;
  uint64_t attaches_ = 0;
  absl::Duration clock_ahead_;
  absl::Time suspended_at_ = absl::InfiniteFuture();
  absl::Time timer_due_ = absl::InfiniteFuture();
  absl::Time last_timer_;
  uint32_t timers_at_once_ = 0;
};

}  // namespace weightmesh::sim
