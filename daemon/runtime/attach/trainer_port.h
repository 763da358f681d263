// TrainerPort: the daemon's side of one admitted replica: its arena, control page and doorbells.
// Used on the core thread.
#pragma once

#include <array>
#include <cstdint>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "absl/types/span.h"
#include "cuda/device.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/mem/arena.h"
#include "daemon/mem/arena_budget.h"
#include "daemon/mem/command_reader.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/mem/page_writer.h"
#include "daemon/mem/slot_words.h"
#include "proto/attach.h"

namespace weightmesh {

class TrainerPort {
 public:
  // Makes the arena and both doorbells. `device` and `budget` must outlive the port. Errors as for
  // Arena::Create; ResourceExhausted if descriptors run out.
  static absl::StatusOr<std::unique_ptr<TrainerPort>> Create(AttachId attach, const ArenaSpec& spec,
                                                             Device* device, ArenaBudget* budget);
  ~TrainerPort();
  TrainerPort(const TrainerPort&) = delete;
  TrainerPort& operator=(const TrainerPort&) = delete;

  AttachId attach() const { return attach_; }
  const Arena& arena() const { return *arena_; }
  // As for Arena::FreeSnapshots.
  void FreeSnapshots() { arena_->FreeSnapshots(); }

  // The arguments for AttachServer::SendArena.
  attach::ArenaOffer MakeOffer(ReplicaId replica) const;
  std::array<int, attach::kDescriptorCount> descriptors() const;

  // Watch it for EPOLLIN | EPOLLET: then each ring is an event, though the counter is never read.
  // Call OnDoorbell for each event, and once more before the core hears that the trainer leaves or
  // is gone, since trainers do not ring for kMixed.
  int daemon_doorbell() const { return daemon_doorbell_.get(); }

  // Calls `sink` with one event for each new command; see CommandReader::Drain. DataLoss: the
  // trainer has overwritten the ring, and its attachment must end. `sink` may call every other
  // method, but must not destroy the port.
  absl::Status OnDoorbell(absl::FunctionRef<void(const Event&)> sink);

  // Run the core's actions of the same names. Deliver also rings the trainer.
  void Update(const UpdatePage& update);
  void Deliver(const ::weightmesh::Deliver& deliver);
  void Show(const ShowScalars& show) { writer_.WriteRunScalars(show.means); }
  // Rings the trainer's doorbell. Does not block.
  void RingTrainer();

  // The methods of SlotKeeper, for this arena.
  bool Hold(SlotId slot, Round round) { return slot_words_.Hold(slot, round); }
  void Release(SlotId slot, Round round) { slot_words_.Release(slot, round); }

  // As for CommandReader::Scalars.
  std::vector<std::pair<std::string, double>> Scalars() const { return reader_.Scalars(); }

 private:
  TrainerPort(AttachId attach, std::unique_ptr<Arena> arena, FileDescriptor daemon_doorbell,
              FileDescriptor trainer_doorbell);

  const AttachId attach_;
  const std::unique_ptr<Arena> arena_;
  const FileDescriptor daemon_doorbell_;
  const FileDescriptor trainer_doorbell_;
  CommandReader reader_;
  PageWriter writer_;
  uint64_t answers_ = 0;  // of the last Update
  SlotWords slot_words_;
  bool draining_ = false;
};

}  // namespace weightmesh
