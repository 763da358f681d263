// Opens and closes the mailboxes of this daemon's replicas. Trainers that keep a global model (in
// the manner of DiLoCo) send each other updates as opaque *datagrams*, and a Mailbox moves those
// for one replica. It has its own connection to the trainer (an AttachId), and its own shared
// memory (an *arena*).
//
// A mailbox closes with that connection, with its replica, or when the trainer breaks the protocol.
// Its memory is freed later, when no transport uses it any more.
#include "daemon/core/mail/mailboxes.h"

#include <algorithm>

namespace weightmesh {

void Mailboxes::On(const MailboxRequested& event) {
  LocalReplica* const replica =
      replicas_.FindSource({event.request.replica_high, event.request.replica_low});
  if (replica == nullptr || !replica->started() || replica->gone()) {
    End(event.attach, "the replica of this mailbox is not attached");
    return context_->Emit(FreeArena{event.attach});
  }
  for (auto& [attach, mailbox] : mailboxes_) {
    if (mailbox.replica() == replica) End(attach, "the replica has opened another mailbox");
  }
  mailboxes_.try_emplace(event.attach, event, replica, context_);
  Follow();
}

// The trainer hands over datagrams to send, or returns memory that it has read.
void Mailboxes::On(const MailNoted& event) {
  const auto found = mailboxes_.find(event.attach);
  if (found == mailboxes_.end() || found->second.replica() == nullptr) return;
  for (const mail::Note& note : event.notes) {
    if (found->second.On(note)) continue;
    return End(event.attach, "a note of the mailbox is not due now; use libweightmesh");
  }
  found->second.Advance();
}

// Stores the trainer's report on its part of the global model, which the other daemons then get. It
// is ignored if a newer trainer has taken the replica's name.
void Mailboxes::On(const MailReported& event) {
  const auto found = mailboxes_.find(event.attach);
  const LocalReplica* const replica = found == mailboxes_.end() ? nullptr : found->second.replica();
  if (replica == nullptr || !replicas_.IsNewestLife(*replica)) return;
  if (Member* own = replica->run().Find(replica->replica())) own->info.global_part = event.report;
}

// Returns whether the closed connection was a mailbox's own.
bool Mailboxes::On(const TrainerGone& event) {
  for (auto& [attach, mailbox] : mailboxes_) {
    const LocalReplica* const replica = mailbox.replica();
    if (replica != nullptr && (attach == event.attach || replica->attach() == event.attach)) {
      End(attach, "the trainer is gone");
    }
  }
  return mailboxes_.contains(event.attach);
}

// Closes the mailbox, and tells its trainer why.
void Mailboxes::End(AttachId attach, const std::string& reason) {
  if (const auto found = mailboxes_.find(attach); found != mailboxes_.end()) found->second.Close();
  context_->Emit(EndTransfer{attach, attach::ReplyCode::kUnavailable, reason});
}

// Lets each mailbox update its members and timeouts, and frees the closed ones that are idle.
void Mailboxes::Follow() {
  absl::Duration delay = chunk_delay_;
  for (auto& [attach, mailbox] : mailboxes_) {
    mailbox.Tick();
    delay = std::max(delay, mailbox.longest_delay());
  }
  // The daemons' own calls wait in the same queues as datagrams, so their timeouts allow for that.
  context_->mesh().set_datagram_delay(delay);
  std::erase_if(mailboxes_, [this](const auto& entry) {
    const bool is_free = entry.second.replica() == nullptr && entry.second.is_idle();
    if (is_free) context_->Emit(FreeArena{entry.first});
    return is_free;
  });
}

}  // namespace weightmesh
