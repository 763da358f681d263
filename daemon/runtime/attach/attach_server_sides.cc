// The part of AttachServer, the server of the daemon's Unix socket, for the connections that are
// not a trainer's main one. There are four kinds:
//
// - a *transfer*, by which a trainer copies state exactly to or from others;
// - a *mailbox*, through which a trainer with a global model sends and receives updates;
// - the *agent* of `weightmesh run --ddp`, which asks for collectives across machines;
// - a rank of such a job, which moves the data of large collectives.
//
// A new connection is in the stage kHello, and has a deadline for its first message. That message
// sets its kind and lifts the deadline. The functions here decode and validate each message, and
// pass it to the handler.
#include <utility>

#include "daemon/runtime/attach/attach_server.h"

namespace weightmesh {

using attach::MessageType;
using attach::ReplyCode;

// The first message is the request for the transfer, and all later ones are reports.
void AttachServer::OnTransferMessage(AttachId id, Connection* connection,
                                     const std::string& payload) {
  transfer::Request request;
  transfer::Report report;
  if (connection->stage == Stage::kHello && transfer::Decode(payload, &request)) {
    connection->stage = Stage::kTransfer;
    connection->deadline = absl::InfiniteFuture();
    handler_->OnTransfer(id, std::move(request));
  } else if (connection->stage == Stage::kTransfer && transfer::Decode(payload, &report)) {
    handler_->OnReport(id, std::move(report));
  } else {
    Refuse(id, connection, ReplyCode::kInvalid,
           "a message of a transfer cannot be decoded; use libweightmesh");
  }
}

// The first message is the request for the mailbox. Later ones are statistics, or *notes* that hand
// over slots of shared memory.
void AttachServer::OnMailMessage(AttachId id, Connection* connection, const std::string& payload) {
  if (static_cast<MessageType>(connection->reader.header().type) == MessageType::kMailReport) {
    mail::Report report;
    payload.copy(reinterpret_cast<char*>(&report), sizeof report);
    return handler_->OnMailReport(id, report);
  }
  if (connection->stage == Stage::kMailbox)
    return handler_->OnNotes(id, mail::Decode<mail::Note>(payload));
  const auto requests = mail::Decode<mail::Request>(payload);
  if (requests.size() != 1 || !requests[0].IsValid()) {
    return Refuse(id, connection, ReplyCode::kInvalid,
                  "the request for a mailbox cannot be decoded; use libweightmesh");
  }
  connection->stage = Stage::kMailbox;
  connection->deadline = absl::InfiniteFuture();
  handler_->OnMailbox(id, requests[0]);
}

void AttachServer::OnAgentMessage(AttachId id, Connection* connection, const std::string& payload) {
  collective::Request request;
  const bool is_decoded = collective::Decode(payload, &request);
  // The first request must be kEnter, and no later one may be.
  const bool is_first = connection->stage == Stage::kHello;
  const bool is_enter = request.options.type == collective::RequestType::kEnter;
  if (!is_decoded || is_first != is_enter) {
    return Refuse(
        id, connection, ReplyCode::kInvalid,
        "the request of a --ddp agent cannot be decoded; install the same release of the daemon "
        "and the package");
  }
  connection->stage = Stage::kAgent;
  connection->deadline = absl::InfiniteFuture();
  // The result of an all-gather is much larger than any other answer on this socket.
  connection->writer.RaiseLimitBy(collective::kGatherBytesMax);
  handler_->OnAgentRequest(id, std::move(request));
}

// The first message is the request for the window, and all later ones have notes.
void AttachServer::OnBulkMessage(AttachId id, Connection* connection, const std::string& payload) {
  if (connection->stage == Stage::kBulk)
    return handler_->OnBulkNotes(id, mail::Decode<bulk::Note>(payload));
  connection->stage = Stage::kBulk;
  connection->deadline = absl::InfiniteFuture();
  handler_->OnBulk(id);
}

void AttachServer::SendAgentAnswer(AttachId id, const collective::Answer& answer) {
  Send(id, MessageType::kAgentAnswer, collective::Encode(answer), {});
}

}  // namespace weightmesh
