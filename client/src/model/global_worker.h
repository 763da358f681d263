// GlobalWorker: runs the global model's Protocol (global/protocol.h) in the background, for one
// connection to the daemon. One thread sends and receives datagrams through the daemon's mailbox,
// and the reducer threads compute outer steps. So a trainer that computes or evaluates delays no
// other replica.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "client/src/base/unique_fd.h"
#include "client/src/global/protocol.h"
#include "client/src/global/rate_cap.h"
#include "client/src/link/mailbox.h"
#include "client/src/model/reducers.h"

namespace weightmesh::client {

class GlobalWorker {
 public:
  struct Options {
    std::string socket_path = {};
    uint64_t replica_high = 0;
    uint64_t replica_low = 0;
    uint64_t lineage = 0;
    uint64_t step = 0;
    uint64_t replicas = 1;  // a guess
    bool joins = false;
    uint32_t reducers = 1;
    double rate_max = 0;  // bytes a second in each direction; 0: any
    // Called under the lock, before the step is sent.
    std::function<void(const global::Reduction&)> on_reduced = {};
  };
  struct Traffic {
    uint64_t bytes_sent = 0;
    uint64_t bytes_received = 0;
    // Decaying sums over the time in which datagrams were in flight. Their ratio is the link's
    // rate.
    double recent_bytes = 0;
    double recent_seconds = 0;
  };

  // `model` must outlive this. From now on every access to it needs Lock().
  GlobalWorker(global::GlobalModel* model, Options options);
  ~GlobalWorker();

  // Call it once. Fails as Mailbox::Open, or with RESOURCES.
  Status Start();

  // All methods below require this lock.
  std::unique_lock<std::mutex> Lock() {
    const std::lock_guard next(next_in_line_);
    return std::unique_lock(mutex_);
  }
  global::Protocol& protocol() { return protocol_; }
  const Traffic& traffic() const { return traffic_; }
  // For operators. The worker passes it to the daemon.
  mail::Report Describe();
  double owner_seconds() const { return reducers_.busy_seconds() / options_.reducers; }
  void set_bits(uint32_t bits) { bits_ = bits; }
  void set_rate_max(double rate) { rate_max_ = rate; }
  // Not OK once the mailbox has closed.
  const Status& status() const { return status_; }
  // Call it after giving the protocol new work.
  void Wake();
  // Waits until the protocol may have made progress since the last call, or until `end`.
  void Await(std::unique_lock<std::mutex>& lock, Clock::time_point end) {
    moved_.wait_until(lock, end, [this] { return std::exchange(has_moved_, false); });
  }

 private:
  void RunThread(void (GlobalWorker::*loop)());
  Status OpenMailbox(uint64_t replicas, Mailbox::News* news);
  void ServeMailbox();
  Status Serve(const Mailbox::News& news);
  void TakeDatagrams(std::vector<mail::Note>* notes,
                     std::vector<std::optional<global::Datagram>>* datagrams);
  Status Report();
  void Reduce();
  void NoteMove();
  // Whether a datagram that is not full should wait for the steps that are being computed.
  bool Lingers();

  const Options options_;
  const global::Layout& layout_;
  const Clock::time_point begun_ = Clock::now();
  std::atomic<double> rate_max_ = options_.rate_max;
  UniqueFd doorbell_;
  std::vector<std::thread> threads_;

  // Of the mailbox's thread.
  Mailbox mailbox_;
  std::vector<uint32_t> sent_bytes_;  // by slot
  std::vector<uint32_t> free_slots_;
  std::map<global::PeerId, size_t> datagram_bytes_;
  global::PeerId last_reader_ = 0;
  global::RateCap outbound_;
  global::RateCap inbound_;
  std::deque<mail::Note> arrived_;  // datagrams that wait for the cap
  double tick_seconds_ = global::Protocol::kTickSeconds;
  double unmeasured_seconds_ = 0;
  Clock::time_point served_at_ = begun_;
  Clock::time_point report_due_ = begun_;

  std::mutex next_in_line_;  // makes Lock fair: a thread that relocks queues behind a waiting one
  std::mutex mutex_;
  std::condition_variable moved_;
  bool has_moved_ = false;
  global::Protocol protocol_;
  Reducers reducers_{&protocol_, &mutex_, options_.on_reduced};
  Clock::time_point flushed_at_ = begun_;  // when datagrams of any size could last leave
  uint64_t full_at_ = 0;  // the Outbox::posted_bytes at which a datagram may be full
  Traffic traffic_;
  uint32_t bits_ = 0;
  Status status_;
};

}  // namespace weightmesh::client
