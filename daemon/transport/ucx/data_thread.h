// UcxDataThread: the thread that owns a UCX worker with its links, pulls and sends.
//
// It calls the sink, and UCX's callbacks run on it, inside its calls of ucp_worker_progress. When
// there is nothing to do, it sleeps in epoll; only the first command after that wakes it.
#pragma once

#include <ucp/api/ucp.h>

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "cuda/remote_writes.h"
#include "daemon/core/base/mutex.h"
#include "daemon/transport/memory_ranges.h"
#include "daemon/transport/transport.h"
#include "daemon/transport/ucx/command_queue.h"
#include "daemon/transport/ucx/endpoint.h"
#include "daemon/transport/ucx/path_report.h"
#include "daemon/transport/ucx/slot_pool.h"
#include "daemon/transport/ucx/token_table.h"
#include "daemon/transport/ucx/ucx_transport.h"
#include "daemon/transport/ucx/ucx_worker.h"
#include "proto/wire.h"

namespace weightmesh {

class UcxDataThread {
 public:
  UcxDataThread(std::unique_ptr<UcxWorker> worker, const UcxOptions& options);
  // REQUIRES: never started, or joined.
  ~UcxDataThread();

  // `sink` must outlive Join().
  void Start(TransportSink* sink);
  // Ends all pulls, sends and links, then the thread, and waits for it.
  void Join();

  // As in Transport.
  absl::Status Register(const MemoryRegion& memory);
  void Unregister(const MemoryRegion& memory);

  // From the core's thread.
  void Post(Command command);
  TokenTable& tokens() { return tokens_; }
  const UcxWorker& worker() const { return *worker_; }

  // Any thread.
  std::vector<PathReport> Paths() const;
  uint64_t frames_refused() const { return frames_refused_.load(std::memory_order_relaxed); }
  uint64_t answers_unasked() const { return answers_unasked_.load(std::memory_order_relaxed); }
  size_t endpoints_open() const { return endpoints_open_.load(std::memory_order_relaxed); }
  uint64_t turns() const { return turns_.load(std::memory_order_relaxed); }

 private:
  struct Link {
    PeerLink peer;
    uint64_t serial = 0;              // see ConnectCommand
    UcxEndpoint* endpoint = nullptr;  // null until its first use, and after a break
    bool draining = false;  // Disconnect without force: forgotten when no transfer is open
  };
  struct PullSlot {
    UcxDataThread* owner;
    PullRequest request;
    UcxEndpoint* endpoint;  // the request was sent over it
    MemoryRegion landing;
    ucp_mem_h memory;
    bool receiving;  // UCX writes to the landing memory until OnReceived
    uint32_t waits;  // answers so far that were not final
    std::optional<uint64_t> push_id = std::nullopt;  // of the push, once it has begun
    uint64_t pushed_bytes = 0;
  };
  struct Push {
    wire::WithRecord<wire::PushFrame>
        header;  // of the last piece; UCX may read it until OnPieceSent
    MemoryRegion data;
    ucp_mem_h memory;
    uint64_t pushed_bytes = 0;
    bool has_piece = false;                   // UCX still reads a piece
    std::optional<bool> sent = std::nullopt;  // the result, which waits for that
  };
  struct SendSlot {
    UcxDataThread* owner;
    SendId id;
    UcxEndpoint* endpoint;
    wire::WithRecord<wire::PullAnswerFrame> header;  // UCX may read it until OnSent
    bool open = false;
    std::optional<Push> push;  // none: a rendezvous
  };
  struct FrameSlot {
    UcxDataThread* owner;
    NodeId peer;
    std::array<std::byte, sizeof(wire::WithRecord<wire::PullRequestFrame>)> bytes;
  };
  // What UCX passes to OnFrame for one type of frame.
  struct FrameHandler {
    UcxDataThread* owner;
    wire::FrameType type;
  };
  // One received active message.
  struct Received {
    const void* header;
    size_t header_bytes;
    void* data;  // rendezvous: UCX's descriptor
    size_t data_bytes;
    bool rendezvous;
    ucp_ep_h connection;  // the connection by which it came; null unless the sender has set REPLY
  };

  // data_thread.cc: the loop and the commands.
  void Run();
  bool HandleCommands();
  void SetHandlers();
  void CloseDown();
  void On(const ConnectCommand& command);
  void On(const DisconnectCommand& command);
  void On(const PullCommand& command);
  void On(const CancelCommand& command);
  void On(const AnswerCommand& command);
  void On(const SendCommand& command);
  void On(const StopCommand& command);

  // links.cc: links and their endpoints.
  Link* FindLink(NodeId node);
  // The link's endpoint; opens one if there is none. ResourceExhausted if this daemon has too many
  // endpoints. After any other error the sink has been told that the link is down.
  absl::StatusOr<UcxEndpoint*> EndpointOf(Link* link);
  absl::StatusOr<UcxEndpoint*> OpenPaired(const Link& link, ucp_ep_h newest);
  void MakeRoom(UcxEndpoint* idle);
  bool HandleEndpoints();
  void OnEndpointFailed(UcxEndpoint* endpoint);
  void OnEndpointGone(const UcxEndpoint& endpoint);
  void CutOff(Link* link);
  void ForgetDrained();
  void ReportPath(const Link& link, std::string reason);
  void MarkPathWorks(UcxEndpoint* endpoint);
  void ForgetPath(NodeId node);

