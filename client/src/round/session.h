// Session: a replica's connection to its daemon, from one attach to the next: the socket, the arena
// and the waits on them. Used by the handle's thread.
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
#include "client/src/model/local_model.h"
#include "client/src/round/attach.h"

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
  // Ends the last attach, and makes one as AttachReplica does.
  Status Open(const AttachPlan& plan, attach::AttachReply* reply);

  DaemonLink& link() { return link_; }
  AttachChannel& channel() { return link_.channel(); }
  ProgressCaller& progress() { return channel().progress(); }
  ArenaMapping& arena() { return arena_; }
  // Whether the daemon, which is alive, has ended the attachment. It does so if this replica stood
  // still while the run went on. The replica must then join the run again.
  bool is_cut_off() const {
    return arena_.mapped() && page().rejoins.load(std::memory_order_acquire) != 0;
  }
  bool is_gone() const { return is_gone_; }

  // All others REQUIRE that the last Open was OK.
  control_page::ControlPage& page() const { return arena_.page(); }
  control_page::StepPage& step_page() const { return arena_.step_page(); }
  CommandRing& commands() { return *commands_; }
  AttachedId id() const { return id_; }
  // Posts a command, and wakes the daemon.
  void Send(control_page::CommandKind kind, uint64_t round, uint32_t slot = 0);
  // Reports how the mix of the pull in `row` has ended.
  void WriteMixed(size_t row, const SegmentMix& mix);
  // Notes that the daemon has ended the session. Returns ALONE, with the reason.
  Status Gone();
  // Whether all replicas follow the exact tree. The daemon then judges their progress.
  bool all_have_met() const { return page().all_have_met.load(std::memory_order_acquire) != 0; }

  // From `end` on, progress no longer prolongs a wait. time_point::max(): it always does.
  void FollowProgressUntil(Clock::time_point end) { follows_until_ = end; }
  // Waits until `is_done`: until `deadline()`, and after it while the daemon shows that it works.
  Wake Await(const std::function<bool()>& is_done,
             const std::function<Clock::time_point()>& deadline);
  // The same, for as long as a collect may take. Adds the time to result->wait_seconds.
  Wake AwaitAnswer(const std::function<bool()>& is_answered, weightmesh_round* result);

 private:
  DaemonLink link_;
  ArenaMapping arena_;
  AttachedId id_;
  std::optional<CommandRing> commands_;
  TransferReport report_;
  Clock::time_point follows_until_;
  bool follows_progress_ = false;  // the trainer has given no round deadline
  bool is_gone_ = false;
};

}  // namespace weightmesh::client
