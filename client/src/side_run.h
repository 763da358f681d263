// SideRun: a short run beside a replica's own, which moves one window of exact weights or of
// other state. Used by one thread, except for Cut.
//
// Slots that are rounded, or hold only a fragment, cannot give a replica the exact weights of
// another. So a start, a join and a consensus go by side runs, which are transfers
// (weightmesh_options.is_transfer). So does a transfer of state (transfer.h). A window at a time
// needs little memory.
#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <initializer_list>
#include <memory>
#include <span>
#include <string>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/attach_plan.h"
#include "client/src/base/status.h"
#include "client/src/link/fork_lock.h"

namespace weightmesh::client {

class Attachment;

// Replicas that have just met in another run wait so long for each other.
constexpr std::chrono::milliseconds kMeetingPatience{15'000};

// Into how many windows a model is cut for a copy, and for a mean. Each costs a few round trips.
uint32_t CopyWindows(uint64_t parameters);
uint32_t MeanWindows(uint64_t parameters);

// Who meets in a side run. All give the same, except for `patience`.
struct SideMeeting {
  std::string run_id;
  uint32_t replicas = 2;
  std::chrono::milliseconds patience{};  // for the others, and then for the next data
  // The replica that is invited, and the number that it sees.
  uint64_t guest = 0;
  uint64_t ticket = 0;
  const char* settings = nullptr;  // attach::kWeightsTransfer, if it is invited to send weights
};

// The run_id of a side run of `plan`'s run. `numbers` tell it from others of the same `purpose`.
std::string SideRunId(const AttachPlan& plan, const char* purpose,
                      std::initializer_list<uint64_t> numbers);
// The run_id under which Python trainers before release 0.3 wait for the transfer `meeting`.
std::string EarlierTransferId(const AttachPlan& plan, uint64_t meeting);
// The meeting of a replica that joins with its donor. The ticket names the window.
SideMeeting JoinMeeting(const AttachPlan& plan, uint64_t donor, uint64_t ticket);
uint64_t NewTicket(uint32_t window);
constexpr uint32_t WindowOfTicket(uint64_t ticket) { return static_cast<uint8_t>(ticket); }

class SideRun {
 public:
  // `ends_wait` is asked about once a second, and may be empty.
  SideRun(const AttachPlan& plan, SideMeeting meeting, std::function<bool()> ends_wait);
  ~SideRun();

  // Gives all replicas the window of one that `holds` it. Fails if none of those is left.
  Status Copy(std::span<float> window, bool holds);

  // Meets the others, for any number of Average. `window` must outlive these.
  Status Open(std::span<float> window);
  // The same, and gives all replicas the window of the one with the highest `rank`.
  Status OpenWithCopy(std::span<float> window, uint64_t rank);
  // After a copy: fails unless the window is from a replica of rank 1.
  Status CheckHolder();
  // weightmesh_consensus over the window. Replicas with different `number` are never mixed.
  Status Average(uint32_t number, double epsilon, uint64_t timeout_ms,
                 weightmesh_agreement* result);
  // From now on Average gives this replica the mean of the others.
  void OnlyReceive();
  void Leave();

  // Any thread that holds the lock. Ends every wait.
  void Cut(const ForkLock& lock);

 private:
  weightmesh_options Options();
  Status Attach(const weightmesh_options& options, std::span<float> window);

  const std::string socket_path_;
  const std::string replica_name_;
  const SideMeeting meeting_;
  const std::function<bool()> ends_wait_;
  const std::unique_ptr<Attachment> attachment_;
  void* data_ = nullptr;
  weightmesh_weights weights_ = WEIGHTMESH_INIT(weightmesh_weights);
};

}  // namespace weightmesh::client
