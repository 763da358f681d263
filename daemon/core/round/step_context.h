// StepContext: what a local replica may use of its node while a Step runs. Core thread.
#pragma once

#include <utility>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/core/run/lead.h"

namespace weightmesh {

class SlotKeeper;

class StepContext {
 public:
  virtual ~StepContext() = default;

  // The time of the Step that runs.
  virtual absl::Time now() const = 0;
  // Appends `action`, which is one of the types of Action, to the actions of that Step.
  template <typename OneAction>
  void Emit(OneAction action) {
    actions()->emplace_back(std::move(action));
  }

  // A new id for a pull from `peer` into inbox buffer `buffer`. It is valid until the replica hears
  // that the pull has ended.
  virtual RequestId OpenRequest(AttachId attach, NodeId peer, SegmentId segment,
                                uint32_t buffer) = 0;
  // A new id for a transfer out of a slot. It is valid until the replica hears that the transfer
  // has ended.
  virtual SendId OpenSend(AttachId attach) = 0;

  // Whether `member` lives and its node answers.
  virtual bool IsReachable(const Member& member) const = 0;
  Lead LeadOf(const Run& run) const {
    return FindLead(run, [this](const Member& member) { return IsReachable(member); });
  }
  // Whether data comes from it, too. If not, pulls are redirected around it.
  virtual bool HasPath(const Member& member) const = 0;
  // When the node was last heard from; InfinitePast if never.
  virtual absl::Time HeardFrom(NodeId node) const = 0;
  // How long a call to the node may take, and the round trip to it with empty queues.
  virtual absl::Duration CallTimeout(NodeId node) const = 0;
  virtual absl::Duration LeastRoundTrip(NodeId node) const = 0;
  // What overload adds to the waits that keep the replicas of `run` at one step. Without it some
  // would go on, and the others skip steps. Rounds with weights follow their transfers instead.
  virtual absl::Duration Slack(const Run& run) const = 0;
  // How long a working data link to the node may bring nothing. A frame waits behind the transfers
  // in both directions, and the first one opens a connection in each direction.
  absl::Duration LinkPatience(NodeId node) {
    const LinkStatistics& load = link(node);
    return 2 * CallTimeout(node) + load.inbound.QueueTimeMax(now()) +
           load.outbound.QueueTimeMax(now());
  }
  // Asks the node for a sign of life. If none comes within `timeout`, the node counts as silent.
  virtual void AskForLife(NodeId node, absl::Duration timeout) = 0;
  // A pull from the node has failed. The node counts as silent until it answers a probe, which is
  // sent at once. It has no path until a frame comes from it, or for a pause that grows each time.
  virtual void PullFailed(NodeId node, absl::Duration timeout) = 0;
  // The node has not answered a pull since `asked_at`. It has no path, as after PullFailed, but
  // does not count as silent yet. If no frame comes for `patience`, its link is made anew.
  virtual void PullUnanswered(NodeId node, absl::Time asked_at, absl::Duration timeout,
                              absl::Duration patience) = 0;

  // A replica here has changed. Syncs with the daemons of all replicas at once.
  virtual void TellHosts() = 0;

  // Breaks the link to the node by force, and makes a new one.
  virtual void CutLink(NodeId node) = 0;

  // Counts a request of `peer` that was not served, and logs the 1st, the 10th, the 100th, and so
  // on.
  virtual void RequestRefused(NodeId peer, RequestRefusal reason) = 0;

  virtual SlotKeeper& keeper() = 0;
  virtual LinkStatistics& link(NodeId node) = 0;

 private:
  virtual Actions* actions() = 0;
};

}  // namespace weightmesh
