// NodeCore: a state machine that makes every decision of a daemon: events in, actions out. Core
// thread.
//
// It has no I/O, clock, thread or randomness of its own. So the same configuration, events and
// answers of the slot keeper give the same actions on any machine. The simulator drives thousands
// of them.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/context/core_options.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/last_member.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/round/slot_keeper.h"

namespace weightmesh {

class NodeCore {
 public:
  // `keeper` must outlive the core. `now` is the time of the start.
  NodeCore(NodeCoreOptions options, SlotKeeper* keeper, absl::Time now);
  ~NodeCore();

  // Handles one event, and appends the actions that follow from it. `now` comes from a monotonic
  // clock, which may have any epoch; it must be the same clock in all calls.
  void Step(absl::Time now, const Event& event, Actions* actions);

  // The time by which Step must be called with TimerFired. It may change with every Step.
  absl::Time next_deadline() const;

  // The sync message for another node: the answer to `asked`, or (null) a call of this node's own.
  SyncMessage MakeSync(const SyncMessage* asked = nullptr);
  const NodeInfo& self() const;
  // Whether calls of the process `from` may be answered. AlreadyExists: its node_id belongs to
  // another live process, which started earlier. The message names both processes and the cure.
  absl::Status CheckCaller(const NodeInfo& from) const;

  // Whether the process `from` may offer a data link. InvalidArgument: it has this node's own id.
  // FailedPrecondition: this node knows another process of its node. Otherwise as CheckCaller.
  absl::Status CheckLinkOffer(const NodeInfo& from) const;

  // Snapshots for operators. An empty run_id means all runs.
  TopologySnapshot Topology(absl::Time now, absl::string_view run_id) const;
  std::vector<ReplicaStatsSnapshot> Stats(absl::string_view run_id) const;
  std::vector<RunSnapshot> Runs() const;
  std::vector<RunProgress> Progress(absl::string_view run_id) const;
  std::vector<LinkSnapshot> Links() const;
  bool HasRun(absl::string_view run_id) const;
  // How long it takes until all nodes know that one has died (swim::ExpectedDetection).
  absl::Duration detection_time() const;
  // How long a call to the farthest daemon that answers may take.
  absl::Duration LongestCallTimeout() const;
  // Whether calls wait in the queues of busy machines or full links.
  bool CallsAreSlow() const;
  // How often another node has stopped answering, or has left.
  uint64_t nodes_lost() const;
  // Whether the replicas of this node leave, and new trainers are refused.
  bool is_draining() const;
  // Whether the reason for that is an eviction.
  bool is_evicted() const;
  // Whether this node knows the other node, even if that one is silent.
  bool Knows(NodeId node) const;
  // NotFound: no such run; FailedPrecondition: not started; OutOfRange: no such segment.
  // Round 0 stands for the newest known round, or the first one if none is known.
  absl::StatusOr<ScheduleSnapshot> ScheduleOf(absl::string_view run_id, Round round,
                                              SegmentId segment);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace weightmesh
