// Mailbox: moves *datagrams* between one local replica and the other replicas of its run. Trainers
// that keep a global model (in the manner of DiLoCo) send their updates as such opaque messages.
// It runs on the daemon's core thread.
//
// The trainer and the daemon share a memory window of equal *slots*, half for sending and half for
// receiving. They hand slots to each other with short *notes* (proto/mail.h).
//
// The transports only know *pulls*, in which the receiver asks for data. So a mailbox keeps a few
// pull requests open at every other replica, and the other side answers one of them with each
// datagram. A datagram then takes half a round trip over any transport, and a trainer that reads
// nothing is sent nothing.
#pragma once

#include <cstdint>
#include <vector>

#include "daemon/core/context/node_context.h"
#include "daemon/core/mail/lanes.h"
#include "daemon/core/mail/mail_receiver.h"
#include "daemon/core/mail/mail_sender.h"
#include "daemon/core/replica/local_replica.h"
#include "proto/mail.h"

namespace weightmesh {

class Mailbox {
 public:
  // `context` must outlive this, and `replica` the call of Close.
  Mailbox(const MailboxRequested& event, LocalReplica* replica, NodeContext* context);
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;

  // Updates the members and checks the timeouts. Call it several times a second, also after Close.
  void Tick();
  // Set while a script's collectives use the same link, whose queue must then be shorter.
  void SetShared(bool is_shared) { lanes_.SetShared(is_shared); }
  // The trainer hands over a slot, to be sent or to be filled again. Returns false if the note
  // breaks the protocol.
  bool On(const mail::Note& note);
  // Starts all pulls and sends that can start. Call it after each On.
  void Advance();
  // Cancels all pulls. The shared memory must stay until is_idle().
  void Close();

  // From the transport. They return whether the event was for this mailbox.
  bool On(const PullRequested& event) { return sender_.On(event); }
  bool On(const PullCancelled& event) { return sender_.On(event); }
  bool On(const PullAnswered& event) { return receiver_.On(event); }
  bool On(const PullEnded& event) { return receiver_.On(event); }
  bool On(const SendEnded& event) { return sender_.On(event); }

  // Null after Close.
  const LocalReplica* replica() const { return shared_.replica; }
  // Of the recent datagrams. The failure detector allows for it.
  absl::Duration longest_delay() const {
    return shared_.peers.empty() ? absl::ZeroDuration() : lanes_.longest_delay();
  }
  // Whether no transport uses the window's memory.
  bool is_idle() const { return receiver_.is_idle() && sender_.is_idle(); }

 private:
  void UpdateMembers();
  void DropPeer(uint64_t peer);
  void EndHungTransfers();

  NodeContext* const context_;
  MailboxState shared_;
  Lanes lanes_;
  MailSender sender_{&shared_, &lanes_};
  MailReceiver receiver_{&shared_};
  std::vector<mail::Member> membership_;  // as the trainer knows it
};

}  // namespace weightmesh
