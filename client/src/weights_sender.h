// WeightsSender: sends one window of the weights to a replica that joins, on a thread of its own,
// while the trainer goes on. Used by the handle's thread.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <thread>
#include <vector>

#include "client/src/attach_plan.h"
#include "client/src/side_run.h"

namespace weightmesh::client {

class WeightsSender {
 public:
  // Begins at once. `own_id` and `ticket` are those of JoinMeeting. Throws std::system_error if the
  // system gives no thread.
  WeightsSender(const AttachPlan& plan, uint64_t own_id, uint64_t ticket,
                std::vector<float> window);
  // Ends the transfer. The joiner then asks another replica.
  ~WeightsSender();
  WeightsSender(const WeightsSender&) = delete;
  WeightsSender& operator=(const WeightsSender&) = delete;

  bool is_done() const { return is_done_.load(); }

 private:
  void Send();

  std::vector<float> window_;
  std::unique_ptr<SideRun> side_;  // null when it is done; the ForkLock guards the pointer
  std::atomic<bool> is_done_ = false;
  std::thread thread_;
};

}  // namespace weightmesh::client
