// StreamLinks: the pulls and sends of the stream transport, over pipes. Confined to one thread.
//
// The frames are those of proto/wire.h, and segments are always pushed. A reader dials a pipe of
// its own to each source. Its requests go up that pipe and the segments come down, so a request
// never waits behind data. A source dials only if it has something to say and no such pipe. If one
// pipe does not fill the link, the reader spreads its requests over more (pipe_count.h).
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
  // Pipes that this daemon has dialed. Beyond the limit the idle one that was used longest ago
  // closes.
  size_t dialed_max = 256;
  // Pipes of other daemons, of all and of each. A peer's oldest pipe makes room for its newest.
  size_t accepted_max = 8192;
  size_t accepted_per_peer_max = 2 * kPipesOfLinkMax + 2;  // all may be replaced at once
  // Open requests whose pipe is remembered. At the limit all are forgotten, and their answers take
  // their reader's newest pipe.
  size_t requests_max = 65536;
  // What may wait for a peer that does not read. Beyond it the pipe is broken off.
  size_t unsent_bytes_max = size_t{8} << 20;

  // Called when a copy from or to a GPU fails, once for each new reason. The transfer fails.
  std::function<void(const std::string& reason)> on_copy_failed = {};
};

// How the pipes to a daemon are dialed if not at PeerLink::address.
struct StreamDetour {
  std::string target;       // for StreamOptions::dial
  std::string description;  // for PathReport::device
};

class StreamLinks {
 public:
  enum class PipeId : uint64_t {};
  struct Arrival {
    PipeId pipe;
    std::vector<PipeFrame> frames;
    std::optional<std::string> end;
  };
  // What other threads may want to know.
  class Observer {
   public:
    virtual ~Observer() = default;
    // Called on any thread, as Pipe::SetWake says. Fetch and Handle should follow.
    virtual void Wake(PipeId pipe) = 0;
    virtual void PathChanged(NodeId peer, std::optional<PathReport> path) = 0;
    virtual void FrameRefused() = 0;
    virtual void AnswerUnasked() = 0;
  };

  // All pointers must outlive this.
  StreamLinks(const StreamOptions* options, TransportSink* sink, Observer* observer);

  // The time of the calls that follow, on a clock that does not jump.
  void SetTime(absl::Time now) { now_ = now; }

  // As in Transport. REQUIRES: the memory is registered.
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

  // Reading has two steps. Commands that were given before a frame arrived belong between them: the
  // frame may have the token of a link that is just being connected.
  Arrival Fetch(PipeId id);
  void Handle(Arrival arrival);

  // Sends what the calls above have written, in one message for each pipe. The reply to a segment
  // that has landed waits for the next frame of its pipe, or for FlushReplies: the sink usually
  // asks for another segment.
  void Flush();
  void FlushReplies();
  bool holds_replies() const { return !replying_.empty(); }

  // Closes the pipes that are no longer needed. Call it every few seconds while there are any.
  void Sweep();
  // For SetPollPause.
  absl::Duration poll_pause() const;
  bool has_pipes() const { return !ends_.empty(); }

 private:
  // This daemon's end of a pipe.
  struct End {
    PipeId id{};
    NodeId peer;
    std::shared_ptr<Pipe> pipe;
    std::optional<std::string> dialed;  // the target; none: the peer has dialed
    size_t transfers = 0;
    std::deque<uint64_t> pushes;  // ids of the sends with pieces left, the oldest first
    uint64_t sending_bytes = 0;   // of its open sends
    uint64_t last_use = 0;
    bool is_retired = false;  // closes after its last transfer
    bool is_closing = false;
    bool was_swept_closing = false;
    bool is_overrun = false;
  };
  struct Link {
    PeerLink peer;
    std::vector<PipeId> own = {};  // for new pulls, the oldest first
    PipeCount count = {};
    PipeId asked_over{};  // the newest pipe that has brought a request
    bool is_draining = false;
    bool has_carried = false;
    bool has_sent = false;
  };
  struct OpenPull {
    PullRequest request;
    MemoryRegion landing;
    PipeId pipe{};  // of the request; from the first piece on, of the data
    uint32_t waits = 0;
    std::optional<uint64_t> push_id = std::nullopt;
    uint64_t landed_bytes = 0;
    bool is_expected = false;  // it counts in expected_bytes_
  };
  struct OpenSend {
    SendId id{};
    PipeId pipe{};
    wire::WithRecord<wire::PushFrame> header;
    MemoryRegion data;
    bool is_datagram = false;
    uint64_t pushed_bytes = 0;
  };
  struct OpenRequest {
    PipeId pipe{};
    bool is_for_datagram = false;
  };

