// StreamLinks: the state of the *stream transport*, which moves weights between daemons over
// *pipes* (bidirectional gRPC streams). It is used where RDMA and plain TCP cannot be. Confined to
// one thread.
//
// A *reader* sends a *pull*, a request for a *segment* (a slice of the model). Its *source* answers
// that it must wait or cannot have it, or *pushes* the data in pieces. The reader confirms a push
// with a *reply*. All these are *frames* of proto/wire.h. Results go to the *sink*, the rest of the
// daemon. A *datagram* is an update of a global model, and travels like a segment.
//
// A reader dials a pipe of its own to each source. Its requests go up that pipe and the segments
// come down, so a request never waits behind data. A source dials only if it has something to say
// and no such pipe. If one pipe does not fill the link, the reader spreads its requests over more
// (pipe_count.h).
//
// Each turn of the owner's thread calls Fetch for the pipes that have woken, SetTime, the queued
// commands, Handle for what it has fetched, and then Flush or FlushReplies. A *transfer* is an open
// pull or send, and a *link* is all that concerns one other daemon.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "absl/time/time.h"
#include "cuda/memory_copier.h"
#include "daemon/core/base/rate_meter.h"
#include "daemon/transport/stream/pipe.h"
#include "daemon/transport/stream/pipe_count.h"
#include "daemon/transport/transport.h"
#include "proto/wire.h"

namespace weightmesh {

struct StreamOptions {
  // Opens a pipe to the daemon `node` at `target`. Does not block: a failure ends the pipe.
  std::function<std::shared_ptr<Pipe>(NodeId node, const std::string& target)> dial;
  std::string address;  // for Transport::address()
  bool encrypted = false;

  // Beyond these limits a Pull ends as kNoRoom and a Send as not sent, at once.
  size_t pulls_max = 16384;
  size_t sends_max = 16384;
  // The most pipes that this daemon dials. Beyond that, the idle one that was used longest ago
  // closes.
  size_t dialed_max = 256;
  // The most pipes that other daemons dial, in all and for each. A peer's oldest pipe makes room
  // for its newest.
  size_t accepted_max = 8192;
  size_t accepted_per_peer_max = 2 * kPipesOfLinkMax + 2;  // all may be replaced at once
  // For this many of the peers' open requests, the pipe is remembered. That bounds the memory. At
  // the limit all are forgotten, which is harmless: their answers take their reader's newest pipe.
  size_t requests_max = 65536;
  // The most that may be queued for a peer that does not read. Beyond it the pipe is broken off.
  size_t unsent_bytes_max = size_t{8} << 20;

  // Called when a copy from or to a GPU fails, once for each new reason. The transfer fails.
  std::function<void(const std::string& reason)> on_copy_failed = {};
};

// How to dial a daemon that cannot be reached at its own address, as through a proxy or a tunnel.
struct StreamDetour {
  std::string target;       // for StreamOptions::dial
  std::string description;  // for PathReport::device
};

class StreamLinks {
 public:
  enum class PipeId : uint64_t {};
  // What Fetch has read from a pipe.
  struct Arrival {
    PipeId pipe;
    std::vector<PipeFrame> frames;
    std::optional<std::string> end;  // why the pipe has ended, if it has
  };
  // What other threads may want to know.
  class Observer {
   public:
    virtual ~Observer() = default;
    // Called on any thread, as Pipe::SetWake says. Fetch and Handle should follow.
    virtual void Wake(PipeId pipe) = 0;
    // The state of a link, for operators; none if it is gone.
    virtual void PathChanged(NodeId peer, std::optional<PathReport> path) = 0;
    // These two count invalid frames, and answers to no open pull.
    virtual void FrameRefused() = 0;
    virtual void AnswerUnasked() = 0;
  };

  // All pointers must outlive this.
  StreamLinks(const StreamOptions* options, TransportSink* sink, Observer* observer);

  // The time of the calls that follow, on a clock that does not jump.
  void SetTime(absl::Time now) { now_ = now; }

