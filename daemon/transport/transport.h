// Transport: the interface that moves segments between daemons.
//
// Unless a comment says otherwise, only the core's thread calls a Transport, no method blocks, and
// the transport calls its sink from a thread of its own.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "cuda/memory_region.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pull.h"

namespace weightmesh {

// How to reach the process of another daemon.
struct PeerLink {
  NodeId node;
  std::string address;         // what that daemon's Transport::address() returned
  uint64_t send_token = 0;     // on every frame to it; the peer has drawn it
  uint64_t receive_token = 0;  // on every frame from it; drawn here, unique for each link
};

// The path of a link, for people. Transport and device are empty until the link is used.
struct PathReport {
  NodeId peer;
  std::string transport;  // "tcp", "rc_mlx5", "loopback", …
  std::string device;     // "eth0", "mlx5_0:1", …
  std::string reason;     // why there is no path, or no faster one; empty if it is the fastest
  bool encrypted = false;
};

// Most answers to one request that a transport accepts. A correct source sends at most three:
// WAITING, QUEUED and a final one.
constexpr uint32_t kAnswersPerPullMax = 8;

// Receives the events of a transport. Methods must not block or call the transport.
class TransportSink {
 public:
  virtual ~TransportSink() = default;
  virtual void OnPullRequest(const PullRequest& request) = 0;
  virtual void OnPullCancel(NodeId peer, RequestId request_id) = 0;
  // Called at most kAnswersPerPullMax times for a pull, in the order in which the source sent the
  // answers. Each one fits its request (Fits in core/messages/pull.h). kData: the transfer has
  // begun.
  virtual void OnPullAnswer(const PullAnswer& answer) = 0;
  // Called exactly once for each Pull, after its answers.
  virtual void OnPullEnded(RequestId request_id, PullEnd end) = 0;
  // Called exactly once for each Send. `sent`: the reader has all bytes; false: the link broke or
  // the reader declined. The transport does not read the memory afterwards.
  virtual void OnSendEnded(SendId send_id, bool sent) = 0;
  // The link broke. The transport keeps its address, and opens it again for the next Pull, Answer
  // or Send.
  virtual void OnLinkDown(NodeId peer, absl::string_view reason) = 0;
  // Called once for each refused frame. `peer` is zero if the sender is unknown.
  virtual void OnFrameRefused(NodeId peer, FrameRefusal reason) = 0;
  // Several calls follow between these two, so a sink that wakes another thread can do that once,
  // at the end. Never nested. Optional: a transport may also call the methods above without them.
  virtual void OnBatchBegan() {}
  virtual void OnBatchEnded() {}
  // Runs `task` once the events so far have been handled, perhaps on another thread. So a transport
  // can take all calls that follow from these events together. `task` must not block. REQUIRES: the
  // task before has begun.
  virtual void AfterEvents(const std::function<void()>& task) { task(); }
};

class Transport {
 public:
  virtual ~Transport() = default;

  // Starts to serve. `sink` must outlive Stop(). Called once, before all others.
  virtual absl::Status Start(TransportSink* sink) = 0;

  // The address that peers pass to Connect, in a form that only this kind of transport understands.
  // Valid after Start.
  virtual std::string address() const = 0;

  // InvalidArgument if `address` is damaged, or not an address of this kind of transport.
  virtual absl::Status CheckAddress(absl::string_view address) const = 0;

  // Registers memory for Pull and Send, until Unregister. InvalidArgument or ResourceExhausted if
  // the device refuses it, FailedPrecondition if the transport cannot move this kind of memory.
  // Both calls take seconds for tens of GB, so the core's thread should not make them. Any thread
  // may, except the one that calls the sink; other calls go on meanwhile. REQUIRES: the call
  // returns before Stop is called.
  virtual absl::Status Register(const MemoryRegion& memory) = 0;
  // REQUIRES: the same, and no Pull or Send uses that memory.
  virtual void Unregister(const MemoryRegion& memory) = 0;

  // Makes `link.node` reachable. If it was connected before (the daemon has restarted), the new
  // link replaces the old one, whose open pulls and sends end as failed.
  virtual void Connect(const PeerLink& link) = 0;

  // Closes the link and forgets it. With `force`, open transfers end as failed at once; otherwise
  // the link closes when they have ended. Does not call OnLinkDown.
  virtual void Disconnect(NodeId node, bool force) = 0;

  // Asks request.peer for a segment. The data lands in `landing`, which must be registered memory
  // and exactly as long as the segment (BytesDue). The pull ends as failed if the peer is not
  // connected. It ends as kNoRoom at once if the transport has reached a limit (of pulls, frames or
  // endpoints): then nothing was sent, and a later try may succeed.
  virtual void Pull(const PullRequest& request, const MemoryRegion& landing) = 0;

  // Cancels a pull and tells the peer. If the transfer has begun already, data may land until
  // OnPullEnded.
  virtual void Cancel(RequestId request_id) = 0;

  // Answers a request without data.
  virtual void Answer(const PullAnswer& answer) = 0;

  // Answers a request with `data`, which must be registered memory and must not change until
  // OnSendEnded.
  virtual void Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id) = 0;

  // One row for each connected peer. May be called from any thread.
  virtual std::vector<PathReport> Paths() const = 0;

  // How often OnFrameRefused was called. Any thread.
  virtual uint64_t frames_refused() const = 0;

  // Answers that arrived when no pull waited for them. They were ignored. Any thread.
  virtual uint64_t answers_unasked() const = 0;

  // How often the transport's own thread has looked for work. Grows after each Cancel, also of an
  // unknown pull, unless that thread hangs. Any thread.
  virtual uint64_t turns() const = 0;

  // Stops the transport. Open pulls and sends end as failed before it returns. Called once.
  virtual void Stop() = 0;
};

}  // namespace weightmesh
