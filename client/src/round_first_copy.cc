// RoundDriver::CopyFirstWeights: the trainer's tasks while the founders get equal weights.
#include <algorithm>
#include <memory>
#include <utility>

#include "client/src/round_driver.h"

namespace weightmesh::client {
namespace {

using control_page::CopyTask;

// The daemon pulls damaged segments again. After so many tries the damage is no accident.
constexpr int kTakesMax = 32;

// The checksums of the copy name the weights, and not the replica that has offered them.
SealKey FirstWeightsKey(const control_page::ControlPage& page, size_t segment) {
  return {0, page.copy_tag.load(std::memory_order_acquire), 0, segment};
}

}  // namespace

Status RoundDriver::CopyFirstWeights(const ModelLayout& layout, const Weights& weights,
                                     WaitLimit limit) {
  const control_page::ControlPage& page = arena_->page();
  std::unique_ptr<Processor> copier;
  Status status = stream_ == nullptr ? processor_->ForLayout(&layout, &copier) : Status{};
  uint64_t done = 0;  // the last task
  uint64_t moving_pulses = 0;
  limit.NoteProgress();
  for (int bad_takes = 0; status.ok() && bad_takes < kTakesMax;) {
    const uint64_t word = page.copy_task.load(std::memory_order_acquire);
    const CopyTask task = control_page::CopyTaskOf(word);
    if (task == CopyTask::kEnd) return {};
    if (std::exchange(done, word) != word) {
      bool is_good = true;
      if (task != CopyTask::kOffer) {
        status = TakeFirstWeights(copier.get(), weights, &is_good);
      } else if (stream_ == nullptr) {
        status = copier->Publish(FirstWeightsKey(page, 0), weights, arena_->Slot(0));
      }
      bad_takes += is_good ? 0 : 1;
      if (status.ok()) commands_.Post(control_page::CommandKind::kCopyTaskDone, word);
      link_->Ring();
      continue;
    }
    const uint64_t before = std::exchange(moving_pulses, page.moving_pulses.load());
    if (moving_pulses != before) limit.NoteProgress();
    if (limit.IsOver()) {
      return {
          WEIGHTMESH_START_TIMEOUT,
          "the first weights did not reach all founders in time. If start_timeout_ms is set, leave "
          "it 0, "
          "which waits as long as data arrives. Otherwise a founder hangs or cannot be reached: "
          "see weightmeshctl topology and weightmeshctl doctor"};
    }
    const Wake wake = link_->Wait(std::min(limit.end(), Clock::now() + kProgressInterval));
    if (wake == Wake::kGone) return Gone();
    if (wake == Wake::kInterrupted) return Interrupted();
  }
  if (!status.ok()) return status;
  return Refused(
      "the first weights arrive damaged again and again: look for a faulty network card or memory, "
      "and for a write out of bounds in a trainer");
}

Status RoundDriver::TakeFirstWeights(Processor* copier, const Weights& weights, bool* is_good) {
  if (stream_ != nullptr) {
    lacks_first_weights_ = true;
    std::fill_n(arena_->mixed(), mixes_.size(),
                control_page::MixedSegment{static_cast<uint32_t>(Outcome::kArrived), 0, 0});
    return {};
  }
  for (size_t segment = 0; segment < deliveries_.size(); ++segment) {
    deliveries_[segment] = {arena_->Slot(0), FirstWeightsKey(arena_->page(), segment)};
  }
  if (Status status = copier->Verify(deliveries_, mixes_); !status.ok()) return status;
  for (size_t segment = 0; segment < mixes_.size(); ++segment) {
    WriteMixed(/*nth=*/0, segment);
    *is_good = *is_good && mixes_[segment].outcome == Outcome::kArrived;
  }
  return *is_good ? copier->Replace(deliveries_, weights) : Status{};
}

}  // namespace weightmesh::client
