// Speaks the attach protocol and the control page.
#include "tests/runtime/snapshot_trainer.h"

#include <poll.h>
#include <sys/mman.h>

#include <algorithm>

namespace weightmesh {
namespace {

constexpr std::byte kMixture{0xff};
constexpr int kPatienceMs = 20'000;

const std::vector<uint64_t>& Bounds() {
  static const auto* const bounds = new std::vector<uint64_t>{0, 20'000, 50'001};
  return *bounds;
}

std::string GpuUuid(CUdevice device) {
  std::string problem;
  const CudaDriver* const cuda = OpenCudaDriver(&problem);
  EXPECT_NE(cuda, nullptr) << problem;
  CUuuid uuid = {};
  Check(*cuda, cuda->DeviceGetUuid(&uuid, device));
  return std::string(uuid.bytes, sizeof uuid.bytes);
}

attach::AttachRequest RequestOf(const std::string& name, std::optional<CUdevice> gpu) {
  attach::AttachRequest request;
  request.run_id = "snapshots";
  request.replica_name = name;
  request.replicas_min = 2;
  request.round_deadline_ms = 20'000;
  request.tensors = {{"w", attach::DataType::kFp32, {Bounds().back()}}};
  request.segment_bounds = Bounds();
  request.allow_different_init = 1;
  if (gpu.has_value()) {
    request.snapshot_memory = attach::SnapshotMemory::kCuda;
    request.gpu_uuid = GpuUuid(*gpu);
  }
  return request;
}

}  // namespace

SnapshotTrainer::SnapshotTrainer(const std::string& socket, const std::string& name,
                                 std::optional<CUdevice> gpu)
    : gpu_(gpu),
      layout_(MakeArenaLayout(Bounds(), WireFormat::kFp32, 3,
                              control_page::ControlPageBytes(Bounds().size() - 1))),
      socket_(socket) {
  EXPECT_TRUE(
      socket_.Send(attach::MessageType::kAttachRequest, attach::Encode(RequestOf(name, gpu))));
}

SnapshotTrainer::~SnapshotTrainer() {
  if (page_ != nullptr) ::munmap(page_, layout_.control_bytes);
  if (snapshots_.kind == MemoryKind::kHost && snapshots_.address != 0) {
    ::munmap(reinterpret_cast<void*>(snapshots_.address), snapshots_.bytes);
  }
}

attach::AttachReply SnapshotTrainer::Await(attach::MessageType type) {
  attach::AttachReply reply;
  while (const std::optional<TestTrainer::Message> message = socket_.Receive()) {
    if (message->type() == attach::MessageType::kArena) TakeArena(*message);
    if (message->type() == attach::MessageType::kAttachReply) {
      EXPECT_TRUE(attach::Decode(message->payload, &reply));
      return reply;
    }
    if (message->type() == type) return reply;
  }
  reply.code = attach::ReplyCode::kUnavailable;
  return reply;
}

void SnapshotTrainer::TakeArena(const TestTrainer::Message& message) {
  attach::ArenaOffer offer;
  ASSERT_TRUE(attach::Decode(message.payload, &offer));
  ASSERT_EQ(offer.snapshot_memory,
            gpu_.has_value() ? attach::SnapshotMemory::kCuda : attach::SnapshotMemory::kHost);
  ASSERT_EQ(offer.control_bytes, layout_.control_bytes);
  ASSERT_EQ(offer.snapshot_bytes, layout_.snapshot_memory_bytes);
  ASSERT_EQ(message.descriptors.size(), size_t{attach::kDescriptorCount});
  const auto map = [&](int descriptor, uint64_t bytes) {
    void* const mapped = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED,
                                message.descriptors[descriptor].get(), 0);
    EXPECT_NE(mapped, MAP_FAILED);
    return mapped;
  };
  page_ =
      static_cast<control_page::ControlPage*>(map(attach::kControlDescriptor, offer.control_bytes));
  if (gpu_.has_value()) {
    std::string problem;
    imported_ = std::make_unique<ImportedMemory>(
        *OpenCudaDriver(&problem), *gpu_, message.descriptors[attach::kSnapshotDescriptor].get(),
        offer.snapshot_bytes);
    snapshots_ = {imported_->address(), offer.snapshot_bytes, MemoryKind::kCuda};
  } else {
    void* const mapped = map(attach::kSnapshotDescriptor, offer.snapshot_bytes);
    snapshots_ = {reinterpret_cast<uintptr_t>(mapped), offer.snapshot_bytes, MemoryKind::kHost};
  }
  daemon_doorbell_ =
      FileDescriptor(::dup(message.descriptors[attach::kDaemonDoorbellDescriptor].get()));
  own_doorbell_ =
      FileDescriptor(::dup(message.descriptors[attach::kTrainerDoorbellDescriptor].get()));
  EXPECT_TRUE(socket_.Send(attach::MessageType::kArenaReady));
}

