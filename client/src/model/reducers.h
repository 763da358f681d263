// Reducers: the thread pool that computes the outer steps of the segments that this replica owns.
// The threads run at low priority, so that they use only the processor time that training leaves.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <mutex>
#include <optional>

#include "client/src/global/protocol.h"

namespace weightmesh::client {

class Reducers {
 public:
  // The threads that the model can keep busy, within the spare cores.
  static uint32_t CountFor(const global::Layout& layout);

  // `mutex` guards `protocol` and this; both must outlive this. `on_reduced` runs under the lock.
  Reducers(global::Protocol* protocol, std::mutex* mutex,
           std::function<void(const global::Reduction&)> on_reduced)
      : protocol_(*protocol), mutex_(*mutex), on_reduced_(std::move(on_reduced)) {}

  // Each thread calls this. It returns after Stop. `on_result` runs under the lock after each
  // result, when the thread has taken its next work.
  void Run(const std::function<void()>& on_result);

  // These need the lock.
  void Wake();
  void Stop();
  // Whether more results are about to come.
  bool is_busy() const { return busy_ != 0; }
  // Of all threads, with their waits for a core.
  double busy_seconds() const { return busy_seconds_; }

 private:
  global::Protocol& protocol_;
  std::mutex& mutex_;
  const std::function<void(const global::Reduction&)> on_reduced_;
  std::condition_variable has_work_;
  uint32_t busy_ = 0;
  double busy_seconds_ = 0;
  std::optional<std::chrono::steady_clock::time_point> woken_at_;  // until a thread gets a core
  bool is_stopped_ = false;
};

}  // namespace weightmesh::client
