// DataEvents: passes the events of a transport from its thread to the core's.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "daemon/core/base/mutex.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/statistics.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

// One for each transport. Events keep their order, and one wake-up of the core's thread serves all
// waiting events. There is always room for the ends of pulls and sends, since the core limits how
// many it starts. Of requests and cancels at most kUnsolicitedMax may wait, and of one peer its
// fair share; more are refused.
class DataEvents final : public TransportSink {
 public:
  static constexpr size_t kUnsolicitedMax = 65536;
  // Peers with their own counts of refused frames. Frames of further peers count for an unknown
  // sender.
  static constexpr size_t kPeersCountedMax = 4096;

  // `feed` runs on the executor's thread. `executor` must outlive this.
  DataEvents(Executor* executor, std::function<void(const Event&)> feed);

  void OnPullRequest(const PullRequest& request) override;
  void OnPullCancel(NodeId peer, RequestId request_id) override;
  void OnPullAnswer(const PullAnswer& answer) override;
  void OnPullEnded(RequestId request_id, PullEnd end) override;
  void OnSendEnded(SendId send_id, bool sent) override;
  void OnLinkDown(NodeId peer, absl::string_view reason) override;
  void OnFrameRefused(NodeId peer, FrameRefusal reason) override;
  void OnBatchBegan() override;
  void OnBatchEnded() override;
  void AfterEvents(const std::function<void()>& task) override;

  // Refused frames by sender; a zero NodeId: unknown. Any thread.
  std::map<NodeId, FrameRefusals> refused() const;

 private:
  void Push(Event event);
  void PushUnsolicited(NodeId peer, Event event);
  void PostDrain();
  void CountRefused(NodeId peer, FrameRefusal reason) ABSL_EXCLUSIVE_LOCKS_REQUIRED(mutex_);
  void Drain();

  Executor* const executor_;
  const std::function<void(const Event&)> feed_;
  std::vector<Event> draining_;  // used by the executor's thread
  bool in_batch_ = false;        // used by the transport's thread

  mutable Mutex mutex_;
  std::vector<Event> gathered_ ABSL_GUARDED_BY(mutex_);
  std::function<void()> after_gathered_ ABSL_GUARDED_BY(mutex_);
  size_t unsolicited_ ABSL_GUARDED_BY(mutex_) = 0;
  absl::flat_hash_map<NodeId, size_t> unsolicited_by_peer_ ABSL_GUARDED_BY(mutex_);
  bool posted_ ABSL_GUARDED_BY(mutex_) = false;
  std::map<NodeId, FrameRefusals> refused_ ABSL_GUARDED_BY(mutex_);
};

}  // namespace weightmesh
