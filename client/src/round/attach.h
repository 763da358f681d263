// The conversations with the daemon over the attach socket: attach, blobs, leave. On the caller's
// thread.
#pragma once

#include <string>
#include <string_view>

#include "client/src/base/status.h"
#include "client/src/link/arena_mapping.h"
#include "client/src/link/daemon_link.h"
#include "client/src/model/attach_plan.h"

namespace weightmesh::client {

// The daemon ends an attach at start_timeout. The client waits this much longer for its reply.
constexpr std::chrono::seconds kReplyGrace{10};

// The replica_id that the daemon gave the replica. It is a part of the key of its checksums.
struct AttachedId {
  uint64_t high = 0;
  uint64_t low = 0;
};

// Connects to the daemon, sends the request, maps the arena, and waits until the run starts. The
// arena must have the expected layout. OK: `link`, `arena` and `id` are ready. Otherwise the status
// is that of weightmesh_attach, and nothing is mapped. `*reply` is the daemon's; it stays as it
// is if the daemon does not reply.
Status AttachReplica(const AttachPlan& plan, DaemonLink* link, ArenaMapping* arena, AttachedId* id,
                     attach::AttachReply* reply);

// Gives the daemon `blob` for replicas that join later. ALONE: the daemon is gone.
Status GiveBlob(AttachChannel* channel, std::string_view blob);
// Asks for the blob of another replica of the run. `*blob` is empty if there is none. ALONE: the
// daemon is gone, or does not answer.
Status AskForBlob(AttachChannel* channel, std::string* blob);

// Sends kLeave and waits for kLeaveReply for `patience`, and again as long as `page` shows pulses.
// ALONE: the daemon is gone, or does not answer.
Status LeaveMesh(AttachChannel* channel, const control_page::ControlPage& page,
                 Clock::duration patience);

}  // namespace weightmesh::client
