// The part of Trainers for the connections that are no replica: transfers, mailboxes, and the
// agents and ranks of `weightmesh run --ddp`. It turns their messages into events, and actions into
// replies.
#include <utility>
#include <vector>

#include "daemon/core/base/clean_text.h"
#include "daemon/runtime/attach/trainers.h"

namespace weightmesh {

void Trainers::OnTransfer(AttachId id, transfer::Request request) {
  if (!IsCleanText(request.run_id) || !IsCleanText(request.replica_name)) {
    return Refuse(id, attach::ReplyCode::kInvalid,
                  "run_id or replica_name has control characters, or is not UTF-8");
  }
  const TransferWindows::Shape shape = windows_.ShapeOfTransfer();
  OpenWindow(id, shape, TransferRequested{id, std::move(request), shape.slots});
}

void Trainers::OnMailbox(AttachId id, const mail::Request& request) {
  OpenWindow(id, {2 * request.slots, request.slot_bytes}, MailboxRequested{id, request});
}

void Trainers::OnNotes(AttachId id, std::vector<mail::Note> notes) {
  feed_(MailNoted{id, std::move(notes)});
}

void Trainers::OnMailReport(AttachId id, const mail::Report& report) {
  feed_(MailReported{id, report});
}

void Trainers::Run(const ShowMembership& action) {
  if (server_ == nullptr) return;
  server_->SendRows(action.attach, attach::MessageType::kMailMembership,
                    mail::Encode(action.members));
}

void Trainers::Run(const PassNote& action) {
  if (server_ == nullptr) return;
  server_->SendRows(action.attach, attach::MessageType::kMailNotes,
                    mail::Encode(std::vector{action.note}));
}

void Trainers::OnAgentRequest(AttachId id, collective::Request request) {
  feed_(AgentRequested{id, std::make_shared<const collective::Request>(std::move(request))});
}

void Trainers::Run(const AnswerAgent& action) {
  if (server_ != nullptr) server_->SendAgentAnswer(action.attach, *action.answer);
}

void Trainers::OnBulk(AttachId id) {
  const TransferWindows::Shape shape = windows_.ShapeOfBulk();
  OpenWindow(id, shape, BulkRequested{id, shape.slots});
}

void Trainers::OnBulkNotes(AttachId id, std::vector<bulk::Note> notes) {
  feed_(BulkNoted{id, std::move(notes)});
}

void Trainers::Run(const PassBulkNote& action) {
  if (server_ == nullptr) return;
  server_->SendRows(action.attach, attach::MessageType::kBulkNotes,
                    mail::Encode(std::vector{action.note}));
}

void Trainers::OnReport(AttachId id, transfer::Report report) {
  feed_(TransferReported{id, std::move(report)});
}

void Trainers::Run(const AssignTask& action) {
  if (server_ != nullptr) server_->SendTask(action.attach, action.task);
}

void Trainers::Run(const EndTransfer& action) {
  if (server_ == nullptr) return;
  server_->SendReply(action.attach, {action.code, action.message});
  server_->Close(action.attach);
}

}  // namespace weightmesh
