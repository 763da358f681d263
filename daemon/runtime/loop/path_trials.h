// PathTrials: tests each transport (*path*) to other daemons with a small pull, when
// core/paths/path_choice.h asks for that, and answers such tests of other daemons. Executor's
// thread.
//
// A trial pulls some packets' worth of zeros, of a run that cannot exist.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "absl/status/statusor.h"
#include "daemon/control/peer/link_offer.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/paths/path_choice.h"
#include "daemon/runtime/loop/timer.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

// What calls have found out about a path.
struct CheckedPath {
  bool peer_answers = true;
  std::string problem = {};  // why a pull is not worth trying, for people; empty: it is
  absl::Duration round_trip = {};
};

struct PathHooks {
  // Calls `done` once, on the executor's thread. Null: every path is worth trying.
  std::function<void(const LinkOffer& theirs, DataPath path, std::function<void(CheckedPath)> done)>
      check = nullptr;
  // Any thread. May be null.
  std::function<void(bool is_warning, std::string text)> log = nullptr;
};

struct PathTrialsOptions {
  ByPath<Transport*> transports;  // null: this daemon lacks the path
  PathHooks hooks;
  // Why this daemon cannot use a path at the moment; empty: it can.
  std::function<std::string(DataPath)> why_blocked;
  // Ends all transfers with a peer over a path.
  std::function<void(NodeId, DataPath)> cut;
};

class PathTrials {
 public:
  // ResourceExhausted when descriptors run out.
  static absl::StatusOr<std::unique_ptr<PathTrials>> Create(PathTrialsOptions options,
                                                            Executor* executor);

  // The owner registers it with all transports.
  MemoryRegion memory() const { return HostRegion(memory_); }

  // `problems` as PlanLink gives them. Replaces the peer's earlier link. REQUIRES: one is empty.
  void Add(const LinkOffer& theirs, const ByPath<std::string>& problems);
  void Remove(NodeId peer);
  // Begins the trials of a link, and calls `done` when its best path is known, or after `timeout`.
  void Settle(NodeId peer, absl::Duration timeout, std::function<void()> done);

  // The path for a pull that begins now; none if the peer has no link.
  std::optional<DataPath> Ask(NodeId peer, bool expects_answer = true);
  // All paths to the peer have been cut.
  void WasCut(NodeId peer);
  // Looks at an event that came over `path`. True: the core must not see it.
  bool Take(DataPath path, const Event& event);

  // The path that pulls from `peer` take, and why they take no better one.
  struct Chosen {
    DataPath path;
    std::string reason;
  };
  std::optional<Chosen> ChosenFor(NodeId peer) const;

 private:
  struct Link {
    LinkOffer theirs;
    PathChoice choice;
    uint64_t serial = 0;
    ByPath<std::string> problems;
    ByPath<RequestId> pulls = {};  // of the open trials; 0: none
    ByPath<int> sends = {};        // open ones, for the peer's trials
    std::vector<std::function<void()>> settled = {};
    absl::Time settle_until = absl::InfiniteFuture();
  };
  struct Trial {
    NodeId peer;
    DataPath path;
    bool is_refused = false;
  };

  PathTrials(PathTrialsOptions options, Executor* executor);
  Link* Find(NodeId peer);
  void Advance(NodeId peer);
  void Begin(Link* link, DataPath path);
  void Pull(Link* link, DataPath path, absl::Duration timeout);
  void End(Link* link, DataPath path, std::string problem);
  void OnPullEnded(const PullEnded& event);
  void Serve(DataPath path, const PullRequest& request);
  void WakeAt(absl::Time time);
  void OnTimer();

  const PathTrialsOptions options_;
  Executor* const executor_;
  std::vector<std::byte> memory_;
  std::unique_ptr<Timer> timer_;
  absl::Time wake_at_ = absl::InfiniteFuture();
  absl::flat_hash_map<NodeId, Link> links_;
  std::map<RequestId, Trial> pulls_;
  std::map<SendId, std::pair<NodeId, uint64_t>> sends_;  // the peer, and its link's serial
  uint64_t last_id_;
};

}  // namespace weightmesh
