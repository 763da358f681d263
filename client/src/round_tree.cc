// The part of RoundDriver for rounds of the exact tree, in which every segment counts.
#include <vector>

#include "client/src/round_driver.h"

namespace weightmesh::client {

// A mix takes the good blocks of a corrupt segment, and cannot be repeated. So this comes first.
Status RoundDriver::PullCorruptAgain(Wake* wake, weightmesh_round* result) {
  const control_page::ControlPage& page = arena_->page();
  while (*wake == Wake::kRung) {
    const uint64_t word = page.tree_delivery.load(std::memory_order_acquire);
    tree_ = TreeDeliveryOfWord(word);
    if (tree_.repeats_left == 0 || !commands_.HasRoomForRound()) break;
    for (size_t segment = 0; segment < mixes_.size(); ++segment) ReadCollected(0, segment);
    if (Status status = processor_->Verify(deliveries_, mixes_); !status.ok()) return status;
    bool any_is_corrupt = false;
    for (size_t segment = 0; segment < mixes_.size(); ++segment) {
      if (deliveries_[segment].snapshot == nullptr) continue;
      WriteMixed(0, segment);
      any_is_corrupt |= mixes_[segment].outcome == Outcome::kCorrupt;
    }
    if (!any_is_corrupt) break;
    commands_.Post(control_page::CommandKind::kPullAgain, pending_.round);
    link_->Ring();
    *wake = AwaitAnswer([&] { return page.tree_delivery.load(std::memory_order_acquire) != word; },
                        result);
  }
  return {};
}

// x + 1·(peer - x) may differ from peer in the last bit.
Status RoundDriver::CopyArrived(const Weights& weights) {
  std::vector<Delivery> arrived = deliveries_;
  for (size_t segment = 0; segment < arrived.size(); ++segment) {
    if (mixes_[segment].outcome != Outcome::kArrived) arrived[segment].snapshot = nullptr;
  }
  return processor_->Replace(arrived, weights);
}

}  // namespace weightmesh::client
