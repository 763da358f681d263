// LocalReplicas: the replicas of this daemon's trainers, and their open transfers; core thread.
#pragma once

#include <map>
#include <memory>
#include <optional>

#include "absl/container/flat_hash_map.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/replica/local_replica.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

class LocalReplicas {
 public:
  using Map = std::map<AttachId, std::unique_ptr<LocalReplica>>;
  struct OpenPull {
    LocalReplica* replica = nullptr;
    NodeId peer;
    SegmentId segment{};
    uint32_t buffer = 0;
  };

  // `self` is this node.
  explicit LocalReplicas(NodeId self) : self_(self) {}

  void Add(std::unique_ptr<LocalReplica> replica);
  // Forgets a replica whose run has not started, or started without it. Returns false when the
  // attach is unknown.
  bool Remove(AttachId attach);
  // REQUIRES: all replicas of `run` are freed.
  void RemoveAll(const Run& run);

  // Returns null when the attach is unknown.
  LocalReplica* Find(AttachId attach) const;
  // The same; also null when the replica has not started.
  LocalReplica* FindStarted(AttachId attach) const;
  // The replica that others may ask for snapshots of `replica`; null when there is none.
  LocalReplica* FindSource(ReplicaId replica) const;
  bool has_sources() const { return !sources_.empty(); }
  // Whether no other trainer has taken the replica's name since, here or on another daemon.
  bool IsNewestLife(const LocalReplica& replica) const;

  // Pairs of AttachId and LocalReplica, in the order of attach. A freed replica stays until its run
  // is forgotten or its name is taken again, so that operators can read its statistics.
  Map::const_iterator begin() const { return replicas_.begin(); }
  Map::const_iterator end() const { return replicas_.end(); }
  // The number of replicas that are not freed.
  size_t arenas() const;
  // Whether a replica of `run` is not freed.
  bool HasArenaOf(const Run& run) const;
  // Whether there is any replica of `run`, freed ones included.
  bool HasReplicaOf(const Run& run) const;
  // Whether any replica takes part in a run, and its trainer is there.
  bool Train() const;

  // Both return a fresh id for a transfer that begins.
  RequestId AddPull(AttachId attach, NodeId peer, SegmentId segment, uint32_t buffer);
  SendId AddSend(AttachId attach);
  RequestId NewRequestId() { return RequestId{++last_request_}; }
  SendId NewSendId() { return SendId{++last_send_}; }
  // The transport reports about a transfer. Unknown ids are ignored. A pull is taken out before its
  // end is told to its replica, so that the caller can look at its peer in between.
  void PullAnswered(const PullAnswer& answer);
  std::optional<OpenPull> TakePull(RequestId request);
  void PullEnded(const OpenPull& pull, PullEnd end);
  void SendEnded(SendId send, bool sent);
  // `peer` no longer wants the answer to one of its requests.
  void PullCancelled(NodeId peer, RequestId request);

  void Tick();
  absl::Time next_deadline() const;
  // Frees the arenas of replicas whose trainers are gone and whose transfers have ended.
  void FreeIdle();
  // The newest round of `run` has changed: tells its trainers.
  void TellNewestRound(const Run& run);
  // A replica here or elsewhere has said something that trainers may wait for: in a meeting, or
  // for the first weights.
  void EndMeetings();
  // This daemon stood still for `time`.
  void DaemonStoodStill(absl::Duration time);

 private:
  void RemoveSource(const LocalReplica& replica);

  const NodeId self_;
  Map replicas_;
  absl::flat_hash_map<ReplicaId, LocalReplica*> sources_;  // from the attach until they are freed
  absl::flat_hash_map<RequestId, OpenPull> pulls_;
  absl::flat_hash_map<SendId, LocalReplica*> sends_;
  uint64_t last_request_ = 0;
  uint64_t last_send_ = 0;
};

}  // namespace weightmesh
