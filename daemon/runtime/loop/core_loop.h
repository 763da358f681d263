// CoreLoop: feeds events to the core and passes its actions on. Used on the executor's thread.
#pragma once

#include <memory>
#include <vector>

#include "absl/status/statusor.h"
#include "daemon/core/node/node_core.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/timer.h"
#include "daemon/runtime/loop/tracer.h"

namespace weightmesh {

class ActionHandler {
 public:
  virtual ~ActionHandler() = default;
  // May call CoreLoop::Feed; the core gets that event after all actions of the current one.
  virtual void Handle(const Action& action) = 0;
};

class CoreLoop {
 public:
  // All pointers must outlive the loop. ResourceExhausted when descriptors run out.
  static absl::StatusOr<std::unique_ptr<CoreLoop>> Create(NodeCoreOptions options,
                                                          SlotKeeper* keeper, Executor* executor,
                                                          ActionHandler* handler);

  // Feeds an event to the core with the current time, and runs all resulting actions.
  void Feed(const Event& event);

  NodeCore& core() { return core_; }
  Tracer& tracer() { return tracer_; }

 private:
  CoreLoop(NodeCoreOptions options, SlotKeeper* keeper, ActionHandler* handler);
  void StepOnce(const Event& event);

  NodeCore core_;
  ActionHandler* const handler_;
  std::unique_ptr<Timer> timer_;
  Tracer tracer_;
  Actions actions_;
  bool stepping_ = false;
  std::vector<Event> later_;  // fed by Handle
};

}  // namespace weightmesh