  // frames.cc: frames, pulls and sends. kNoRoom: too many frames are being sent. kFailed: the
  // endpoint failed.
  enum class FrameOut { kLeft, kNoRoom, kFailed };
  FrameOut SendFrameBytes(UcxEndpoint* endpoint, wire::FrameType type, const void* bytes,
                          size_t size, uint32_t flags = UCP_AM_SEND_FLAG_EAGER);
  void SendRequest(const Link& link, PullSlot* pull);
  void SendCancel(const PullSlot& pull);
  void SendAnswer(const Link& link, UcxEndpoint* endpoint, const PullAnswer& answer);
  void SendIdleClose(const Link& link);
  void SendData(const Link& link, SendSlot* send, const SendCommand& command, ucp_mem_h memory);
  static void Fail(UcxEndpoint* endpoint, ucs_status_t status);

  static ucs_status_t OnFrame(void* handler, const void* header, size_t header_bytes, void* data,
                              size_t data_bytes, const ucp_am_recv_param_t* param);
  ucs_status_t Refuse(const Received& received, NodeId peer, FrameRefusal reason);
  ucs_status_t Decline(const Received& received);
  // A checked frame of `peer`.
  ucs_status_t Take(NodeId peer, const wire::PullRequestFrame& frame, const Received& received);
  ucs_status_t Take(NodeId peer, const wire::PullAnswerFrame& frame, const Received& received);
  ucs_status_t Take(NodeId peer, const wire::PullCancelFrame& frame, const Received& received);
  ucs_status_t Take(NodeId peer, const wire::IdleCloseFrame& frame, const Received& received);
  ucs_status_t Receive(PullSlot* pull, const PullAnswer& answer, const Received& received);

  void ReleaseFrame(FrameSlot* slot);
  static void OnFrameSent(void* request, ucs_status_t status, void* slot);
  static void OnSent(void* request, ucs_status_t status, void* slot);
  static void OnReceived(void* request, ucs_status_t status, size_t bytes, void* slot);
  // Returns false, and reports the reason, if the GPU that holds `landing` may see old data there.
  bool MakeVisible(const MemoryRegion& landing);
  void EndPull(PullSlot* pull, PullEnd end);
  void EndSend(SendSlot* send, bool sent);
  // Ends the pulls over `endpoint` that have no rendezvous; UCX does not know of them.
  void EndWaitingPulls(const UcxEndpoint* endpoint);

  // pushes.cc: segments over TCP.
  void BeginPush(SendSlot* send, const MemoryRegion& data, ucp_mem_h memory);
  // Sends pieces and the replies to pushes. Returns whether there were any.
  bool ContinuePushes();
  void SendPiece(SendSlot* send);
  static void OnPieceSent(void* request, ucs_status_t status, void* slot);
  void EndPush(SendSlot* send, bool sent);
  void EndPushes(const UcxEndpoint* endpoint);
  ucs_status_t Take(NodeId peer, const wire::PushFrame& frame, const Received& received);
  ucs_status_t Take(NodeId peer, const wire::PushEndFrame& frame, const Received& received);
  void ReplyToPush(NodeId peer, RequestId request_id, uint64_t push_id, bool landed);

  const UcxOptions options_;
  TokenTable tokens_;
  CommandQueue commands_;
  const std::unique_ptr<UcxWorker> worker_;
  TransportSink* sink_ = nullptr;
  std::atomic<uint64_t> frames_refused_{0};
  std::atomic<uint64_t> answers_unasked_{0};
  std::atomic<size_t> endpoints_open_{0};
  std::atomic<uint64_t> turns_{0};  // written by the data thread only
  PathFacts path_facts_;
  MemoryRanges<ucp_mem_h> memory_;  // registered

  // Owned by the data thread.
  std::vector<Command> batch_;
  absl::flat_hash_map<NodeId, Link> links_;
  // The connection by which each peer's newest request came. Only for comparison: UCX may have
  // deleted it.
  absl::flat_hash_map<NodeId, ucp_ep_h> newest_connections_;
  // For links that were cut before anything had come over RDMA; at most endpoints_max.
  absl::flat_hash_map<NodeId, UcxLane> silent_rdma_lanes_;
  UcxEndpoints endpoints_;
  SlotPool<PullSlot> pulls_;
  SlotPool<SendSlot> sends_;
  SlotPool<FrameSlot> frames_;
  size_t frames_open_ = 0;                         // frames that are being sent
  absl::flat_hash_map<NodeId, size_t> frames_to_;  // the same by peer, without zeros
  absl::flat_hash_map<RequestId, PullSlot*> pulls_by_id_;
  std::array<FrameHandler, 7> handlers_;  // by FrameType; 0: unknown types
  std::vector<SendSlot*> pushes_;         // with pieces left to send, the oldest first
  std::vector<std::pair<NodeId, wire::PushEndFrame>> push_replies_;  // of this turn
  RemoteWrites remote_writes_;
  std::string gpu_failure_;  // the last one that was reported
  bool stopping_ = false;
  size_t draining_ = 0;  // number of draining links

  mutable Mutex paths_mutex_;
  std::map<NodeId, PathReport> paths_ ABSL_GUARDED_BY(paths_mutex_);
  std::thread thread_;
};

}  // namespace weightmesh
