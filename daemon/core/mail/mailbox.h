// Mailbox: moves *datagrams* between one local replica and the other replicas of its run. Trainers
// that keep a global model (in the manner of DiLoCo) send their updates as such opaque messages.
// Core thread.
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
#include <deque>
#include <map>
#include <vector>

#include "daemon/core/mail/lanes.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/replica/local_replica.h"
#include "proto/mail.h"

namespace weightmesh {

class Mailbox {
 public:
  // `context` must outlive this, and `replica` the call of Close.
  Mailbox(const MailboxRequested& event, LocalReplica* replica, NodeContext* context);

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
  bool On(const PullRequested& event);
  bool On(const PullCancelled& event);
  bool On(const PullAnswered& event);
  bool On(const PullEnded& event);
  bool On(const SendEnded& event);

  // Null after Close.
  const LocalReplica* replica() const { return replica_; }
  // Of the recent datagrams. The failure detector allows for it.
  absl::Duration longest_delay() const {
    return peers_.empty() ? absl::ZeroDuration() : lanes_.longest_delay();
  }
  // Whether no transport uses the window's memory.
  bool is_idle() const { return pulls_.empty() && sends_.empty(); }

 private:
  // Another replica of the run.
  struct MailPeer {
    uint32_t number = 0;  // its index among the run's members
    NodeId node;
    SessionId session = 0;                           // the process of its daemon
    uint32_t pulls = 0;                              // this mailbox's open requests to it
    absl::Time paused_until = absl::InfinitePast();  // no new pull before then, after a refusal
    absl::Time requested_at = absl::InfinitePast();  // when its last request came
    std::deque<PullRequest> held = {};               // its requests, which wait for a datagram
    Lanes::Reader lane_state = {};                   // for congestion control
    uint32_t reported_round_trip_ms = 0;             // what the trainer was last told
    bool was_pulled = false;
  };
  // An open pull or send.
  struct OpenTransfer {
    mail::Note datagram;  // of a pull: no bytes until its data begins
    NodeId node;
    absl::Time since;
  };

  // A `peer` is the low half of a replica's id.
  MailPeer* Find(uint64_t peer);
  void UpdateMembers();
  void DropPeer(uint64_t peer);
  void EndHungTransfers();
  void OpenPulls(uint64_t peer, MailPeer* source);
  void SendQueued();
  // Gives a slot for sending back to the trainer.
  void ReturnSlot(mail::Note datagram);

  const AttachId attach_;
  const mail::Request request_;
  LocalReplica* replica_;
  NodeContext* const context_;

  std::vector<mail::Member> membership_;  // as the trainer knows it
  std::map<uint64_t, MailPeer> peers_;    // by the low half of the replica's id
  std::vector<bool> is_with_trainer_;     // by slot: whether the trainer owns it now
  std::vector<uint32_t> free_slots_;      // for pulls
  std::deque<mail::Note> queued_;         // datagrams that wait to be sent
  std::map<RequestId, OpenTransfer> pulls_;
  std::map<SendId, OpenTransfer> sends_;
  Lanes lanes_;
  absl::Time next_first_pull_ = absl::InfinitePast();  // spaces out the first pulls from new peers
};

}  // namespace weightmesh
