// CommandRing: posts the trainer's commands into the control page. Used by the handle's thread.
#pragma once

#include <bit>
#include <cstdint>

#include "proto/control_page.h"

namespace weightmesh::client {

// Most commands that one round posts: agree, publish or skip, collect, mixed.
constexpr uint64_t kCommandsPerRound = 4;

class CommandRing {
 public:
  // `page` must outlive the ring.
  explicit CommandRing(control_page::ControlPage* page)
      : page_(page), posted_(page->commands_posted.load(std::memory_order_relaxed)) {}

  // Whether there is room for all commands of a round. There is none if the daemon has stopped
  // taking commands.
  bool HasRoomForRound() const {
    // If the daemon claims to have taken more than was posted, this wraps, and the ring counts as
    // full.
    const uint64_t waiting = posted_ - page_->commands_taken.load(std::memory_order_acquire);
    return waiting <= control_page::kCommandsMax - kCommandsPerRound;
  }

  // Posts one command. The daemon takes it at the next DaemonLink::Ring. REQUIRES:
  // HasRoomForRound() was true when the round began.
  void Post(control_page::CommandKind kind, uint64_t round, uint32_t slot = 0) {
    Put({round, static_cast<uint32_t>(kind), slot, 0});
  }
  void PostPublish(uint64_t round, uint32_t slot, bool is_withheld, uint64_t peers_max) {
    Put({round, static_cast<uint32_t>(control_page::CommandKind::kPublish), slot,
         is_withheld ? control_page::kWithheld : peers_max << control_page::kPeersShift});
  }
  void PostMeet(uint64_t round, bool first, uint64_t meeting_word) {
    Put({round, static_cast<uint32_t>(control_page::CommandKind::kMeet), first ? 1U : 0U,
         meeting_word});
  }
  // Posts kAgree. REQUIRES: distance >= 0.
  void PostAgree(uint64_t round, double distance, bool first) {
    Put({round, static_cast<uint32_t>(control_page::CommandKind::kAgree), first ? 1u : 0u,
         std::bit_cast<uint64_t>(distance)});
  }

 private:
  void Put(const control_page::Command& command) {
    // The word `reserved` belongs to the daemon (proto/run_scalars.h).
    control_page::Command& place = page_->commands[posted_ % control_page::kCommandsMax];
    place.round = command.round;
    place.kind = command.kind;
    place.slot = command.slot;
    place.distance_bits = command.distance_bits;
    ++posted_;
    page_->commands_posted.store(posted_, std::memory_order_release);
  }

  control_page::ControlPage* page_;
  uint64_t posted_;  // the daemon can write the page, so its count is never read back
};

}  // namespace weightmesh::client
