// LocalTransfer: the state machine of one local trainer in a *transfer*. That copies state exactly
// from one trainer (the *winner*) to the other *members*, such as the optimizer's state for a
// replica that joins. The state has numbered *parts*, and only those that differ move, along a
// chain of the members. A ChunkWindow moves the bytes. Used only on the event loop's thread.
//
// Each daemon reports the stage of its members to the others. A stage only rises:
//
//   kWaiting   Fewer members are known than the request asks for.
//   kMet       The members are fixed, and with them the winner. Its *manifest*, the sizes and
//              checksums of its parts, moves to all.
//   kCompared  The trainer has said which of its parts differ from the manifest.
//   kPlanned   All members' differences are known, and so is the chain of each part. Parts move.
//
// A member succeeds when its window is empty and all others have planned. So a member that ends
// before this one has planned has failed, and this one fails, too. Later it fails only if it loses
// the source of a chunk. All members that plan have the same members and differences.
//
// Each link of a chain can delay the last chunk by some seconds. So a member that has *ended* gives
// its trainer the *reply* only when nobody fetches any more, and all go on together.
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

  // Advances from the time and from `reported`, all known members of this transfer, including this
  // one. Returns whether the stage has risen or the member has ended. REQUIRES: !has_replied().
  bool Follow(absl::Span<const TransferMember* const> reported);
  // Call it after an event of the window. Returns whether the member has ended. REQUIRES:
  // !has_ended().
  bool Advance();
  // The trainer has done a task, compared its parts, or sent a heartbeat. REQUIRES: !has_ended().
  void On(const transfer::Report& report);
  // Gives the trainer this result, unless it has one.
  void End(attach::ReplyCode code, std::string message);

  const TransferMember& own() const { return own_; }
  const transfer::Request& request() const { return request_; }
  ChunkWindow& window() { return window_; }
  bool has_ended() const { return has_ended_; }
  bool has_replied() const { return has_replied_; }

 private:
  // Fixes the members, once all have come.
  void FormGroup(absl::Span<const TransferMember* const> reported);
  // Updates their stages, and plans the parts once all have compared.
  void Refresh(absl::Span<const TransferMember* const> reported);
  void AddPart(uint32_t part, uint64_t bytes);
  bool IsFetching(const TransferMember& reported) const;
  void Close();
  // Fails, because `member` is lost.
  void FailForLostMember(const TransferMember& member);
  absl::Duration patience() const {
    return absl::Milliseconds(static_cast<double>(request_.patience_ms));
  }

  const transfer::Request request_;
  NodeContext* const context_;
  const absl::Time began_at_ = context_->now();
  absl::Time trainer_silent_since_ = began_at_;  // counts only while it has something to do
  absl::Time heartbeat_at_ = began_at_;          // the last one that the trainer was sent
  TransferMember own_;
  std::vector<TransferMember> members_;  // from kMet on; the winner is first; they never move
  std::vector<uint64_t> sizes_;          // of the winner's parts; from kCompared on
  ChunkWindow window_;
  bool all_have_planned_ = false;
  bool has_ended_ = false;
  bool has_replied_ = false;
};

}  // namespace weightmesh
