// The client's side of the attach protocol, proto/attach.h.
#include "client/src/round/attach.h"

#include "client/src/base/version.h"

namespace weightmesh::client {
namespace {

using attach::AttachReply;
using attach::MessageType;
using attach::ReplyCode;

// Longest wait for the daemon to take or send a blob. To find one, the daemon may ask other
// daemons.
constexpr std::chrono::seconds kBlobWait{10};

// Turns a refusal of the daemon into a status. REQUIRES: reply.code is not kOk.
Status StatusOfRefusal(const std::string& socket_path, const AttachReply& reply) {
  const std::string message = "weightmeshd at " + socket_path + " says: " + reply.message;
  switch (reply.code) {
    case ReplyCode::kNoRun:  // Attachment::JoinReplica tries again
    case ReplyCode::kStartTimeout:
      return {WEIGHTMESH_START_TIMEOUT, message};
    case ReplyCode::kUnavailable:
      return Alone(message + "; training goes on alone");
    case ReplyCode::kVersion:
      return Refused(message + ", from libweightmesh " + kClientVersion + ". " + kUpgradeAdvice);
    default:
      return Refused(message);
  }
}

Status Unfitting(const AttachChannel& channel, const std::string& what) {
  return Refused("weightmeshd at " + channel.socket_path() + " " + what +
                 ": install the same release of daemon and library");
}

// Handles kArena: takes the memory and the doorbells that came with it, and sends kArenaReady.
Status TakeArena(std::string_view payload, const attach::AttachRequest& request,
                 Clock::time_point deadline, DaemonLink* link, ArenaMapping* arena,
                 AttachedId* id) {
  const ArenaLayout& layout = arena->layout();
  AttachChannel& channel = link->channel();
  attach::ArenaOffer offer;
  if (!attach::Decode(payload, &offer)) return Unfitting(channel, "sent an arena of another kind");
  std::vector<UniqueFd> descriptors = channel.TakeDescriptors();
  if (descriptors.size() != attach::kDescriptorCount) {
    return Unfitting(channel, "sent " + std::to_string(descriptors.size()) +
                                  " descriptors instead of " +
                                  std::to_string(attach::kDescriptorCount));
  }
  if (offer.control_bytes != layout.control_bytes ||
      offer.snapshot_bytes != layout.snapshot_memory_bytes) {
    return Unfitting(channel, "laid out an arena of " + std::to_string(offer.control_bytes) +
                                  " and " + std::to_string(offer.snapshot_bytes) +
                                  " bytes, libweightmesh one of " +
                                  std::to_string(layout.control_bytes) + " and " +
                                  std::to_string(layout.snapshot_memory_bytes));
  }
  if (offer.snapshot_memory != request.snapshot_memory) {
    return Unfitting(channel, "gives other snapshot memory than options.snapshot_memory asks for");
  }
  const Status mapped = arena->Map(descriptors[attach::kControlDescriptor].get(),
                                   descriptors[attach::kSnapshotDescriptor].get());
  if (!mapped.ok()) return mapped;
  link->SetDoorbells(std::move(descriptors[attach::kDaemonDoorbellDescriptor]),
                     std::move(descriptors[attach::kTrainerDoorbellDescriptor]));
  *id = {offer.replica_high, offer.replica_low};
  // If this fails, the daemon has refused the replica meanwhile, and the next message says why.
  (void)channel.Send(MessageType::kArenaReady, {}, deadline);
  return {};
}

// Receives messages until the attach reply. Takes the arena, and passes progress to the trainer.
Status AwaitReply(const AttachPlan& plan, Clock::time_point deadline, DaemonLink* link,
                  ArenaMapping* arena, AttachedId* id, AttachReply* reply) {
  AttachChannel& channel = link->channel();
  for (;;) {
    MessageType type;
    std::string payload;
    Status status = channel.Receive(deadline, &type, &payload);
    if (status.code == WEIGHTMESH_START_TIMEOUT) {
      status.message +=
          ", or raise start_timeout_ms (now " + std::to_string(plan.request.start_timeout_ms) + ")";
    }
    if (!status.ok()) return status;
    if (type == MessageType::kAttachProgress) {
      channel.progress().Tell(payload);
      if (channel.in_child()) return Invalid("the process forked inside the progress callback");
      if (channel.progress().has_ended_wait()) return Interrupted();
      continue;
    }
    if (type == MessageType::kArena) {
      status = TakeArena(payload, plan.request, deadline, link, arena, id);
      if (!status.ok()) return status;
      continue;
    }
    if (type != MessageType::kAttachReply || !attach::Decode(payload, reply)) {
      return Unfitting(channel, "sent no attach reply but message type " +
                                    std::to_string(static_cast<uint16_t>(type)) + " of " +
                                    std::to_string(payload.size()) + " bytes");
    }
    return {};
  }
}

}  // namespace

Status AttachReplica(const AttachPlan& plan, DaemonLink* link, ArenaMapping* arena, AttachedId* id,
                     AttachReply* reply) {
  AttachChannel& channel = link->channel();
  const std::string payload = attach::Encode(plan.request);
  if (payload.size() > attach::kPayloadBytesMax) {
    return Invalid("the description of the model has " + std::to_string(payload.size()) +
                   " bytes, more than " + std::to_string(attach::kPayloadBytesMax) +
                   ": use fewer or shorter tensor names, or fewer segments");
  }
  const Clock::time_point deadline =
      Clock::now() + std::chrono::milliseconds(plan.request.start_timeout_ms) + kReplyGrace;
  if (Status status = channel.Connect(plan.socket_path); !status.ok()) return status;
  // If the daemon refuses early, it may close the socket before it has read the whole request. So
  // the reply counts, even if sending failed.
  const Status sent = channel.Send(MessageType::kAttachRequest, payload, deadline);
  arena->Unmap();
  AttachReply received;
  Status status = AwaitReply(plan, deadline, link, arena, id, &received);
  const bool is_final = status.code == WEIGHTMESH_REFUSED || status.code == WEIGHTMESH_INTERRUPTED;
  if (!status.ok() && !sent.ok() && !is_final) status = sent;
  if (status.ok()) *reply = received;
  if (status.ok() && received.code != ReplyCode::kOk)
    status = StatusOfRefusal(plan.socket_path, received);
  if (status.ok() && !arena->mapped()) {
    status = Unfitting(channel, "started the replica without an arena");
  }
  if (!status.ok() && !channel.in_child()) arena->Unmap();
  return status;
}

Status GiveBlob(AttachChannel* channel, std::string_view blob) {
  const Status status = channel->Send(MessageType::kBlob, blob, Clock::now() + kBlobWait);
  return status.ok() ? status : Alone(status.message);
}

Status AskForBlob(AttachChannel* channel, std::string* blob) {
  const Clock::time_point deadline = Clock::now() + kBlobWait;
  Status status = channel->Send(MessageType::kBlobRequest, {}, deadline);
  while (status.ok()) {
    MessageType type;
    status = channel->Receive(deadline, &type, blob);
    if (status.ok() && type == MessageType::kBlobReply && blob->size() <= attach::kBlobBytesMax) {
      return status;
    }
  }
  blob->clear();
  return status.code == WEIGHTMESH_INTERRUPTED ? status : Alone(status.message);
}

Status LeaveMesh(AttachChannel* channel, const control_page::ControlPage& page,
                 Clock::duration patience) {
  Status status = channel->Send(MessageType::kLeave, {}, Clock::now() + patience);
  while (status.ok()) {
    MessageType type;
    std::string payload;
    const uint64_t pulses = page.pulses.load();
    status = channel->Receive(Clock::now() + patience, &type, &payload);
    if (status.ok() && type == MessageType::kLeaveReply) return status;
    if (status.code == WEIGHTMESH_START_TIMEOUT && page.pulses.load() != pulses) status = {};
  }
  return status.code == WEIGHTMESH_INTERRUPTED ? status : Alone(status.message);
}

}  // namespace weightmesh::client
