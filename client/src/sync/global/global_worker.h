// GlobalWorker: the background threads that run the sync protocol of local_steps="auto"
// (global/protocol/protocol.h), for one connection to the daemon. Because of them, a trainer that
// computes or evaluates delays no other replica.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// One thread sends and receives datagrams through the *mailbox*, which is shared memory with the
// daemon, divided into one *slot* per datagram. The *reducer* threads compute the outer steps of
// the segments that this replica owns. One lock guards the protocol.
//
// The trainer constructs it and calls Start. In each step it takes Lock, gives work to protocol(),
// calls Wake, and may Await the results. The destructor stops the threads.
//
// The library and the daemon pass *notes* about the slots: a datagram should be sent, has been
// sent, has arrived, or has been read. Mailbox::News holds the daemon's notes, and its list of
// replicas.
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
#include "client/src/link/mailbox.h"
#include "client/src/sync/global/protocol/protocol.h"
#include "client/src/sync/global/protocol/rate_cap.h"
#include "client/src/sync/global/reducers.h"

namespace weightmesh::client {

class GlobalWorker {
 public:
  struct Options {
    std::string socket_path = {};
    uint64_t replica_high = 0;  // the two halves of this replica's id
    uint64_t replica_low = 0;
    uint64_t lineage = 0;   // identifies the run's weights; other datagrams are ignored
    uint64_t step = 0;      // the run's step at the start
    uint64_t replicas = 1;  // a guess, for the mailbox's first size
    bool joins = false;     // the replica must first fetch the model from the others
    uint32_t reducers = 1;  // how many threads compute outer steps
    double rate_max = 0;    // bytes per second in each direction; 0: no limit
    // Called under the lock with each outer step that this replica has computed, before it is sent.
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

  // Call it once. It fails if the daemon does not give it a mailbox, or with WEIGHTMESH_RESOURCES
  // if the system gives no thread or descriptor.
  Status Start();

  // All methods below require this lock.
  std::unique_lock<std::mutex> Lock() {
    const std::lock_guard next(next_in_line_);
    return std::unique_lock(mutex_);
  }
  global::Protocol& protocol() { return protocol_; }
  const Traffic& traffic() const { return traffic_; }
  // Statistics for operators. The worker also passes them to the daemon once a second.
  mail::Report Describe();
  // How long the average reducer thread has been busy.
  double owner_seconds() const { return reducers_.busy_seconds() / options_.reducers; }
  // The bits per value of the updates, for Describe.
  void set_bits(uint32_t bits) { bits_ = bits; }
  void set_rate_max(double rate) { rate_max_ = rate; }
  // Not OK once the mailbox has closed.
  const Status& status() const { return status_; }
  // Call it after giving the protocol new work.
  void Wake();
  // Waits until the protocol may have made progress since the last call, or until `end`.
  void Await(std::unique_lock<std::mutex>& lock, Clock::time_point end) {
    progressed_.wait_until(lock, end, [this] { return std::exchange(has_progress_, false); });
  }

 private:
  // Runs one of the two loops, ServeMailbox or Reduce, with signals blocked.
  void RunThread(void (GlobalWorker::*loop)());
  // Opens a mailbox with enough slots for that many replicas, and replaces any earlier one.
  Status OpenMailbox(uint64_t replicas, Mailbox::News* news);
  void ServeMailbox();
  // One iteration of ServeMailbox: passes arrived datagrams to the protocol, and sends its output.
  Status Serve(const Mailbox::News& news);
  // Frees the slot of a datagram that the daemon has sent, and measures the link by it.
  void OnSent(const mail::Note& note);
  // Appends as many outgoing datagrams as the free slots and the bandwidth limit allow.
  void TakeDatagrams(std::vector<mail::Note>* notes,
                     std::vector<std::optional<global::Datagram>>* datagrams);
  // Sends the result of Describe to the daemon.
  Status Report();
  void Reduce();
  // Wakes the trainer if it waits in Await.
  void NotifyProgress();
  // Whether a datagram that is not full should wait for the outer steps being computed.
  bool ShouldLinger();

  const Options options_;
  const global::Layout& layout_;
  const Clock::time_point begun_ = Clock::now();
  std::atomic<double> rate_max_ = options_.rate_max;
  UniqueFd doorbell_;  // an eventfd that wakes the mailbox's thread
  std::vector<std::thread> threads_;

  // Only the mailbox's thread uses these.
  Mailbox mailbox_;
  std::vector<uint32_t> sent_bytes_;  // by slot: the size of its datagram
  std::vector<uint32_t> free_slots_;
  std::map<global::PeerId, size_t> datagram_bytes_;  // by peer: the size that the daemon recommends
  global::PeerId last_receiver_ = 0;                 // the receiver of the last confirmed datagram
  // These two enforce the user's bandwidth limit.
  global::RateCap outbound_;
  global::RateCap inbound_;
  std::deque<mail::Note> arrived_;  // datagrams that wait for the bandwidth limit
  double tick_seconds_ = global::Protocol::kTickSeconds;
  double unmeasured_seconds_ = 0;  // time with datagrams in flight that traffic_ lacks so far
  // When Serve last ran, and when the next Report is due.
  Clock::time_point served_at_ = begun_;
  Clock::time_point report_due_ = begun_;

  std::mutex next_in_line_;  // makes Lock fair: a thread that relocks queues behind a waiting one
  std::mutex mutex_;
  std::condition_variable progressed_;
  bool has_progress_ = false;  // the protocol may have made progress since the last Await
  global::Protocol protocol_;
  Reducers reducers_{&protocol_, &mutex_, options_.on_reduced};
  Clock::time_point linger_began_at_ = begun_;  // when datagrams of any size could last leave
  // A reducer that lingers wakes the mailbox's thread only once this many bytes have been queued.
  uint64_t posted_bytes_to_wake_ = 0;  // the Outbox::posted_bytes at which a datagram may be full
  Traffic traffic_;
  uint32_t bits_ = 0;
  Status status_;
};

}  // namespace weightmesh::client