void SnapshotTrainer::Publish(uint64_t round, std::byte value) {
  const auto slot = static_cast<uint32_t>(round % layout_.slots);
  const std::vector<std::byte> snapshot(layout_.snapshot_bytes, value);
  const absl::Status written = copier_.Copy(
      HostRegion(snapshot), PartOf(snapshots_, layout_.SlotOffset(slot), layout_.snapshot_bytes));
  EXPECT_TRUE(written.ok()) << written;
  page_->slot_words[slot].store(control_page::SlotWord(round, control_page::SlotState::kHeld),
                                std::memory_order_release);
  Post(control_page::CommandKind::kPublish, round, slot);
  Post(control_page::CommandKind::kCollect, round, 0);
}

void SnapshotTrainer::Post(control_page::CommandKind kind, uint64_t round, uint32_t slot) {
  const uint64_t posted = page_->commands_posted.load();
  page_->commands[posted % control_page::kCommandsMax] = {round, static_cast<uint32_t>(kind), slot,
                                                          0};
  page_->commands_posted.store(posted + 1, std::memory_order_release);
  const uint64_t one = 1;
  EXPECT_EQ(::write(daemon_doorbell_.get(), &one, sizeof one), ssize_t{sizeof one});
}

std::vector<std::optional<std::byte>> SnapshotTrainer::Collect(uint64_t round) {
  while (page_->collected_round.load(std::memory_order_acquire) < round) {
    pollfd rung{own_doorbell_.get(), POLLIN, 0};
    if (::poll(&rung, 1, kPatienceMs) != 1) {
      ADD_FAILURE() << "round " << round << " does not end";
      return {};
    }
    uint64_t rings = 0;
    EXPECT_EQ(::read(own_doorbell_.get(), &rings, sizeof rings), ssize_t{sizeof rings});
  }
  const auto* const collected = reinterpret_cast<const control_page::CollectedSegment*>(
      reinterpret_cast<const char*>(page_) + control_page::CollectedOffset());
  auto* const mixed = reinterpret_cast<control_page::MixedSegment*>(
      reinterpret_cast<char*>(page_) + control_page::MixedOffset(layout_.segments.size()));
  std::vector<std::optional<std::byte>> values;
  for (size_t segment = 0; segment < layout_.segments.size(); ++segment) {
    values.emplace_back();
    if (collected[segment].delivered == 0) continue;
    const SegmentPlace& place = layout_.segments[segment];
    std::vector<std::byte> bytes(place.total_bytes);
    const uint64_t offset = layout_.InboxOffset(collected[segment].buffer) + place.offset;
    const absl::Status read =
        copier_.Copy(PartOf(snapshots_, offset, place.total_bytes), HostRegion(bytes));
    EXPECT_TRUE(read.ok()) << read;
    const bool is_whole =
        std::all_of(bytes.begin(), bytes.end(), [&](std::byte b) { return b == bytes[0]; });
    values.back() = is_whole ? bytes[0] : kMixture;
    mixed[segment] = {static_cast<uint32_t>(Outcome::kArrived), 0, 0};
  }
  Post(control_page::CommandKind::kMixed, round, 0);
  return values;
}

}  // namespace weightmesh
