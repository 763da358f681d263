// PathTrials: tests whether each transport (*path*: RDMA, TCP or the gRPC stream) to another daemon
// really carries data, and says which one to use. A path that both daemons offer may still fail, as
// behind a firewall or with a wrong MTU. Used on the event loop's thread.
//
// A test is called a *trial*. It first checks the path over the control connection, and then
// *pulls* (requests) a few packets of zeros over it. A PathChoice for each peer decides when a
// trial is due. This class carries it out, and answers the trials of other daemons.
//
// A *link* is all that concerns one peer. The owner calls Add when the two have exchanged their
// *offers* (lists of transports), then Settle, then Ask before each pull of weights, and Remove at
// the end. Every event of a transport goes through Take first.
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
#include "daemon/control/convert/link_offer.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/paths/path_choice.h"
#include "daemon/runtime/loop/timer.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

// The result of the check that precedes a trial's pull.
struct CheckedPath {
  bool peer_answers = true;  // false: the check says nothing about the path
  std::string problem = {};  // why a pull is not worth trying, for people; empty: it is
  absl::Duration round_trip = {};
};

struct PathHooks {
  // Checks a path to the daemon that has made the offer `theirs`. Calls `done` once, on the event
  // loop's thread. Null: every path is worth a pull.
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

  // The buffers of the trials. The owner must register them with all transports.
  MemoryRegion memory() const { return HostRegion(memory_); }

  // Adds the link to a peer, in place of an earlier one. `problems` says for each path why it may
  // not be used. REQUIRES: at least one has no problem.
  void Add(const LinkOffer& theirs, const ByPath<std::string>& problems);
  void Remove(NodeId peer);
  // Begins the trials of a link, and calls `done` when its best path is known, or after `timeout`.
  void Settle(NodeId peer, absl::Duration timeout, std::function<void()> done);

  // The path for a pull of weights that begins now; none if the peer has no link. With
  // `expects_answer`, a long silence after this pull causes a trial.
  std::optional<DataPath> Ask(NodeId peer, bool expects_answer = true);
  // All paths to the peer have been cut.
  void WasCut(NodeId peer);
  // Must see each event of a transport first. Returns true if that is the end of the event, because
  // it belongs to a trial or to a path that is not in use.
  bool Take(DataPath path, const Event& event);

  // The path that pulls from `peer` take, and why they take no better one.
  struct Chosen {
    DataPath path;
    std::string reason;
  };
  std::optional<Chosen> ChosenFor(NodeId peer) const;

 private:
  struct Link {
    LinkOffer theirs;              // the peer's offer
    PathChoice choice;             // which paths work, and when each is due for a trial
    uint64_t serial = 0;           // tells it from an earlier link to the same peer
    ByPath<std::string> problems;  // why each path is not usable; empty: nothing is known
    ByPath<RequestId> pulls = {};  // of the open trials; 0: none
    ByPath<int> sends = {};        // open ones, for the peer's trials
    std::vector<std::function<void()>> settled = {};   // the callbacks of Settle that still wait
    absl::Time settle_until = absl::InfiniteFuture();  // when those are called in any case
  };
  // The open pull of a trial.
  struct Trial {
    NodeId peer;
    DataPath path;
    bool is_refused = false;  // the peer has answered that it cannot use the path
  };

  PathTrials(PathTrialsOptions options, Executor* executor);
  Link* Find(NodeId peer);
  // Begins or gives up the trials that the link's PathChoice asks for.
  void Advance(NodeId peer);
  // The three stages of a trial. `problem` is empty if it has passed.
  void Begin(Link* link, DataPath path);
  void Pull(Link* link, DataPath path, absl::Duration timeout);
  void End(Link* link, DataPath path, std::string problem);
  void OnPullEnded(const PullEnded& event);
  // Answers a peer's trial.
  void Serve(DataPath path, const PullRequest& request);
  void WakeAt(absl::Time time);
  void OnTimer();

  const PathTrialsOptions options_;
  Executor* const executor_;
  std::vector<std::byte> memory_;
  std::unique_ptr<Timer> timer_;
  absl::Time wake_at_ = absl::InfiniteFuture();  // what timer_ is set to
  absl::flat_hash_map<NodeId, Link> links_;
  std::map<RequestId, Trial> pulls_;
  std::map<SendId, std::pair<NodeId, uint64_t>> sends_;  // the peer, and its link's serial
  uint64_t last_id_;                                     // for pulls, sends and serials alike
};

}  // namespace weightmesh
