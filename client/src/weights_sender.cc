// The thread frees its memory itself, because the trainer's next call may be far away.
#include "client/src/weights_sender.h"

#include <pthread.h>

#include <csignal>
#include <exception>
#include <utility>

#include "client/src/link/fork_lock.h"

namespace weightmesh::client {

WeightsSender::WeightsSender(const AttachPlan& plan, uint64_t own_id, uint64_t ticket,
                             std::vector<float> window)
    : window_(std::move(window)),
      side_(std::make_unique<SideRun>(plan, JoinMeeting(plan, own_id, ticket), nullptr)),
      thread_([this] { Send(); }) {}

WeightsSender::~WeightsSender() {
  {
    const ForkLock lock;
    if (side_ != nullptr) side_->Cut(lock);
  }
  thread_.join();
}

void WeightsSender::Send() {
  sigset_t all;  // signals are for the trainer's threads
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  try {
    (void)side_->Copy(window_, /*holds=*/true);
  } catch (const std::exception&) {
    // As after any failure, the joiner asks again.
  }
  std::unique_ptr<SideRun> ended;
  {
    const ForkLock lock;
    ended = std::move(side_);
  }
  ended.reset();
  window_ = std::vector<float>();
  is_done_ = true;
}

}  // namespace weightmesh::client
