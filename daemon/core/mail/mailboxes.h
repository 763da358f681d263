// Mailboxes: owns the Mailbox of each local replica with a global model, and passes the events of
// trainers and transports to the right one. A mailbox carries datagrams between replicas
// (proto/mail.h). Core thread.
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

  // It replaces an earlier mailbox of the replica.
  void On(const MailboxRequested& event);
  void On(const MailNoted& event);
  void On(const MailReported& event);
  // A mailbox ends with its connection, and with its replica. Returns whether it was the former.
  bool On(const TrainerGone& event);

  // Returns whether the event of the transport was for a mailbox.
  template <typename TransportEvent>
  bool Pass(const TransportEvent& event) {
    for (auto& [attach, mailbox] : mailboxes_) {
      if (!mailbox.On(event)) continue;
      mailbox.Advance();
      return true;
    }
    return false;
  }

  // Call it when members may have changed, and several times a second.
  void Follow();
  // As in SendWindow.
  void SetShared(bool is_shared) {
    for (auto& [attach, mailbox] : mailboxes_) mailbox.SetShared(is_shared);
  }

 private:
  void End(AttachId attach, const std::string& reason);

  NodeContext* const context_;
  const LocalReplicas& replicas_;
  std::map<AttachId, Mailbox> mailboxes_;
};

}  // namespace weightmesh
