// Mailboxes: owns the Mailbox of each local replica that has one, and passes the events of trainers
// and transports to the right one. Trainers that keep a global model (in the manner of DiLoCo) send
// each other updates as opaque *datagrams*, and a mailbox moves those for one replica. It has its
// own connection to the trainer, and a window of shared memory (proto/mail.h). It runs on the
// daemon's core thread.
#pragma once

#include <map>
#include <string>

#include "daemon/core/mail/mailbox.h"
#include "daemon/core/replica/local_replicas.h"

namespace weightmesh {

class Mailboxes {
 public:
  // Both must outlive this.
  Mailboxes(NodeContext* context, const LocalReplicas* replicas)
      : context_(context), replicas_(*replicas) {}

  // A trainer opens a mailbox. It replaces an earlier one of the replica.
  void On(const MailboxRequested& event);
  // A trainer hands over datagrams to send, or returns memory that it has read.
  void On(const MailNoted& event);
  // A trainer reports on its part of the global model, for the status that operators see.
  void On(const MailReported& event);
  // A client's connection has closed. That ends a mailbox if it was the mailbox's connection or its
  // replica's. Returns whether it was a mailbox's own.
  bool On(const TrainerGone& event);

  // Offers an event of the transport to each mailbox. Returns whether one has taken it.
  template <typename TransportEvent>
  bool Pass(const TransportEvent& event) {
    for (auto& [attach, mailbox] : mailboxes_) {
      if (!mailbox.On(event)) continue;
      mailbox.Advance();
      return true;
    }
    return false;
  }

  // Updates the mailboxes' members and timeouts, and frees those that have closed. Call it when
  // members may have changed, and several times a second.
  void Follow();
  // Set while a script's collectives use the same link, whose queue must then be shorter.
  // `chunk_delay` is how long their chunks take at present.
  void SetShared(bool is_shared, absl::Duration chunk_delay) {
    chunk_delay_ = chunk_delay;
    for (auto& [attach, mailbox] : mailboxes_) mailbox.SetShared(is_shared);
  }

 private:
  // Closes the mailbox, and tells its trainer why.
  void End(AttachId attach, const std::string& reason);

  NodeContext* const context_;
  const LocalReplicas& replicas_;
  std::map<AttachId, Mailbox> mailboxes_;  // by the mailbox's connection
  absl::Duration chunk_delay_;
};

}  // namespace weightmesh
