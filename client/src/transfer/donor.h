// Donor: sends weights or state to a replica that joins, on a thread of its own, while the trainer
// goes on. It serves one at a time, so it holds one copy at most. Used by the handle's thread.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <memory>
#include <thread>

#include "client/src/model/local_model.h"
#include "client/src/transfer/transfer.h"

namespace weightmesh::client {

// A joiner asks for the weights in this many transfers, so that a donor copies little at a time.
// The low byte of a transfer_id names the stretch.
inline uint32_t JoinStretches(uint64_t parameters) {
  return std::clamp<uint64_t>(parameters / 1'500'000, 1, 16);
}

// Each transfer_id of a joiner has this bit. With this low byte the joiner asks for brief state.
constexpr uint64_t kOfJoiner = uint64_t{1} << 63;
constexpr uint64_t kBriefState = 1;

// Calls options.open_state. Leaves `parts` without sizes if the trainer does without the transfer.
Status OpenState(const AttachPlan& plan, bool sends, bool is_brief, Parts* parts);

class Donor {
 public:
  Donor() = default;
  // Ends the transfer. The joiner then asks another replica.
  ~Donor();
  Donor(const Donor&) = delete;
  Donor& operator=(const Donor&) = delete;

  // Whether `transfer_id`, from the control page, is new and can be served now.
  bool IsInvited(uint64_t transfer_id) const {
    return transfer_id != 0 && transfer_id != served_ && job_.expired();
  }
  // Both do nothing unless IsInvited. A shortage is no failure: the joiner asks another replica.
  Status SendWeights(uint64_t transfer_id, const LocalModel& model, const Weights& weights);
  Status SendState(uint64_t transfer_id, const AttachPlan& plan);

 private:
  // The joiner meets this replica while `open` makes the copy, however long that takes.
  Status Send(const AttachPlan& plan, uint64_t transfer_id, uint64_t parts,
              const std::function<Status(Parts*)>& open);

  uint64_t served_ = 0;
  std::weak_ptr<Transfer> job_;  // the thread owns it
  std::thread thread_;
};

}  // namespace weightmesh::client
