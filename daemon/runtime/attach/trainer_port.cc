// The daemon's side of one admitted replica.
#include "daemon/runtime/attach/trainer_port.h"

#include <poll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <cerrno>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/check.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace weightmesh {
namespace {

absl::StatusOr<FileDescriptor> MakeDoorbell() {
  FileDescriptor doorbell(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  if (!doorbell.valid()) {
    return absl::ResourceExhaustedError(
        absl::StrCat("cannot make a trainer's doorbell: ", DescribeDescriptorError(errno)));
  }
  return doorbell;
}

}  // namespace

absl::StatusOr<std::unique_ptr<TrainerPort>> TrainerPort::Create(AttachId attach,
                                                                 const ArenaSpec& spec,
                                                                 Device* device,
                                                                 ArenaBudget* budget) {
  absl::StatusOr<std::unique_ptr<Arena>> arena = Arena::Create(spec, device, budget);
  if (!arena.ok()) return arena.status();
  absl::StatusOr<FileDescriptor> daemon = MakeDoorbell();
  if (!daemon.ok()) return daemon.status();
  absl::StatusOr<FileDescriptor> trainer = MakeDoorbell();
  if (!trainer.ok()) return trainer.status();
  return std::unique_ptr<TrainerPort>(
      new TrainerPort(attach, *std::move(arena), *std::move(daemon), *std::move(trainer)));
}

TrainerPort::TrainerPort(AttachId attach, std::unique_ptr<Arena> arena,
                         FileDescriptor daemon_doorbell, FileDescriptor trainer_doorbell)
    : attach_(attach),
      arena_(std::move(arena)),
      daemon_doorbell_(std::move(daemon_doorbell)),
      trainer_doorbell_(std::move(trainer_doorbell)),
      reader_(attach, arena_.get()),
      writer_(arena_.get()),
      slot_words_(arena_->page(), arena_->layout().slots, [this] { RingTrainer(); }) {}

TrainerPort::~TrainerPort() {
  WEIGHTMESH_CHECK(!draining_, "a trainer's port was destroyed while its commands were read");
}

attach::ArenaOffer TrainerPort::MakeOffer(ReplicaId replica) const {
  attach::ArenaOffer offer;
  offer.replica_high = replica.high;
  offer.replica_low = replica.low;
  offer.control_bytes = arena_->layout().control_bytes;
  offer.snapshot_bytes = arena_->layout().snapshot_memory_bytes;
  offer.snapshot_memory = arena_->snapshot_memory().kind == MemoryKind::kCuda
                              ? attach::SnapshotMemory::kCuda
                              : attach::SnapshotMemory::kHost;
  return offer;
}

std::array<int, attach::kDescriptorCount> TrainerPort::descriptors() const {
  std::array<int, attach::kDescriptorCount> descriptors{};
  descriptors[attach::kControlDescriptor] = arena_->control_descriptor();
  descriptors[attach::kSnapshotDescriptor] = arena_->snapshot_descriptor();
  descriptors[attach::kDaemonDoorbellDescriptor] = daemon_doorbell_.get();
  descriptors[attach::kTrainerDoorbellDescriptor] = trainer_doorbell_.get();
  return descriptors;
}

absl::Status TrainerPort::OnDoorbell(absl::FunctionRef<void(const Event&)> sink) {
  draining_ = true;
  absl::Status drained = reader_.Drain(sink);
  draining_ = false;
  return drained;
}

void TrainerPort::Update(const UpdatePage& update) {
  writer_.Update(update);
  if (std::exchange(answers_, update.answers()) != update.answers()) RingTrainer();
}

void TrainerPort::Deliver(const ::weightmesh::Deliver& deliver) {
  reader_.ExpectMixed(deliver.round, deliver.segments);
  writer_.WriteCollected(deliver.round, deliver.segments, deliver.alpha, deliver.tree);
  RingTrainer();
}

void TrainerPort::RingTrainer() {
  // A full counter means that the trainer has been rung and has not looked for long, so there is
  // nothing to do. EFD_NONBLOCK is not enough here: the trainer shares that flag, and may clear it
  // to wait in read().
  pollfd room{trainer_doorbell_.get(), POLLOUT, 0};
  if (::poll(&room, 1, 0) <= 0) return;
  const uint64_t one = 1;
  [[maybe_unused]] const ssize_t written = ::write(trainer_doorbell_.get(), &one, sizeof one);
}

}  // namespace weightmesh