  // stream_links.cc: links and pipes.
  Link* UsableLink(NodeId node);
  End* FindEnd(PipeId id);
  End* AddEnd(NodeId peer, std::shared_ptr<Pipe> pipe);
  const StreamDetour* DetourOf(const Link& link) const;
  End* OwnEnd(Link* link);
  End* Dial(Link* link, const std::string& target);
  // `is_last`: no other answer follows.
  End* AnswerEnd(Link* link, RequestId request_id, bool is_last);
  void MakeRoomToDial();
  void Retire(End* end);
  void CloseIfDone(End* end);
  // Ends the pipe's transfers as failed, and destroys it. Returns whether there were pulls.
  bool Drop(PipeId id);
  std::vector<PipeId> EndsOf(NodeId peer) const;
  void OnEnded(PipeId id, const std::string& reason);
  void ForgetIfDrained(NodeId node);
  void ReportPath(const Link& link, std::string reason);
  void MarkCarried(NodeId peer);

  // stream_links_frames.cc: pulls and sends.
  void Queue(End* end, const void* head, size_t head_bytes, absl::string_view data = {});
  void Write(End* end, const void* head, size_t head_bytes, absl::string_view data = {});
  void ContinuePushes(End* end);
  void Take(End* end, const PipeFrame& frame);
  void Take(End* end, const wire::PullRequestFrame& frame, const PipeFrame& whole);
  void Take(End* end, const wire::PullAnswerFrame& frame, const PipeFrame& whole);
  void Take(End* end, const wire::PullCancelFrame& frame, const PipeFrame& whole);
  void Take(End* end, const wire::IdleCloseFrame& frame, const PipeFrame& whole);
  void Take(End* end, const wire::PushFrame& frame, const PipeFrame& whole);
  void Take(End* end, const wire::PushEndFrame& frame, const PipeFrame& whole);
  void Refuse(NodeId peer, FrameRefusal reason);
  void ReplyToPush(End* end, RequestId request_id, uint64_t push_id, bool landed);
  // The bytes in host memory, valid until the next call; nothing if a GPU fails.
  std::optional<absl::string_view> OnHost(const MemoryRegion& piece);
  bool Land(const PipeData& data, const MemoryRegion& landing);
  bool Copy(const MemoryRegion& from, const MemoryRegion& to);
  // Also measures the rates.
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
  std::set<PipeId> written_;   // since the last Flush
  std::set<PipeId> replying_;  // since the last FlushReplies
  size_t dialed_ = 0;
  absl::flat_hash_map<RequestId, OpenPull> pulls_;
  absl::flat_hash_map<uint64_t, OpenSend> sends_;  // by push_id
  absl::flat_hash_map<std::pair<NodeId, RequestId>, OpenRequest> requests_;
  absl::Time now_;
  // The open pulls, but for those that wait for a publish.
  uint64_t expected_bytes_ = 0;
  RateMeter expected_;
  uint64_t last_pipe_ = 0;
  uint64_t last_push_id_ = 0;
  uint64_t uses_ = 0;
  MemoryCopier copier_;
  std::string staged_;        // a piece on its way from a GPU
  std::string copy_failure_;  // the last one that was reported
};

}  // namespace weightmesh
