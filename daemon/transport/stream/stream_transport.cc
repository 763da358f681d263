// The thread of the *stream transport*, which moves weights between daemons over *pipes*
// (bidirectional gRPC streams). StreamLinks has the protocol and all state, and only this thread
// touches it. The Transport methods just queue *tasks* for it, and results go to the *sink*, the
// rest of the daemon.
//
// Each turn of Run takes the frames of the pipes that have woken, runs the tasks, handles the
// frames, and flushes the pipes. Wake-ups and gRPC messages cost most. So after it has given the
// sink events, the thread waits until the sink has made all the calls that follow from them. It
// also holds back its *replies*, which confirm received data, to send them with the sink's next
// requests.
//
// Start comes first and Stop last. In between, Connect names a peer, Pull and Cancel request its
// weights, and Answer and Send serve its requests. Accept takes a pipe that a peer has dialed, and
// SetDetour names a tunnel or proxy to dial instead of its address. Any thread may call these.
#include "daemon/transport/stream/stream_transport.h"

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <thread>
#include <utility>
#include <variant>
#include <vector>

#include "daemon/core/base/check.h"
#include "daemon/core/base/mutex.h"
#include "daemon/transport/memory_ranges.h"
#include "daemon/transport/stream/poll_pause.h"

namespace weightmesh {
namespace {

// How often old and stuck pipes are closed.
constexpr std::chrono::seconds kPipeSweepInterval{10};

class StreamTransportImpl final : public StreamTransport, private StreamLinks::Observer {
 public:
  explicit StreamTransportImpl(StreamOptions options) : options_(std::move(options)) {}
  ~StreamTransportImpl() override {
    if (thread_.joinable()) StreamTransportImpl::Stop();
  }

  absl::Status Start(TransportSink* sink) override {
    sink_ = sink;
    thread_ = std::thread([this] { Run(); });
    return absl::OkStatus();
  }

  void Stop() override {
    {
      const MutexLock lock(&mutex_);
      stopping_ = true;
      wake_.notify_one();
    }
    thread_.join();
  }

  std::string address() const override { return options_.address; }
  absl::Status CheckAddress(absl::string_view address) const override {
    return address.empty() ? absl::InvalidArgumentError("the peer's stream has no address")
                           : absl::OkStatus();
  }

  // Pull and Send accept only memory that lies in a registered range.
  absl::Status Register(const MemoryRegion& memory) override {
    if (memory_.Add(memory, true)) return absl::OkStatus();
    return absl::InvalidArgumentError("the memory is empty, or overlaps registered memory");
  }
  void Unregister(const MemoryRegion& memory) override {
    WEIGHTMESH_CHECK(memory_.Remove(memory).has_value(), "memory was not registered");
  }

  void Connect(const PeerLink& link) override {
    Post([link](StreamLinks* links) { links->Connect(link); });
  }
  void Disconnect(NodeId node, bool force) override {
    Post([node, force](StreamLinks* links) { links->Disconnect(node, force); });
  }
  void Pull(const PullRequest& request, const MemoryRegion& landing) override {
    Post([this, request, landing](StreamLinks* links) {
      if (memory_.Find(landing).has_value()) return links->Pull(request, landing);
      sink_->OnPullEnded(request.request_id, PullEnd::kFailed);
    });
  }
  void Cancel(RequestId request_id) override {
    Post([request_id](StreamLinks* links) { links->Cancel(request_id); });
  }
  void Answer(const PullAnswer& answer) override {
    Post([answer](StreamLinks* links) { links->Answer(answer); });
  }
  void Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id) override {
    Post([this, answer, data, send_id](StreamLinks* links) {
      if (memory_.Find(data).has_value()) return links->Send(answer, data, send_id);
      sink_->OnSendEnded(send_id, /*sent=*/false);
    });
  }
  void Accept(NodeId peer, std::shared_ptr<Pipe> pipe) override {
    Post([peer, pipe = std::move(pipe)](StreamLinks* links) { links->Accept(peer, pipe); });
  }
  void SetDetour(NodeId node, std::string address, StreamDetour detour) override {
    Post([node, address = std::move(address), detour = std::move(detour)](StreamLinks* links) {
      links->SetDetour(node, address, detour);
    });
  }

  std::vector<PathReport> Paths() const override {
    const MutexLock lock(&mutex_);
    std::vector<PathReport> paths;
    paths.reserve(paths_.size());
    for (const auto& [node, path] : paths_) paths.push_back(path);
    return paths;
  }
  uint64_t frames_refused() const override { return frames_refused_; }
  uint64_t answers_unasked() const override { return answers_unasked_; }
  uint64_t turns() const override { return turns_; }

 private:
  using Task = std::function<void(StreamLinks*)>;
  using Clock = std::chrono::steady_clock;

  // StreamLinks::Observer. Wake comes from any thread, when a pipe has frames, new room, or has
  // ended.
  void Wake(StreamLinks::PipeId pipe) override {
    {
      const MutexLock lock(&mutex_);
      woken_.insert(pipe);
    }
    wake_.notify_one();
  }
  void PathChanged(NodeId peer, std::optional<PathReport> path) override {
    const MutexLock lock(&mutex_);
    paths_.erase(peer);
    if (path.has_value()) paths_.emplace(peer, *std::move(path));
  }
  void FrameRefused() override { ++frames_refused_; }
  void AnswerUnasked() override { ++answers_unasked_; }

  // Queues a task, and wakes the thread unless HoldTasksUntilSinkIsDone will. A refused task is
  // destroyed without the lock, because it may own a pipe.
  void Post(Task task) {
    {
      const MutexLock lock(&mutex_);
      if (stopping_) return;
      tasks_.push_back(std::move(task));
      if (awaits_sink_) return;
    }
    wake_.notify_one();
  }

