// What the sending and the receiving half of a Mailbox share. A mailbox moves opaque *datagrams*
// between one local replica and its peers. Each datagram lies in a *slot* of memory that the
// trainer shares with the daemon, and travels as the answer to a *pull* request of its receiver.
// It runs on the daemon's core thread.
#pragma once

#include <bit>
#include <cstdint>
#include <deque>
#include <map>
#include <set>
#include <vector>

#include "daemon/core/context/node_context.h"
#include "daemon/core/mail/lanes.h"
#include "daemon/core/replica/local_replica.h"
#include "proto/mail.h"

namespace weightmesh {

// The most open pulls at one replica, which bounds the requests that a peer must hold.
constexpr uint32_t kMailPullsMax = 16;

// The *backlog* is the delay that overload adds to calls in the mesh. This rounds it down to 125 ms
// times a power of two, so that the value which the trainer is told changes rarely.
inline uint32_t BacklogToReport(absl::Duration backlog) {
  constexpr uint32_t kUnitMs = 125;
  return kUnitMs * std::bit_floor(static_cast<uint32_t>(backlog / absl::Milliseconds(kUnitMs)));
}

// Another replica of the run.
struct MailPeer {
  uint32_t number = 0;  // its index among the run's members
  NodeId node;
  SessionId session = 0;                           // the process of its daemon
  uint32_t pulls = 0;                              // this mailbox's open requests to it
  absl::Time paused_until = absl::InfinitePast();  // no new pull before then, after a refusal
  absl::Time requested_at = absl::InfinitePast();  // when its last request came
  std::deque<PullRequest> held = {};               // its requests, which wait for a datagram
  Lanes::Reader lane_state = {};                   // for congestion control
  uint32_t reported_round_trip_ms = 0;             // what the trainer was last told
  bool was_pulled = false;  // first pulls open connections, and are spaced out
};

// An open pull or send.
struct MailTransfer {
  // A transfer hangs if it takes this much longer than at kDatagramRateMin bytes per second. Its
  // link is then cut, so both values are generous enough for any link that can train at all.
  static constexpr absl::Duration kDatagramHangTime = absl::Seconds(15);
  static constexpr double kDatagramRateMin = 4000;

  // Adds `node` to `hung` if the datagram has been under way for too long.
  void CheckForHang(NodeContext* context, std::set<NodeId>* hung) {
    // LinkPatience is how long a working link may bring nothing, as while other transfers fill it.
    const absl::Duration expected_time =
        absl::Seconds(datagram.bytes / kDatagramRateMin) + context->LinkPatience(node);
    if (context->now() < since + kDatagramHangTime + expected_time) return;
    since = context->now();  // so that the link is not cut again at once
    if (node != context->self().node_id) hung->insert(node);
  }

  // A pull has no bytes until its data begins. If the peer goes, `datagram.peer` becomes 0, so that
  // the transfer does not count for a later replica with the same id.
  mail::Note datagram;
  NodeId node;
  absl::Time since;
};

struct MailboxState {
  MailPeer* FindPeer(uint64_t peer) {
    const auto found = peers.find(peer);
    return found == peers.end() ? nullptr : &found->second;
  }
  void PassToTrainer(const mail::Note& note) {
    is_with_trainer[note.slot] = true;
    context->Emit(PassNote{attach, note});
  }

  NodeContext* const context;
  const AttachId attach;  // the trainer's connection
  const uint32_t slots;   // this many for sending, followed by as many for receiving
  const uint32_t slot_bytes;
  LocalReplica* replica;                    // null once the mailbox is closed
  std::map<uint64_t, MailPeer> peers = {};  // by the low half of the replica's id
  std::vector<bool> is_with_trainer = std::vector<bool>(size_t{2} * slots);  // by slot
};

}  // namespace weightmesh
