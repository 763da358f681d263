// The part of AttachServer (attach_server.h) that serves the attach socket's other kinds of
// connection: state transfers, the mailboxes of global models, and the agents of --ddp. It decodes
// and validates their messages, and passes them to the handler.
#include <utility>

#include "daemon/runtime/attach/attach_server.h"

namespace weightmesh {

using attach::MessageType;
using attach::ReplyCode;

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

void AttachServer::OnMailMessage(AttachId id, Connection* connection, const std::string& payload) {
  if (static_cast<MessageType>(connection->reader.header().type) == MessageType::kMailReport) {
    mail::Report report;  // that of a later release may be longer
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
  if (!collective::Decode(payload, &request) ||
      (connection->stage == Stage::kHello) !=
          (request.options.type == collective::RequestType::kEnter)) {
    return Refuse(
        id, connection, ReplyCode::kInvalid,
        "the request of a --ddp agent cannot be decoded; install the same release of the daemon "
        "and the package");
  }
  connection->stage = Stage::kAgent;
  connection->deadline = absl::InfiniteFuture();
  connection->writer.RaiseLimitBy(collective::kGatherBytesMax);
  handler_->OnAgentRequest(id, std::move(request));
}

void AttachServer::SendAgentAnswer(AttachId id, const collective::Answer& answer) {
  Send(id, MessageType::kAgentAnswer, collective::Encode(answer), {});
}

}  // namespace weightmesh
