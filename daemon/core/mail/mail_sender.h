// MailSender: the half of a Mailbox that sends datagrams. It holds the peers' *pull* requests, and
// answers one with each datagram that the trainer has put into a slot of its shared memory. The
// slot then goes back to the trainer. It runs on the daemon's core thread.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <set>

#include "daemon/core/mail/lanes.h"
#include "daemon/core/mail/mailbox_state.h"

namespace weightmesh {

class MailSender {
 public:
  // Both must outlive this. `lanes` is the congestion control.
  MailSender(MailboxState* shared, Lanes* lanes)
      : shared_(*shared), context_(shared->context), lanes_(*lanes) {}

  void Enqueue(const mail::Note& datagram) { queued_.push_back(datagram); }
  // Starts all sends that can start.
  void SendQueued();
  // Refuses the requests of a peer that has gone. `reader` is its last state.
  void DropPeer(uint64_t peer, const MailPeer& reader);
  // Adds the daemons to which a datagram hangs to `hung`.
  void CheckTimeouts(std::set<NodeId>* hung);

  // From the transport. They return whether the event was for this mailbox.
  bool On(const PullRequested& event);
  bool On(const PullCancelled& event);
  bool On(const SendEnded& event);

  // Whether no transport reads a slot.
  bool is_idle() const { return sends_.empty(); }

 private:
  void ReturnSlot(mail::Note datagram);

  MailboxState& shared_;
  NodeContext* const context_;
  Lanes& lanes_;
  std::deque<mail::Note> queued_;
  std::map<SendId, MailTransfer> sends_;
};

}  // namespace weightmesh
