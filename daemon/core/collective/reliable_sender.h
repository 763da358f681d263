// ReliableSender: delivers one --ddp member's status and notes to the other members, and resends
// them until their arrival is confirmed. Each receiver has a *channel* with a queue of notes. Large
// values share one send window, so that they cannot starve the daemons' other calls. Core thread.
//
// Notes may arrive twice or out of order. Closing or reopening a channel discards its queue.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <utility>

#include "daemon/core/collective/script_state.h"
#include "daemon/core/mail/send_window.h"
#include "daemon/core/messages/member_message.h"
#include "daemon/core/node/node_context.h"

namespace weightmesh::collective {

// The receiving daemon, and MemberMessage::to.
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

  void Post(const Address& address, Note note);
  // Schedules the status for all known members. Unless it is urgent, it waits until the channel's
  // earlier messages have arrived.
  void Announce(bool is_urgent);
  // Sends everything that is due, as far as the window allows.
  void Flush(const MemberStatus& status);
  void Ended(uint64_t call, bool has_arrived);

  // Whether all known members have received everything.
  bool IsDone() const;
  // The moving average of a call's duration.
  absl::Duration delay() const { return delay_; }
  std::map<NodeId, Sends> SendsByNode() const;

 private:
  enum class Due : uint8_t { kNo, kSoon, kNow };
  struct Channel {
    uint64_t number = 0;  // tells it from an earlier channel to the same address
    Due status = Due::kNow;
    std::deque<Note> notes = {};
    uint32_t calls = 0;  // in flight; at most kChannelCallsMax
    absl::Time paused_until = absl::InfinitePast();
    uint64_t confirmed_bytes = 0;
  };
  struct Call {
    std::shared_ptr<const MemberMessage> message;
    uint64_t channel = 0;
    uint64_t bytes = 0;
    absl::Time sent_at;
  };

  // Returns whether a message has left.
  bool Send(const Address& address, Channel& channel, const MemberStatus& status);
  uint64_t BytesUnderWay() const;

  const AttachId attach_;
  NodeContext* const context_;
  std::deque<SendMemberMessage>* const local_;
  std::map<Address, Channel> channels_;
  std::map<uint64_t, Call> calls_;
  uint64_t last_number_ = 0;  // of a line or a call
  Address last_served_{context_->self().node_id, 0};
  SendWindow window_;
  uint64_t bytes_under_way_ = 0;  // during Flush
  absl::Time full_at_ = absl::InfinitePast();
  absl::Duration delay_;
};

}  // namespace weightmesh::collective