  // These carry out the commands of the interface Transport. Connect comes before any other for
  // that peer. Pull and Cancel are the reader's, and Answer and Send the source's. Disconnect lets
  // open transfers end unless `force` is set. REQUIRES: the memory is registered.
  void Connect(const PeerLink& peer);
  void Disconnect(NodeId node, bool force);
  void Pull(const PullRequest& request, const MemoryRegion& landing);
  void Cancel(RequestId request_id);
  void Answer(const PullAnswer& answer);
  void Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id);
  void Stop();

  // Takes over a pipe that `peer` has dialed.
  void Accept(NodeId peer, std::shared_ptr<Pipe> pipe);
  // An empty target ends the detour. Open transfers end over the pipe that they began on.
  void SetDetour(NodeId node, const std::string& address, StreamDetour detour);

  // Reading has two steps: Fetch takes the frames from a pipe, and Handle acts on them. Commands
  // that were given before a frame arrived must be run between the two, because the frame may
  // belong to a link that such a command connects.
  Arrival Fetch(PipeId id);
  void Handle(Arrival arrival);

  // Sends what the calls above have written, in one message for each pipe. The reply to a segment
  // that has arrived is held back for the next frame of its pipe, or for FlushReplies. The sink
  // usually asks for another segment at once, and both then share a message.
  void Flush();
  void FlushReplies();
  bool holds_replies() const { return !replying_.empty(); }

  // Closes the pipes that are no longer needed. Call it every few seconds while there are any.
  void Sweep();
  // How long gRPC may pause between reads of its sockets, without slowing the open pulls.
  absl::Duration poll_pause() const;
  bool has_pipes() const { return !ends_.empty(); }

 private:
  // This daemon's end of a pipe.
  struct End {
    PipeId id{};
    NodeId peer;
    std::shared_ptr<Pipe> pipe;
    std::optional<std::string> dialed;  // the target; none: the peer has dialed
    size_t transfers = 0;               // its open pulls and sends
    std::deque<uint64_t> pushes;        // ids of the sends with pieces left, the oldest first
    uint64_t sending_bytes = 0;         // of its open sends
    uint64_t last_use = 0;              // from uses_, for closing the least recently used
    bool is_retired = false;            // closes after its last transfer
    bool is_closing = false;            // Close was called on the pipe
    bool was_swept_closing = false;     // Sweep drops it if it is still closing next time
    bool is_overrun = false;            // the peer does not read
  };
  // The link to one other daemon, which may have several pipes.
  struct Link {
    PeerLink peer;                 // its address, and the tokens that frames must carry
    std::vector<PipeId> own = {};  // the pipes that this daemon has dialed, the oldest first
    PipeCount count = {};          // how many of those there should be
    PipeId newest_request_pipe{};  // the newest pipe that has brought a request
    bool is_draining = false;      // it is disconnected, and waits for its last transfers
    bool has_carried = false;      // it is known to work
    bool has_sent = false;         // this daemon has begun a send on it
  };
  struct OpenPull {
    PullRequest request;
    MemoryRegion landing;  // where the data goes
    PipeId pipe{};         // of the request; from the first piece on, of the data
    uint32_t waits = 0;    // answers so far that said to wait
    std::optional<uint64_t> push_id = std::nullopt;  // set when the data has begun
    uint64_t landed_bytes = 0;
    bool is_expected = false;  // it counts in expected_bytes_
  };
  struct OpenSend {
    SendId id{};
    PipeId pipe{};
    wire::WithRecord<wire::PushFrame> header;  // precedes each piece, with that piece's offset
    MemoryRegion data;
    bool is_datagram = false;
    uint64_t pushed_bytes = 0;
  };
  // A peer's request that has no final answer yet.
  struct OpenRequest {
    PipeId pipe{};
    bool is_for_datagram = false;
  };

