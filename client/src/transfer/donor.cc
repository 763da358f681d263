// Sends a copy of this replica's weights, or of its trainer's state, to a replica that joins the
// run. The joiner *invites* this replica with the id of a Transfer, whose low byte says what it
// wants.
//
// The trainer's thread makes the copy, and a background thread sends it while the training goes on.
// The data is described as Parts: numbered byte strings with callbacks to read them. The thread
// frees the copy itself, because the trainer's next call of the library may be a long time away.
// Most failures are ignored here, because the joiner then asks another replica.
//
// At a step with an invitation, the trainer calls SendWeights or SendState. Both do nothing unless
// IsInvited, which means that the id differs from the last one (`served_`), and that no transfer is
// under way. The thread owns the transfer, so the weak pointer `job_` expires when that ends. If no
// copy is made, the promise in Send is dropped, which ends the thread with an exception.
#include "client/src/transfer/donor.h"

#include <pthread.h>

#include <cmath>
#include <csignal>
#include <cstring>
#include <exception>
#include <future>
#include <utility>
#include <vector>

#include "client/src/link/fork_lock.h"

namespace weightmesh::client {
namespace {

// The background thread. It keeps the transfer alive until the copy is ready, and then sends it.
void RunDonor(const std::shared_ptr<Transfer>& transfer, std::future<Parts> opened) {
  sigset_t all;  // signals are for the trainer's threads
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  try {
    Status status = transfer->KeepAlive();
    while (status.ok() && opened.wait_for(kProgressInterval) != std::future_status::ready) {
      status = transfer->KeepAlive();
    }
    const Parts parts = opened.get();
    if (status.ok()) {
      (void)transfer->Run(parts);
    } else {
      parts.end(status);
    }
  } catch (const std::exception&) {
    // There are no parts, or no memory. As after any failure, the joiner asks again.
  }
}

}  // namespace

// Asks the trainer for the callbacks that read or write its state. `is_brief` allows a shortened
// state, for a slow link. `parts` stays empty if the trainer declines.
Status OpenState(const AttachPlan& plan, bool sends, bool is_brief, Parts* parts) {
  auto given = WEIGHTMESH_INIT(weightmesh_transfer);
  given.parts = plan.state_parts;
  given.is_brief = is_brief ? 1 : 0;
  if (plan.open_state(sends ? 1 : 0, &given, plan.progress_context) != 0) return {};
  given.parts = plan.state_parts;  // the callback must not change this
  Status status = PartsOf(given, parts);
  if (!status.ok()) parts->end(status);
  return status;
}

// Cut ends the thread's waits at once. It needs the lock that guards the sockets against a fork.
Donor::~Donor() {
  if (const std::shared_ptr<Transfer> transfer = job_.lock()) {
    const ForkLock lock;
    transfer->Cut(lock);
  }
  // A garbage collector may detach the handle within a callback of that thread.
  if (thread_.get_id() == std::this_thread::get_id()) thread_.detach();
  if (thread_.joinable()) thread_.join();
}

// Sends one of the equal ranges in which a joiner fetches the weights. One with NaN is not sent.
Status Donor::SendWeights(uint64_t transfer_id, const AttachPlan& plan, const FlatWeights& flat,
                          const Weights& weights) {
  if (!IsInvited(transfer_id)) return {};
  return Send(plan, transfer_id, /*parts=*/1, [&](Parts* parts) {
    const uint32_t ranges = JoinStretches(flat.size());
    const ParameterRange range = flat.Part(static_cast<uint8_t>(transfer_id) % ranges, ranges);
    std::vector<float> copy(range.count);
    Status status = flat.Read(weights, range.first, copy);
    if (!std::ranges::all_of(copy, [](float x) { return std::isfinite(x); })) return status;
    parts->sizes = {copy.size() * sizeof(float)};
    parts->read = [copy = std::move(copy)](uint64_t, uint64_t offset, std::span<std::byte> to) {
      std::memcpy(to.data(), &copy[offset / sizeof(float)], to.size());
      return Status{};
    };
    return status;
  });
}

// Sends the trainer's state, such as the optimizer's. The low byte asks for a shortened state only
// in an id with the bit kOfJoiner, which the library sets for a join.
Status Donor::SendState(uint64_t transfer_id, const AttachPlan& plan) {
  if (!IsInvited(transfer_id)) return {};
  const bool is_from_joiner = (transfer_id & kOfJoiner) != 0;
  const bool is_brief = is_from_joiner && static_cast<uint8_t>(transfer_id) == kBriefState;
  return Send(plan, transfer_id, plan.state_parts,
              [&](Parts* parts) { return OpenState(plan, /*sends=*/true, is_brief, parts); });
}

// Starts the thread, and only then makes the copy with `open`. So the joiner hears from this
// replica at once, however long the copy takes.
Status Donor::Send(const AttachPlan& plan, uint64_t transfer_id, uint64_t parts,
                   const std::function<Status(Parts*)>& open) {
  served_ = transfer_id;
  if (thread_.joinable()) thread_.join();
  try {
    // The higher rank sends, and the joiner has 0. The patience is short, because the joiner is
    // waiting already, unless it has just given up.
    auto transfer =
        std::make_shared<Transfer>(plan,
                                   transfer::Request{.transfer_id = transfer_id,
                                                     .parts = static_cast<uint32_t>(parts),
                                                     .rank = 1,
                                                     .patience_ms = 2000},
                                   /*ends_wait=*/nullptr);
    std::promise<Parts> opened;
    job_ = transfer;
    thread_ = std::thread(RunDonor, std::move(transfer), opened.get_future());
    Parts copy;
    Status status = open(&copy);
    if (status.ok() && !copy.sizes.empty()) opened.set_value(std::move(copy));
    return status;
  } catch (const std::exception&) {
    return {};
  }
}

}  // namespace weightmesh::client
