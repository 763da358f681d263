// UcxDataThread: opens and closes links and their endpoints.
#include <algorithm>
#include <utility>
#include <vector>

#include "daemon/transport/ucx/data_thread.h"

namespace weightmesh {

UcxDataThread::Link* UcxDataThread::FindLink(NodeId node) {
  const auto found = links_.find(node);
  if (found == links_.end() || found->second.draining || stopping_) return nullptr;
  return &found->second;
}

absl::StatusOr<UcxEndpoint*> UcxDataThread::EndpointOf(Link* link) {
  const auto found = newest_connections_.find(link->peer.node);
  const ucp_ep_h newest = found == newest_connections_.end() ? nullptr : found->second;
  if (link->endpoint != nullptr && newest != nullptr && link->endpoint->handle != newest &&
      !link->endpoint->unpaired && link->endpoint->open_transfers == 0) {
    endpoints_.Abandon(std::exchange(link->endpoint, nullptr));
  }
  if (link->endpoint == nullptr) {
    const absl::StatusOr<UcxEndpoint*> opened = OpenPaired(*link, newest);
    endpoints_open_.store(endpoints_.open(), std::memory_order_relaxed);
    if (!opened.ok()) {
      const absl::string_view reason = opened.status().message();
      ReportPath(*link, std::string(reason));
      if (!absl::IsResourceExhausted(opened.status())) {
        sink_->OnLinkDown(link->peer.node, reason);
      }
      return opened.status();
    }
    link->endpoint = *opened;
    link->endpoint->link_serial = link->serial;
    ReportPath(*link, "");
  }
  endpoints_.MarkUsed(link->endpoint);
  return link->endpoint;
}

// UCX pairs the endpoints of two workers in the order in which each side has opened them. If one
// side has closed an endpoint and opened another, the other side's next endpoint may pair with the
// closed one. Then UCX silently drops what is sent over it, until its keepalive finds the error. So
// this opens endpoints until one belongs to the connection by which the peer's newest request came.
absl::StatusOr<UcxEndpoint*> UcxDataThread::OpenPaired(const Link& link, ucp_ep_h newest) {
  // Over RDMA each endpoint costs both sides a queue pair and several round trips.
  const int tries_max = options_.network == UcxNetwork::kRdma ? 2 : 8;
  for (int tries = 1;; ++tries) {
    const absl::StatusOr<UcxEndpoint*> opened = endpoints_.Open(
        link.peer.node, link.peer.address, [this](UcxEndpoint* idle) { MakeRoom(idle); });
    if (!opened.ok() || newest == nullptr || (*opened)->handle == newest) return opened;
    if (tries == tries_max) {
      // This one has its own connection, which also works. It stays when the peer opens others:
      // else each side would follow the other for ever.
      (*opened)->unpaired = true;
      return opened;
    }
    endpoints_.Abandon(*opened);
  }
}

void UcxDataThread::MakeRoom(UcxEndpoint* idle) {
  const auto found = links_.find(idle->node);
  if (found != links_.end() && found->second.endpoint == idle) {
    SendIdleClose(found->second);
    found->second.endpoint = nullptr;
  }
  endpoints_.CloseAfterFlush(idle);
}

bool UcxDataThread::HandleEndpoints() {
  const bool moved = endpoints_.HandleFailedAndGone(
      [this](UcxEndpoint* endpoint) { OnEndpointFailed(endpoint); },
      [this](const UcxEndpoint& endpoint) { OnEndpointGone(endpoint); });
  if (draining_ > 0) ForgetDrained();
  endpoints_open_.store(endpoints_.open(), std::memory_order_relaxed);
  return moved;
}

void UcxDataThread::OnEndpointFailed(UcxEndpoint* endpoint) {
  const auto found = links_.find(endpoint->node);
  if (found != links_.end() && found->second.endpoint == endpoint) {
    found->second.endpoint = nullptr;
    const bool idle_close = endpoint->peer_closes && endpoint->open_transfers == 0;
    endpoint->report_down = !found->second.draining && !idle_close;
  }
  endpoint->reason = ucs_status_string(endpoint->failure.load());
  EndPushes(endpoint);
  EndWaitingPulls(endpoint);
  endpoints_.CloseNow(endpoint);
}

// All transfers over the endpoint have ended, so the sink has heard of these before the break.
void UcxDataThread::OnEndpointGone(const UcxEndpoint& endpoint) {
  const auto found = links_.find(endpoint.node);
  if (!endpoint.report_down || found == links_.end() ||
      found->second.serial != endpoint.link_serial) {
    return;
  }
  if (found->second.endpoint == nullptr) ReportPath(found->second, endpoint.reason);
  if (!found->second.draining) sink_->OnLinkDown(endpoint.node, endpoint.reason);
}

// Ends the link's open pulls and sends. Where UCX is moving data, they end when UCX has released
// the memory. The core's thread has already removed the link's token, or has set the one of the
// next link.
void UcxDataThread::CutOff(Link* link) {
  if (link->endpoint == nullptr) return;
  UcxEndpoint* endpoint = std::exchange(link->endpoint, nullptr);
  endpoint->report_down = false;
  if (IsRdma(endpoint->lane.transport) && !endpoint->path_works) {
    if (silent_rdma_lanes_.size() >= options_.endpoints_max) silent_rdma_lanes_.clear();
    silent_rdma_lanes_[endpoint->node] = endpoint->lane;
  }
  EndWaitingPulls(endpoint);
  const auto newest = newest_connections_.find(endpoint->node);
  const bool asked_over = newest != newest_connections_.end() && newest->second == endpoint->handle;
  // Over RDMA the peer is not told of a close. It would lose its own pulls, and cut the link in
  // turn.
  const bool peer_notices = !IsRdma(endpoint->lane.transport);
  if (((endpoint->answered || asked_over) && peer_notices) || endpoint->open_transfers > 0) {
    endpoints_.CloseNow(endpoint);
  } else {
    endpoints_.Abandon(endpoint);
  }
  EndPushes(endpoint);
}

void UcxDataThread::ForgetDrained() {
  std::vector<NodeId> drained;
  for (const auto& [node, link] : links_) {
    const bool idle = link.endpoint == nullptr || link.endpoint->open_transfers == 0;
    if (link.draining && idle) drained.push_back(node);
  }
  for (const NodeId& node : drained) {
    Link& link = links_.at(node);
    tokens_.RemoveIf(node, link.serial);
    if (link.endpoint != nullptr) endpoints_.CloseAfterFlush(link.endpoint);
    links_.erase(node);
    newest_connections_.erase(node);
    --draining_;
  }
}

void UcxDataThread::ReportPath(const Link& link, std::string reason) {
  if (link.draining) return;
  PathReport report{link.peer.node, "", "", std::move(reason)};
  if (link.endpoint != nullptr && !link.endpoint->path_works) {
    report.reason = NothingHasCome(link.endpoint->lane);
  } else if (link.endpoint != nullptr) {
    PathFacts facts = path_facts_;
    facts.same_host = link.endpoint->lane.device == "lo";
    report.transport = link.endpoint->lane.transport;
    report.device = link.endpoint->lane.device;
    report.reason = WhyNotFaster(link.endpoint->lane, facts);
  }
  MutexLock lock(&paths_mutex_);
  paths_[link.peer.node] = std::move(report);
}

// UCX opens an endpoint without contacting the peer, so a path is reported only after data has
// moved.
void UcxDataThread::MarkPathWorks(UcxEndpoint* endpoint) {
  if (std::exchange(endpoint->path_works, true)) return;
  silent_rdma_lanes_.erase(endpoint->node);
  const auto link = links_.find(endpoint->node);
  if (link != links_.end() && link->second.endpoint == endpoint) ReportPath(link->second, "");
}

void UcxDataThread::ForgetPath(NodeId node) {
  MutexLock lock(&paths_mutex_);
  paths_.erase(node);
}

}  // namespace weightmesh
