// UcxDataThread: start and stop, the loop, and the commands of the core.
#include "daemon/transport/ucx/data_thread.h"

#include <algorithm>
#include <chrono>
#include <optional>
#include <utility>
#include <variant>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/check.h"
#include "daemon/transport/ucx/guards/tcp_guard.h"
#include "daemon/transport/ucx/network_device.h"

namespace weightmesh {
namespace {

// Calls of ucp_worker_progress before the thread looks at commands and endpoints again.
constexpr int kProgressBurst = 64;
// Limits the delay after a lost wake-up.
constexpr int kSleepMax_ms = 100;
// How long Stop waits for UCX to end the closed transfers. That takes microseconds, unless UCX has
// a fault; then destroying the worker ends them.
constexpr std::chrono::seconds kStopPatience{5};

}  // namespace

UcxDataThread::UcxDataThread(std::unique_ptr<UcxWorker> worker, const UcxOptions& options)
    : options_(options),
      commands_(options.answers_max),
      worker_(std::move(worker)),
      endpoints_(worker_.get(), options.endpoints_max),
      pulls_(options.pulls_max),
      sends_(options.sends_max),
      frames_(options.frames_max) {
  // A table with twice the room never grows again, however many pulls come and go.
  pulls_by_id_.reserve(2 * options.pulls_max);
  pushes_.reserve(options.sends_max);
  push_replies_.reserve(options.pulls_max);
  path_facts_.rdma_devices = RdmaDevices();
  path_facts_.network_devices = ValueOf(worker_->settings(), "UCX_NET_DEVICES");
  path_facts_.transports = ValueOf(worker_->settings(), "UCX_TLS");
  path_facts_.ucx_version = worker_->version();
}

UcxDataThread::~UcxDataThread() {
  WEIGHTMESH_CHECK(!thread_.joinable(), "a data thread was destroyed while it ran");
}

void UcxDataThread::Start(TransportSink* sink) {
  sink_ = sink;
  SetHandlers();
  thread_ = std::thread([this] { Run(); });
}

void UcxDataThread::Join() {
  Post(StopCommand{});
  thread_.join();
}

void UcxDataThread::Post(Command command) {
  // If the queue is full, an answer is lost. That is safe: answers can also be lost on the network,
  // and the reader has a deadline.
  if (commands_.Post(std::move(command)) == CommandQueue::Posted::kQueuedAndAsleep) {
    worker_->Wake();
  }
}

absl::Status UcxDataThread::Register(const MemoryRegion& memory) {
  const absl::StatusOr<ucp_mem_h> handle = worker_->Map(memory);
  if (!handle.ok()) return handle.status();
  if (memory_.Add(memory, *handle)) return absl::OkStatus();
  worker_->Unmap(*handle);
  return absl::InvalidArgumentError("the memory is empty, or overlaps registered memory");
}

void UcxDataThread::Unregister(const MemoryRegion& memory) {
  const std::optional<ucp_mem_h> handle = memory_.Remove(memory);
  WEIGHTMESH_CHECK(handle.has_value(), "memory was not registered");
  worker_->Unmap(*handle);
}

void UcxDataThread::Run() {
  GuardTcp(worker_->traits().tcp_receive_bytes);
  std::optional<GpuContext::Current> gpu;  // once there is GPU memory
  while (!stopping_) {
    turns_.store(turns() + 1, std::memory_order_relaxed);
    sink_->OnBatchBegan();
    commands_.Take(&batch_);
    if (!gpu.has_value() && worker_->gpu() != nullptr) gpu.emplace(worker_->gpu());
    bool moved = HandleCommands();
    for (int i = 0; i < kProgressBurst && worker_->Progress(); ++i) moved = true;
    if (ContinuePushes()) moved = true;
    if (HandleEndpoints()) moved = true;
    sink_->OnBatchEnded();
    if (moved || !commands_.FallAsleep()) continue;
    worker_->Sleep(kSleepMax_ms);
    commands_.Awake();
  }
  CloseDown();
}

bool UcxDataThread::HandleCommands() {
  for (const Command& command : batch_) {
    std::visit([this](const auto& specific) { On(specific); }, command);
  }
  const bool any = !batch_.empty();
  batch_.clear();
  return any;
}

// Runs on the thread of Start, before the data thread exists.
void UcxDataThread::SetHandlers() {
  // Every possible id gets a handler, so that a frame with an unknown id is refused. Without a
  // handler UCX 1.13 crashes: for an id above the highest known one it reads beyond its table, and
  // for an unset one below it calls an undefined pointer. The highest id comes first, so the table
  // grows only once.
  for (size_t i = 0; i < handlers_.size(); ++i) {
    handlers_[i] = {this, static_cast<wire::FrameType>(i)};
  }
  for (unsigned id = UINT16_MAX + 1; id-- > 0;) {
    ucp_am_handler_param_t params{};
    params.field_mask = UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_FLAGS |
                        UCP_AM_HANDLER_PARAM_FIELD_CB | UCP_AM_HANDLER_PARAM_FIELD_ARG;
    params.id = id;
    params.flags = UCP_AM_FLAG_WHOLE_MSG;
    params.cb = OnFrame;
    params.arg = &handlers_[id < handlers_.size() ? id : 0];
    WEIGHTMESH_CHECK(ucp_worker_set_am_recv_handler(worker_->handle(), &params) == UCS_OK,
                     "UCX refuses an active message handler");
  }
}

void UcxDataThread::CloseDown() {
  const auto patience = std::chrono::steady_clock::now() + kStopPatience;
  while (endpoints_.size() > 0 && std::chrono::steady_clock::now() < patience) {
    worker_->Progress();
    HandleEndpoints();
  }
  worker_->CloseWorker();  // now UCX no longer touches registered memory
  std::vector<PullSlot*> pulls;
  for (const auto& [id, pull] : pulls_by_id_) pulls.push_back(pull);
  for (PullSlot* pull : pulls) EndPull(pull, PullEnd::kFailed);
  for (SendSlot& send : sends_.slots()) {
    if (send.open) EndSend(&send, false);
  }
  commands_.Take(&batch_);
  HandleCommands();
  memory_.Drain([this](ucp_mem_h handle) { worker_->Unmap(handle); });
}

void UcxDataThread::On(const StopCommand&) {
  stopping_ = true;
  for (auto& [node, link] : links_) CutOff(&link);
  links_.clear();
  endpoints_.CloseAllNow();
}

void UcxDataThread::On(const ConnectCommand& command) {
  if (stopping_) return;
  const NodeId node = command.link.node;
  const auto former = links_.find(node);
  if (former != links_.end()) {
    CutOff(&former->second);
    draining_ -= former->second.draining ? 1 : 0;
    links_.erase(former);
  }
  Link& link = links_[node];
  link.peer = command.link;
  link.serial = command.serial;
  const auto tried = silent_rdma_lanes_.find(node);
  ReportPath(link,
             tried == silent_rdma_lanes_.end() ? "not used yet" : NothingHasCome(tried->second));
}

void UcxDataThread::On(const DisconnectCommand& command) {
  const auto found = links_.find(command.node);
  if (found == links_.end()) return;
  Link& link = found->second;
  ForgetPath(command.node);
  if (!command.force) {
    if (!link.draining) ++draining_;
    link.draining = true;
    return;
  }
  CutOff(&link);
  draining_ -= link.draining ? 1 : 0;
  links_.erase(found);
  newest_connections_.erase(command.node);
}

void UcxDataThread::On(const PullCommand& command) {
  const RequestId id = command.request.request_id;
  Link* link = FindLink(command.request.peer);
  const std::optional<ucp_mem_h> memory = memory_.Find(command.landing);
  if (link == nullptr || !memory.has_value()) {
    sink_->OnPullEnded(id, PullEnd::kFailed);
    return;
  }
  const absl::StatusOr<UcxEndpoint*> endpoint = EndpointOf(link);
  if (!endpoint.ok()) {
    const bool no_room = absl::IsResourceExhausted(endpoint.status());
    sink_->OnPullEnded(id, no_room ? PullEnd::kNoRoom : PullEnd::kFailed);
    return;
  }
  PullSlot* pull = pulls_.Acquire();
  if (pull == nullptr) {
    sink_->OnPullEnded(id, PullEnd::kNoRoom);
    return;
  }
  *pull = {this, command.request, *endpoint, command.landing, *memory, false, 0};
  WEIGHTMESH_CHECK(pulls_by_id_.emplace(id, pull).second, "a request id was used twice");
  ++pull->endpoint->open_transfers;
  SendRequest(*link, pull);
}

void UcxDataThread::On(const CancelCommand& command) {
  const auto found = pulls_by_id_.find(command.request_id);
  // If data is already arriving, OnReceived ends the pull.
  if (found == pulls_by_id_.end() || found->second->receiving) return;
  if (!found->second->push_id.has_value()) SendCancel(*found->second);
  EndPull(found->second, PullEnd::kCancelled);
}

void UcxDataThread::On(const AnswerCommand& command) {
  Link* link = FindLink(command.answer.peer);
  if (link == nullptr) return;
  const absl::StatusOr<UcxEndpoint*> endpoint = EndpointOf(link);
  if (endpoint.ok()) SendAnswer(*link, *endpoint, command.answer);
}

void UcxDataThread::On(const SendCommand& command) {
  Link* link = FindLink(command.answer.peer);
  const std::optional<ucp_mem_h> memory = memory_.Find(command.data);
  UcxEndpoint* endpoint =
      link == nullptr || !memory.has_value() ? nullptr : EndpointOf(link).value_or(nullptr);
  SendSlot* send = endpoint == nullptr ? nullptr : sends_.Acquire();
  if (send == nullptr) {
    sink_->OnSendEnded(command.send_id, false);
    return;
  }
  send->owner = this;
  send->id = command.send_id;
  send->endpoint = endpoint;
  send->open = true;
  send->push.reset();
  ++endpoint->open_transfers;
  SendData(*link, send, command, *memory);
}

std::vector<PathReport> UcxDataThread::Paths() const {
  MutexLock lock(&paths_mutex_);
  std::vector<PathReport> paths;
  for (const auto& [node, path] : paths_) paths.push_back(path);
  return paths;
}

}  // namespace weightmesh