  // stream_links.cc: links and pipes.
  Link* UsableLink(NodeId node);  // null if it is unknown or draining
  End* FindEnd(PipeId id);
  End* AddEnd(NodeId peer, std::shared_ptr<Pipe> pipe);
  const StreamDetour* DetourOf(const Link& link) const;
  // The pipe for a new pull.
  End* EndForPull(Link* link);
  End* Dial(Link* link, const std::string& target);
  // The pipe for an answer to that request. `is_last`: no other answer follows.
  End* EndForAnswer(Link* link, RequestId request_id, bool is_last);
  void MakeRoomToDial();  // at the limit, retires an idle pipe
  void Retire(End* end);  // it gets no new transfers, and then closes
  void CloseIfDone(End* end);
  // Ends the pipe's transfers as failed, and destroys it. Returns whether there were pulls.
  bool Drop(PipeId id);
  std::vector<PipeId> EndsOf(NodeId peer) const;
  void OnEnded(PipeId id, const std::string& reason);
  void ForgetIfDrained(NodeId node);  // forgets a disconnected link without transfers
  void ReportPath(const Link& link, std::string reason);
  void MarkCarried(NodeId peer);  // the link has proved to work

  // stream_links_frames.cc: pulls and sends.
  // Both queue a frame, but only Write makes the next Flush send it.
  void Queue(End* end, const void* head, size_t head_bytes, absl::string_view data = {});
  void Write(End* end, const void* head, size_t head_bytes, absl::string_view data = {});
  void ContinuePushes(End* end);  // writes pieces of its sends while it has room
  // Handles a received frame, with one overload for each kind.
  void OnFrame(End* end, const PipeFrame& frame);
  void OnFrame(End* end, const wire::PullRequestFrame& frame, const PipeFrame& whole);
  void OnFrame(End* end, const wire::PullAnswerFrame& frame, const PipeFrame& whole);
  void OnFrame(End* end, const wire::PullCancelFrame& frame, const PipeFrame& whole);
  void OnFrame(End* end, const wire::IdleCloseFrame& frame, const PipeFrame& whole);
  void OnFrame(End* end, const wire::PushFrame& frame, const PipeFrame& whole);
  void OnFrame(End* end, const wire::PushEndFrame& frame, const PipeFrame& whole);
  void Refuse(NodeId peer, FrameRefusal reason);  // reports an invalid frame
  void ReplyToPush(End* end, RequestId request_id, uint64_t push_id, bool landed);
  // The bytes in host memory, valid until the next call; nothing if a GPU fails.
  std::optional<absl::string_view> OnHost(const MemoryRegion& piece);
  // Copies received data to its place. Both return false if a GPU fails.
  bool Land(const PipeData& data, const MemoryRegion& landing);
  bool Copy(const MemoryRegion& from, const MemoryRegion& to);
  // Notes whether the pull's data is on its way, and measures the rates from that.
  void SetExpected(OpenPull* pull, bool is_expected);
  void EndPull(RequestId id, PullEnd how);
  void EndSend(uint64_t push_id, bool sent);
  void TransferEnded(PipeId id);

  const StreamOptions& options_;
  TransportSink& sink_;
  Observer& observer_;
  absl::flat_hash_map<NodeId, Link> links_;
  std::map<std::pair<NodeId, std::string>, StreamDetour> detours_;
  std::map<PipeId, End> ends_;
  std::set<PipeId> written_;   // the pipes that the next Flush sends
  std::set<PipeId> replying_;  // those whose replies wait for FlushReplies
  size_t dialed_ = 0;          // the ends that this daemon has dialed
  absl::flat_hash_map<RequestId, OpenPull> pulls_;
  absl::flat_hash_map<uint64_t, OpenSend> sends_;  // by push_id
  absl::flat_hash_map<std::pair<NodeId, RequestId>, OpenRequest> requests_;
  absl::Time now_;
  // The bytes of the open pulls, except those whose source does not have the data yet, and their
  // rate.
  uint64_t expected_bytes_ = 0;
  RateMeter expected_;
  uint64_t last_pipe_ = 0;
  uint64_t last_push_id_ = 0;
  uint64_t uses_ = 0;  // a counter, for End::last_use
  MemoryCopier copier_;
  std::string staged_;        // a piece on its way from a GPU
  std::string copy_failure_;  // the last one that was reported
};

}  // namespace weightmesh
