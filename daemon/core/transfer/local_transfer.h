// LocalTransfer: the state machine of one local trainer in a transfer, the exact copy of state from
// one trainer (the *winner*) to others. Core thread.
//
// Syncs carry the stage of each member, which only rises:
//
//   kWaiting   Fewer members than the request names are known. An invitee sees its invitation.
//   kMet       The members are fixed, and with them the winner. Its manifest moves to all.
//   kCompared  The trainer has said which parts differ from the manifest.
//   kPlanned   All members' differences are known, and so is the chain of each part. Parts move.
//
// A member succeeds when its window is empty and all others have planned. So a member that ends
// before this one has planned has failed, and this one fails, too. Later it fails only if it loses
// the source of a chunk. All members that plan have the same members and differences.
//
// Each link of a chain can delay the last chunk by some seconds. So a trainer hears of its
// success only when nobody fetches any more, and all begin their next transfer or step together.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "absl/types/span.h"
#include "daemon/core/transfer/chunk_window.h"

namespace weightmesh {

class LocalTransfer {
 public:
  // `context` must outlive this.
  LocalTransfer(const TransferRequested& event, absl::string_view site, NodeContext* context);

  // Looks at the time, and at all that daemons report with this key, this member included. Returns
  // whether the stage has risen or the member has ended. REQUIRES: !has_replied().
  bool Follow(absl::Span<const TransferMember* const> reported);
  // After an event of the window. Returns whether the member has ended.
  // REQUIRES of the next two: !has_ended().
  bool Advance();
  void On(const transfer::Report& report);
  // Gives the trainer this result, unless it has one.
  void End(attach::ReplyCode code, std::string message);

  const TransferMember& own() const { return own_; }
  const transfer::Request& request() const { return request_; }
  ChunkWindow& window() { return window_; }
  bool has_ended() const { return has_ended_; }
  bool has_replied() const { return has_replied_; }

 private:
  void Meet(absl::Span<const TransferMember* const> reported);
  void Refresh(absl::Span<const TransferMember* const> reported);
  void AddPart(uint32_t part, uint64_t bytes);
  bool IsFetching(const TransferMember& reported) const;
  void Close();
  void EndWithout(const TransferMember& member);
  absl::Duration patience() const {
    return absl::Milliseconds(static_cast<double>(request_.patience_ms));
  }

  const transfer::Request request_;
  NodeContext* const context_;
  const absl::Time began_at_ = context_->now();
  absl::Time trainer_at_ = began_at_;  // its last report, or when it last had nothing to do
  absl::Time heartbeat_at_ = began_at_;
  TransferMember own_;
  std::vector<TransferMember> members_;  // from kMet on; the winner is first; they never move
  std::vector<uint64_t> sizes_;          // from kCompared on
  ChunkWindow window_;
  bool all_have_planned_ = false;
  bool has_ended_ = false;
  bool has_replied_ = false;
};

}  // namespace weightmesh
