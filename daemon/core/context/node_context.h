// NodeContext: what the parts of a node (founding, attaching, draining, …) use of the node while a
// Step runs; core thread.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/mesh/mesh.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

class NodeContext : public StepContext {
 public:
  virtual const NodeInfo& self() const = 0;
  // The other daemons.
  virtual Mesh& mesh() = 0;
  virtual const Mesh& mesh() const = 0;

  // A replica here has changed. Tells the daemons of all replicas at once, and all other daemons
  // through the failure detector.
  virtual void SpreadNews() = 0;
  // All local replicas are to leave, and no trainer may attach.
  virtual bool is_draining() const = 0;
  // This process was stopped for `time`, or its machine was. Short times are ignored.
  virtual void StoodStill(absl::Duration time) = 0;
  // For a pull or a send that belongs to no replica.
  virtual RequestId NewRequestId() = 0;
  virtual SendId NewSendId() = 0;

  // Whether the process that hosts `member` answers, so that it reports the member's state itself.
  bool SpeaksForItself(const Member& member) const {
    return mesh().Answers(member.node, member.session);
  }
  // Whether any replica of `run` lives on a daemon that answers.
  bool HasReachableMember(const Run& run) const;
  // The replicas that wait for the start of `run` on daemons that answer.
  std::vector<ReplicaId> ReachableWaiting(const Run& run) const;

  void Warn(std::string text) { Emit(Log{LogLevel::kWarning, std::move(text)}); }
  void Inform(std::string text) { Emit(Log{LogLevel::kInfo, std::move(text)}); }
};

}  // namespace weightmesh
