// Finding, forgetting and freeing local replicas, and which replica each transfer belongs to.
#include "daemon/core/replica/local_replicas.h"

#include <algorithm>
#include <utility>

namespace weightmesh {

void LocalReplicas::Add(std::unique_ptr<LocalReplica> replica) {
  sources_[replica->replica()] = replica.get();
  const AttachId attach = replica->attach();
  replicas_.emplace(attach, std::move(replica));
}

// A replica that has left may have a successor under its name. Then the place in the run and the
// requests belong to the successor.
bool LocalReplicas::Remove(AttachId attach) {
  const auto found = replicas_.find(attach);
  if (found == replicas_.end()) return false;
  LocalReplica& replica = *found->second;
  Run& run = replica.run();
  replica.source().Close();
  RemoveSource(replica);
  if (!run.started() && IsNewestLife(replica)) run.Erase(replica.replica());
  replicas_.erase(found);
  return true;
}

void LocalReplicas::RemoveAll(const Run& run) {
  std::erase_if(replicas_, [&run](const auto& entry) { return &entry.second->run() == &run; });
}

void LocalReplicas::RemoveSource(const LocalReplica& replica) {
  const auto source = sources_.find(replica.replica());
  if (source != sources_.end() && source->second == &replica) sources_.erase(source);
}

LocalReplica* LocalReplicas::Find(AttachId attach) const {
  const auto found = replicas_.find(attach);
  return found == replicas_.end() ? nullptr : found->second.get();
}

LocalReplica* LocalReplicas::FindStarted(AttachId attach) const {
  LocalReplica* replica = Find(attach);
  return replica == nullptr || !replica->started() ? nullptr : replica;
}

LocalReplica* LocalReplicas::FindSource(ReplicaId replica) const {
  const auto found = sources_.find(replica);
  return found == sources_.end() ? nullptr : found->second;
}

bool LocalReplicas::IsNewestLife(const LocalReplica& replica) const {
  const Member* member = replica.run().Find(replica.replica());
  return member == nullptr ||
         (member->node == self_ && member->info.life == Value(replica.attach()));
}

size_t LocalReplicas::arenas() const {
  return static_cast<size_t>(
      std::count_if(replicas_.begin(), replicas_.end(),
                    [](const auto& entry) { return !entry.second->freed(); }));
}

bool LocalReplicas::HasArenaOf(const Run& run) const {
  return std::any_of(replicas_.begin(), replicas_.end(), [&run](const auto& entry) {
    return &entry.second->run() == &run && !entry.second->freed();
  });
}

bool LocalReplicas::HasReplicaOf(const Run& run) const {
  return std::any_of(replicas_.begin(), replicas_.end(),
                     [&run](const auto& entry) { return &entry.second->run() == &run; });
}

bool LocalReplicas::Train() const {
  return std::any_of(replicas_.begin(), replicas_.end(), [](const auto& entry) {
    return TakesPart(entry.second->state()) && !entry.second->gone();
  });
}

RequestId LocalReplicas::AddPull(AttachId attach, NodeId peer, SegmentId segment, uint32_t buffer) {
  const RequestId request = NewRequestId();
  pulls_.emplace(request, OpenPull{Find(attach), peer, segment, buffer});
  return request;
}

SendId LocalReplicas::AddSend(AttachId attach) {
  const SendId send = NewSendId();
  sends_.emplace(send, Find(attach));
  return send;
}

void LocalReplicas::PullAnswered(const PullAnswer& answer) {
  const auto found = pulls_.find(answer.request_id);
  if (found == pulls_.end()) return;
  const OpenPull pull = found->second;
  pull.replica->Answered(pull.segment, pull.buffer, answer);
}

std::optional<LocalReplicas::OpenPull> LocalReplicas::TakePull(RequestId request) {
  const auto found = pulls_.find(request);
  if (found == pulls_.end()) return std::nullopt;
  const OpenPull pull = found->second;
  pulls_.erase(found);
  return pull;
}

void LocalReplicas::PullEnded(const OpenPull& pull, enum PullEnd end) {
  pull.replica->PullEnded(pull.segment, pull.buffer, end);
  if (pull.replica->gone()) FreeIdle();
}

void LocalReplicas::SendEnded(SendId send, bool sent) {
  const auto found = sends_.find(send);
  if (found == sends_.end()) return;
  LocalReplica* replica = found->second;
  sends_.erase(found);
  replica->SendEnded(send, sent);
  if (replica->gone()) FreeIdle();
}

void LocalReplicas::PullCancelled(NodeId peer, RequestId request) {
  for (auto& [attach, replica] : replicas_) {
    if (!replica->freed()) replica->Cancelled(peer, request);
  }
  FreeIdle();
}

void LocalReplicas::Tick() {
  for (auto& [attach, replica] : replicas_) {
    if (!replica->freed()) replica->Tick();
  }
  FreeIdle();
}

absl::Time LocalReplicas::next_deadline() const {
  absl::Time next = absl::InfiniteFuture();
  for (const auto& [attach, replica] : replicas_) {
    if (!replica->freed()) next = std::min(next, replica->next_deadline());
  }
  return next;
}

void LocalReplicas::FreeIdle() {
  for (auto& [attach, replica] : replicas_) {
    if (replica->Free()) RemoveSource(*replica);
  }
  std::erase_if(replicas_, [this](const auto& entry) {
    return entry.second->freed() && !IsNewestLife(*entry.second);
  });
}

void LocalReplicas::TellNewestRound(const Run& run) {
  for (auto& [attach, replica] : replicas_) {
    if (&replica->run() == &run && replica->started()) replica->NewestRoundChanged();
  }
}

void LocalReplicas::EndMeetings() {
  for (auto& [attach, replica] : replicas_) {
    replica->ContinueFirstCopy();
    replica->FollowLead();
    replica->EndMeetingIfDecided();
  }
}

void LocalReplicas::DaemonStoodStill(absl::Duration time) {
  for (auto& [attach, replica] : replicas_) {
    if (replica->started() && !replica->gone()) replica->DaemonStoodStill(time);
  }
}

}  // namespace weightmesh
