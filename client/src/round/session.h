// Session: a replica's connection to its local daemon. Each *attach* opens it anew, as after a
// restart of the daemon. It bundles the socket, the shared memory, and the waits for the daemon's
// answers, and is used on the trainer's thread.
//
// The *arena* is the memory that the trainer shares with its daemon. It has *slots* for this
// replica's snapshots, an *inbox* for the peers', and the *control page*, through which the two
// talk. The trainer posts *commands* there, and each side wakes the other through an eventfd.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <optional>
#include <utility>

#include "client/src/link/arena_mapping.h"
#include "client/src/link/command_ring.h"
#include "client/src/link/daemon_link.h"
#include "client/src/link/transfer_report.h"
#include "client/src/round/attach.h"
#include "client/src/round/local_model.h"

namespace weightmesh::client {

inline double SecondsSince(Clock::time_point begun) {
  return std::chrono::duration<double>(Clock::now() - begun).count();
}

// The page gives wait times in microseconds. The client waits at most a day, whatever the page
// says.
inline std::chrono::microseconds Microseconds(uint64_t count) {
  constexpr uint64_t kDay = 86'400'000'000;
  return std::chrono::microseconds(std::min(count, kDay));
}

class Session {
 public:
  // Call it once, before Open. `model` must outlive this.
  void Prepare(const LocalModel& model);
  // Closes the previous connection, and attaches anew. `reply` receives the daemon's answer.
  Status Open(const AttachPlan& plan, attach::AttachReply* reply);

  DaemonLink& link() { return link_; }
  AttachChannel& channel() { return link_.channel(); }
  // Calls the trainer's progress callback during waits.
  ProgressCaller& progress() { return channel().progress(); }
  ArenaMapping& arena() { return arena_; }
  // Whether the daemon, which is alive, has ended the attachment. It does so if this replica stood
  // still while the run went on. The replica must then join the run again.
  bool is_cut_off() const {
    return arena_.mapped() && page().rejoins.load(std::memory_order_acquire) != 0;
  }
  // Whether Gone was called since the last Open.
  bool is_gone() const { return is_gone_; }

  // All others REQUIRE that the last Open was OK.
  control_page::ControlPage& page() const { return arena_.page(); }
  control_page::StepPage& step_page() const { return arena_.step_page(); }
  CommandRing& commands() { return *commands_; }
  AttachedId id() const { return id_; }
  // Posts a command, and wakes the daemon.
  void Send(control_page::CommandKind kind, uint64_t round, uint32_t slot = 0);
  // Tells the daemon how the averaging of one received slice has ended. `row` is its place in the
  // control page's table.
  void WriteMixed(size_t row, const SegmentMix& mix);
  // Notes that the daemon has ended the session. Returns ALONE, with the reason.
  Status Gone();
  // Whether all replicas have entered the present exact average. The daemon then judges its
  // progress.
  bool all_have_met() const { return page().all_have_met.load(std::memory_order_acquire) != 0; }

  // The daemon's progress prolongs no wait beyond `end`. time_point::max() lifts that limit.
  void FollowProgressUntil(Clock::time_point end) { follows_until_ = end; }
  // Returns kRung once `is_done`, kTimeout at `deadline()`, or else kGone or kInterrupted. The
  // daemon's progress prolongs the wait if the trainer has set no deadline, or if all_have_met().
  Wake Await(const std::function<bool()>& is_done,
             const std::function<Clock::time_point()>& deadline);
  // The same, with the daemon's own time limit for a round. Adds the time to result->wait_seconds.
  Wake AwaitAnswer(const std::function<bool()>& is_answered, weightmesh_round* result);

 private:
  DaemonLink link_;
  ArenaMapping arena_;
  AttachedId id_;
  std::optional<CommandRing> commands_;
  TransferReport report_;
  Clock::time_point follows_until_;
  bool follows_progress_ = false;  // progress extends waits, as the trainer has set no deadline
  bool is_gone_ = false;
};

}  // namespace weightmesh::client
