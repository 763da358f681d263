// The transport fills one vector while the core empties another; then they swap.
#include "daemon/runtime/loop/data_events.h"

#include <string>
#include <utility>

#include "daemon/core/base/fair_share.h"

namespace weightmesh {

DataEvents::DataEvents(Executor* executor, std::function<void(const Event&)> feed)
    : executor_(executor), feed_(std::move(feed)) {}

void DataEvents::OnPullRequest(const PullRequest& request) {
  PushUnsolicited(request.peer, PullRequested{request});
}
void DataEvents::OnPullCancel(NodeId peer, RequestId request_id) {
  PushUnsolicited(peer, PullCancelled{peer, request_id});
}
void DataEvents::OnPullAnswer(const PullAnswer& answer) { Push(PullAnswered{answer}); }
void DataEvents::OnPullEnded(RequestId request_id, PullEnd end) {
  Push(PullEnded{request_id, end});
}
void DataEvents::OnSendEnded(SendId send_id, bool sent) { Push(SendEnded{send_id, sent}); }
void DataEvents::OnLinkDown(NodeId peer, absl::string_view reason) {
  Push(LinkDown{peer, std::string(reason)});
}
void DataEvents::OnFrameRefused(NodeId peer, FrameRefusal reason) {
  {
    MutexLock lock(&mutex_);
    CountRefused(peer, reason);
  }
  PostDrain();
}

// Wakes the core at the end of a batch. If it woke at the first event, both threads would run at
// the same time, and wake each other for every segment.
void DataEvents::OnBatchBegan() { in_batch_ = true; }
void DataEvents::OnBatchEnded() {
  in_batch_ = false;
  PostDrain();
}

void DataEvents::AfterEvents(const std::function<void()>& task) {
  {
    MutexLock lock(&mutex_);
    after_gathered_ = task;
  }
  PostDrain();
}

std::map<NodeId, FrameRefusals> DataEvents::refused() const {
  MutexLock lock(&mutex_);
  return refused_;
}

void DataEvents::Push(Event event) {
  {
    MutexLock lock(&mutex_);
    gathered_.push_back(std::move(event));
  }
  PostDrain();
}

void DataEvents::PushUnsolicited(NodeId peer, Event event) {
  {
    MutexLock lock(&mutex_);
    size_t& of_peer = unsolicited_by_peer_[peer];
    if (HasFairShare(of_peer, unsolicited_, kUnsolicitedMax)) {
      ++of_peer;
      ++unsolicited_;
      gathered_.push_back(std::move(event));
    } else {
      CountRefused(peer, FrameRefusal::kOverrun);
    }
  }
  PostDrain();
}

// Tells the core at 1, 10, 100, … refused frames. The core logs each such event, and many bad
// frames must not lead to many log lines.
void DataEvents::CountRefused(NodeId peer, FrameRefusal reason) {
  const bool counted_apart = refused_.size() < kPeersCountedMax || refused_.count(peer) > 0;
  const NodeId counted_as = counted_apart ? peer : NodeId{};
  const uint64_t count = ++refused_[counted_as][static_cast<size_t>(reason)];
  if (IsPowerOfTen(count)) gathered_.push_back(FramesRefused{counted_as, reason, count});
}

void DataEvents::PostDrain() {
  if (in_batch_) return;
  {
    MutexLock lock(&mutex_);
    if (posted_ || (gathered_.empty() && !after_gathered_)) return;
    posted_ = true;
  }
  executor_->Post([this] { Drain(); });
}

void DataEvents::Drain() {
  std::function<void()> after;
  {
    MutexLock lock(&mutex_);
    std::swap(gathered_, draining_);
    std::swap(after_gathered_, after);
    unsolicited_ = 0;
    unsolicited_by_peer_.clear();
    posted_ = false;
  }
  for (const Event& event : draining_) feed_(event);
  draining_.clear();
  if (after) after();
}

}  // namespace weightmesh