  // The sink answers events with commands. This keeps those from waking the thread until all are
  // there, so that they cost one wake-up, and one message for each pipe. It does not block.
  // `holds_replies`: replies wait in the pipes, and must leave then even if no command comes.
  void HoldTasksUntilSinkIsDone(bool holds_replies) {
    {
      const MutexLock lock(&mutex_);
      holds_replies_ = holds_replies;
      if (std::exchange(awaits_sink_, true)) return;
    }
    // AfterEvents runs this once the sink has handled all events so far, perhaps on its own thread.
    sink_->AfterEvents([this] {
      {
        const MutexLock lock(&mutex_);
        awaits_sink_ = false;
        replies_are_due_ |= holds_replies_;
        if (!HasWork()) return;
      }
      wake_.notify_one();
    });
  }

  bool HasWork() const ABSL_EXCLUSIVE_LOCKS_REQUIRED(mutex_) {
    return stopping_ || replies_are_due_ || !woken_.empty() || (!tasks_.empty() && !awaits_sink_);
  }

  // Waits for work or until `until`, and returns the pipes that have woken.
  std::set<StreamLinks::PipeId> Await(std::optional<Clock::time_point> until) {
    const MutexLock lock(&mutex_);
    // The condition variable needs a unique_lock, which only borrows the mutex from `lock`.
    std::unique_lock<std::mutex> held(mutex_.native(), std::adopt_lock);
    if (!HasWork()) {
      if (until.has_value()) {
        wake_.wait_until(held, *until);
      } else {
        wake_.wait(held);  // NOLINT(bugprone-spuriously-wake-up-functions): Run loops
      }
    }
    held.release();
    return std::exchange(woken_, {});
  }

  // Takes the queued tasks, and whether the held replies must leave now. Returns false if the
  // transport is stopping.
  bool TakeTasks(std::vector<Task>* tasks, bool* replies_are_due) {
    const MutexLock lock(&mutex_);
    tasks->swap(tasks_);
    *replies_are_due = std::exchange(replies_are_due_, false) || stopping_;
    return !stopping_;
  }

  void Run() {
    StreamLinks links(&options_, sink_, this);
    std::vector<Task> tasks;
    std::vector<StreamLinks::Arrival> arrivals;
    Clock::time_point next_sweep = Clock::now() + kPipeSweepInterval;
    for (bool goes_on = true; goes_on;) {
      // Without pipes there is nothing to sweep, so the thread sleeps without a timeout.
      const auto woken = Await(links.has_pipes() ? std::optional(next_sweep) : std::nullopt);
      // Frames are fetched before the tasks are taken, and handled after those. So a command that
      // was given before a frame arrived, such as Connect, always runs first.
      for (const auto pipe : woken) arrivals.push_back(links.Fetch(pipe));
      ++turns_;
      links.SetTime(absl::UnixEpoch() + absl::FromChrono(Clock::now().time_since_epoch()));
      sink_->OnBatchBegan();  // lets the sink wake its thread once for all events
      bool replies_are_due = false;
      goes_on = TakeTasks(&tasks, &replies_are_due);
      for (const Task& task : tasks) task(&links);
      bool has_frames = false;
      for (StreamLinks::Arrival& arrival : arrivals) {
        has_frames |= !arrival.frames.empty();
        links.Handle(std::move(arrival));
      }
      tasks.clear();
      arrivals.clear();
      if (Clock::now() >= next_sweep) {
        links.Sweep();
        next_sweep = Clock::now() + kPipeSweepInterval;
      }
      if (has_frames && goes_on) HoldTasksUntilSinkIsDone(links.holds_replies());
      sink_->OnBatchEnded();
      SetPollPause(links.poll_pause());  // how long gRPC may pause between reads of its sockets
      if (replies_are_due) {
        links.FlushReplies();
      } else {
        links.Flush();
      }
    }
    links.Stop();
    SetPollPause(absl::ZeroDuration());
  }

  const StreamOptions options_;
  TransportSink* sink_ = nullptr;
  MemoryRanges<bool> memory_;                 // the registered ranges; the values mean nothing
  std::atomic<uint64_t> frames_refused_{0};   // invalid frames
  std::atomic<uint64_t> answers_unasked_{0};  // answers to no open pull
  std::atomic<uint64_t> turns_{0};  // of the loop in Run, which show that the thread does not hang

  mutable Mutex mutex_;
  std::condition_variable wake_;
  std::vector<Task> tasks_ ABSL_GUARDED_BY(mutex_);
  std::set<StreamLinks::PipeId> woken_ ABSL_GUARDED_BY(mutex_);
  // The state of each link, for operators.
  std::map<NodeId, PathReport> paths_ ABSL_GUARDED_BY(mutex_);
  // Set while the sink handles the events of received frames. New tasks do not wake the thread
  // meanwhile.
  bool awaits_sink_ ABSL_GUARDED_BY(mutex_) = false;
  bool holds_replies_ ABSL_GUARDED_BY(mutex_) = false;  // when the wait for the sink began
  // That wait is over, so the next turn sends the held replies, with or without new requests.
  bool replies_are_due_ ABSL_GUARDED_BY(mutex_) = false;
  bool stopping_ ABSL_GUARDED_BY(mutex_) = false;
  std::thread thread_;
};

}  // namespace

std::unique_ptr<StreamTransport> NewStreamTransport(StreamOptions options) {
  return std::make_unique<StreamTransportImpl>(std::move(options));
}

}  // namespace weightmesh
