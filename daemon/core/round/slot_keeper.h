// SlotKeeper: how the core holds and releases the slots of a trainer's arena. Core thread.
#pragma once

#include "daemon/core/base/ids.h"

namespace weightmesh {

// Changes the slot words of local arenas. Everything else that the core wants is an action. But the
// trainer may take a slot at the same moment, so only a compare-and-swap can tell who has it.
// Called during Step only.
class SlotKeeper {
 public:
  virtual ~SlotKeeper() = default;
  // READABLE of `round` -> HELD. Returns false if the trainer has begun to overwrite the slot, so
  // that its round is lost.
  virtual bool Hold(AttachId attach, SlotId slot, Round round) = 0;
  // HELD of `round` -> READABLE. Wakes the trainer if it waits for a slot.
  virtual void Release(AttachId attach, SlotId slot, Round round) = 0;
};

}  // namespace weightmesh
