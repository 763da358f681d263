// ReliableSender: delivers the messages of one machine under `weightmesh run --ddp` to the job's
// other machines (its *members*), and resends them until their arrival is confirmed. Each message
// is one remote *call*. It carries the sender's whole status, and any *notes*, such as the pieces
// of an all-gather. It runs on the daemon's core thread.
//
// Each receiver has a *channel* with a queue of notes. Large notes share one send window, so that
// they cannot starve the daemons' other calls. Notes may arrive twice or out of order. Closing or
// reopening a channel discards its queue.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <utility>

#include "daemon/core/collective/link/script_state.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/mail/send_window.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/messages/member_message.h"

namespace weightmesh::collective {

// The receiving daemon, and the id of a member there. The id 0 means all its members, and serves to
// greet a daemon whose members are not known yet.
using Address = std::pair<NodeId, uint64_t>;

class ReliableSender {
 public:
  // The pointers must outlive this. Messages to this node go into `local`.
  ReliableSender(AttachId attach, NodeContext* context, std::deque<SendMemberMessage>* local)
      : attach_(attach), context_(context), local_(local) {}

  // Opens the channel, or restarts it with an empty queue. The next Flush sends the status.
  void Open(const Address& address) { channels_[address] = {.number = ++last_number_}; }
  void Close(const Address& address) { channels_.erase(address); }
  bool IsOpen(const Address& address) const { return channels_.contains(address); }

  // Queues a note for the next Flush. It is dropped if the channel is not open.
  void Post(const Address& address, Note note);
  // Schedules the status for all known members. Unless it is urgent, it waits until the channel's
  // earlier messages have arrived.
  void Announce(bool is_urgent);
  // Schedules the status for one member, to find out whether its daemon is still there.
  void Knock(const Address& address);
  // Sends everything that is due, as far as the window allows.
  void Flush(const MemberStatus& status);
  // Reports the outcome of a call. If it has failed, its notes are queued again.
  void Ended(const MemberMessageEnded& outcome);

  // Whether all known members have received everything.
  bool IsDone() const;
  // Whether the channel's last call has shown that the receiving daemon no longer runs.
  bool IsDaemonGone(const Address& address) const;
  // The moving average of a call's duration.
  absl::Duration delay() const { return delay_; }
  // How much each daemon has confirmed, and whether more is in flight, for the progress report.
  std::map<NodeId, Sends> SendsByNode() const;

 private:
  // When a channel must send the status: not at all, once it has no call in flight, or at once.
  enum class Due : uint8_t { kNo, kSoon, kNow };
  struct Channel {
    uint64_t number = 0;  // tells it from an earlier channel to the same address
    Due status = Due::kNow;
    std::deque<Note> notes = {};
    uint32_t calls = 0;                              // in flight; at most kChannelCallsMax
    absl::Time paused_until = absl::InfinitePast();  // after a failed call
    uint64_t confirmed_bytes = 0;
    bool is_daemon_gone = false;
  };
  struct Call {
    std::shared_ptr<const MemberMessage> message;
    uint64_t channel = 0;  // Channel::number
    uint64_t bytes = 0;    // of its large notes, which count against the window
    absl::Time sent_at;
  };

  // Sends at most one message on the channel. Returns whether it has.
  bool Send(const Address& address, Channel& channel, const MemberStatus& status);
  uint64_t BytesUnderWay() const;

  const AttachId attach_;
  NodeContext* const context_;
  std::deque<SendMemberMessage>* const local_;
  std::map<Address, Channel> channels_;
  std::map<uint64_t, Call> calls_;                    // in flight, by number
  uint64_t last_number_ = 0;                          // the last one given to a channel or a call
  Address last_served_{context_->self().node_id, 0};  // the round robin continues after it
  SendWindow window_;
  uint64_t bytes_under_way_ = 0;               // valid during Flush
  absl::Time full_at_ = absl::InfinitePast();  // when the window was last full
  absl::Duration delay_;
};

}  // namespace weightmesh::collective
