// Transfers: the segments on their way from a replica to its readers, and a queue for each peer.
// Core thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pull.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/source/request_queue.h"

namespace weightmesh {

// One segment of a published snapshot, for one request. Its slot is held for it while it is queued,
// too.
struct Transfer {
  PullRequest request;
  uint32_t reader = 0;  // its number in the run's roster
  SlotId slot{};
  Round round{};  // of the snapshot
  uint64_t bytes = 0;
  StepRecord record = {};      // of the snapshot
  absl::Time started_at = {};  // Transfers sets it
};

// However small they are, no more transfers go from one replica to one peer at once.
constexpr uint32_t kSendsInWindowMax = 1024;

class Transfers {
 public:
  // `run` and `context` must outlive this object. `per_peer_max` transfers go to one peer at once,
  // and more as far as the link's window allows; up to `queued_max` more are queued for each peer.
  Transfers(AttachId attach, const Run* run, StepContext* context, uint32_t per_peer_max,
            size_t queued_max);

  // Whether the peer's queue takes one more.
  bool HasRoom(NodeId peer) const;
  // Whether no transfer is under way.
  bool IsIdle() const { return sends_.empty(); }
  // Starts the transfer. Returns false if it is queued behind others to the same peer.
  bool Add(const Transfer& transfer);
  // The transport has ended a transfer: starts the next ones to its peer. Returns the transfer;
  // nothing if `id` is not known here.
  std::optional<Transfer> End(SendId id, bool sent);

  std::optional<Transfer> CancelQueued(NodeId peer, RequestId request_id);
  std::vector<Transfer> CancelAllQueued();
  // The node is not known any more: drops what is kept for it, unless a transfer to it is left.
  void Forget(NodeId peer);

  // Cuts the links on which a transfer does not end.
  void Tick();
  // May be early.
  absl::Time next_deadline() const { return next_deadline_; }

 private:
  struct Peer {
    uint32_t under_way = 0;
    uint64_t bytes_under_way = 0;
    RequestQueue<Transfer> queue;
  };
  struct Send {
    Transfer transfer;
    Peer* peer = nullptr;
    absl::Time waited_from;   // its start, or the last cut of its link
    absl::Duration patience;  // the longest that its link has explained so far
  };

  bool MayStart(const Peer& peer, const Transfer& transfer) const;
  void Start(Peer* peer, const Transfer& transfer);

  const AttachId attach_;
  const Run* const run_;
  StepContext* const context_;
  const uint32_t per_peer_max_;
  const size_t queued_max_;
  const absl::Duration patience_;  // with a transfer that does not end, at least
  std::map<NodeId, Peer> peers_;
  absl::flat_hash_map<SendId, Send> sends_;  // under way
  absl::Time next_deadline_ = absl::InfiniteFuture();
};

}  // namespace weightmesh
