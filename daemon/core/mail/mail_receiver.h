// MailReceiver: the half of a Mailbox that receives datagrams. It keeps a few *pull* requests open
// at each peer, each with a free slot of the trainer's shared memory, and passes the filled slots
// to the trainer. It runs on the daemon's core thread.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <vector>

#include "daemon/core/mail/mailbox_state.h"

namespace weightmesh {

class MailReceiver {
 public:
  // `shared` must outlive this.
  explicit MailReceiver(MailboxState* shared) : shared_(*shared), context_(shared->context) {}

  void AddFreeSlot(uint32_t slot) { free_slots_.push_back(slot); }
  // Opens all pulls that can start. REQUIRES: the mailbox is open.
  void OpenPulls();
  // Cancels the pulls from a peer that has gone.
  void DropPeer(uint64_t peer);
  // Renews idle pulls, and adds the daemons from which a datagram hangs to `hung`.
  void CheckTimeouts(std::set<NodeId>* hung);

  // From the transport. They return whether the event was for this mailbox.
  bool On(const PullAnswered& event);
  bool On(const PullEnded& event);

  bool is_idle() const { return pulls_.empty(); }

 private:
  void OpenPullsAt(uint64_t peer, MailPeer* source);

  MailboxState& shared_;
  NodeContext* const context_;
  std::vector<uint32_t> free_slots_;
  std::map<RequestId, MailTransfer> pulls_;
  absl::Time next_first_pull_ = absl::InfinitePast();  // spaces out the first pulls from new peers
};

}  // namespace weightmesh
