// Reducers: the thread pool that computes outer steps. The threads run at low priority, so that
// they use only the processor time that training leaves.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The work for one outer step is a Reduction. A thread takes it from the Protocol under the lock,
// computes it without the lock, and gives it back.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <mutex>
#include <optional>

#include "client/src/sync/global/protocol/protocol.h"

namespace weightmesh::client {

class Reducers {
 public:
  // How many threads a model of this size can keep busy, within the machine's spare cores.
  static uint32_t CountFor(const global::Layout& layout);

  // `mutex` guards `protocol` and this; both must outlive this. `on_reduced` runs under the lock.
  Reducers(global::Protocol* protocol, std::mutex* mutex,
           std::function<void(const global::Reduction&)> on_reduced)
      : protocol_(*protocol), mutex_(*mutex), on_reduced_(std::move(on_reduced)) {}

  // Each thread calls this. It returns after Stop. `on_result` runs under the lock after each
  // result, when the thread has taken its next work.
  void Run(const std::function<void()>& on_result);

  // These need the lock. Wake starts a thread if the protocol may have work.
  void Wake();
  void Stop();
  // Whether more results are about to come.
  bool is_busy() const { return busy_ != 0; }
  // The working time of all threads together, including their waits for a core.
  double busy_seconds() const { return busy_seconds_; }

 private:
  global::Protocol& protocol_;
  std::mutex& mutex_;
  const std::function<void(const global::Reduction&)> on_reduced_;
  std::condition_variable has_work_;
  uint32_t busy_ = 0;  // how many threads are computing
  double busy_seconds_ = 0;
  // When Wake was called, until a thread has got a core.
  std::optional<std::chrono::steady_clock::time_point> woken_at_;
  bool is_stopped_ = false;
};

}  // namespace weightmesh::client
