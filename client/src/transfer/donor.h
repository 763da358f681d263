// Donor: sends a copy of this replica's weights, or of its trainer's state, to a replica that joins
// the run. The joiner *invites* it: the daemon shows the id of a Transfer in shared memory, and the
// trainer finds it at its next step. The Donor then makes a copy, and sends it on a thread of its
// own while the training goes on. It serves one joiner at a time, so it holds at most one copy. Its
// methods run on the trainer's thread.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <memory>
#include <thread>

#include "client/src/model/flat_weights.h"
#include "client/src/transfer/transfer.h"

namespace weightmesh::client {

// A joiner fetches the weights in this many equal parts, so that a donor copies little at a time.
// The low byte of the transfer's id says which part.
inline uint32_t JoinStretches(uint64_t parameters) {
  return std::clamp<uint64_t>(parameters / 1'500'000, 1, 16);
}

// The id of a joiner's transfer has this bit. In a transfer of state, the low byte kBriefState asks
// for a shortened state, because the joiner's link is slow.
constexpr uint64_t kOfJoiner = uint64_t{1} << 63;
constexpr uint64_t kBriefState = 1;

// Asks the trainer (options.open_state) for the callbacks that read or write its state. `parts`
// stays without sizes if the trainer declines.
Status OpenState(const AttachPlan& plan, bool sends, bool is_brief, Parts* parts);

class Donor {
 public:
  Donor() = default;
  // Ends the transfer. The joiner then asks another replica.
  ~Donor();
  Donor(const Donor&) = delete;
  Donor& operator=(const Donor&) = delete;

  // Whether `transfer_id` is a new invitation, and no other transfer is under way.
  bool IsInvited(uint64_t transfer_id) const {
    return transfer_id != 0 && transfer_id != served_ && job_.expired();
  }
  // Both do nothing unless IsInvited. A lack of memory or threads is no error, because the joiner
  // then asks another replica.
  Status SendWeights(uint64_t transfer_id, const AttachPlan& plan, const FlatWeights& flat,
                     const Weights& weights);
  Status SendState(uint64_t transfer_id, const AttachPlan& plan);

 private:
  // Starts the thread, and then calls `open` to make the copy. So the joiner hears from this
  // replica at once, however long the copy takes.
  Status Send(const AttachPlan& plan, uint64_t transfer_id, uint64_t parts,
              const std::function<Status(Parts*)>& open);

  uint64_t served_ = 0;          // the id of the last invitation
  std::weak_ptr<Transfer> job_;  // the thread owns it
  std::thread thread_;
};

}  // namespace weightmesh::client
