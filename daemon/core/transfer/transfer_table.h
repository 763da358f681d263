// TransferTable: the members of all transfers, here and on other nodes. Core thread.
//
// A transfer copies exact bytes from one trainer, the winner, to others. It needs no run: its
// members find each other by a key. proto/transfer.h has the trainer's side.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "daemon/core/run/run_table.h"
#include "daemon/core/transfer/local_transfer.h"

namespace weightmesh {

class TransferTable {
 public:
  // `context` and `runs` must outlive this.
  TransferTable(std::string site, NodeContext* context, const RunTable* runs)
      : site_(std::move(site)), context_(context), runs_(*runs) {}

  void On(const TransferRequested& event);
  void On(const TransferReported& event);
  // Returns whether the trainer was in a transfer.
  bool On(const TrainerGone& event);
  // REQUIRES: it is about a chunk.
  void On(const PullRequested& event);
  // PullAnswered, PullEnded or SendEnded, whether of a chunk or not.
  template <typename TransportEvent>
  void Pass(const TransportEvent& event) {
    bool has_news = false;
    for (auto& [attach, local] : locals_) {
      local->window().On(event);
      has_news |= !local->has_ended() && local->Advance();
    }
    if (has_news) Follow(has_news);
  }

  // The members of this node, for a sync.
  std::vector<TransferMember> Report() const;
  // REQUIRES: it is the sender's newest.
  void Merge(const SyncMessage& message);
  void Forget(NodeId node) { reported_.erase(node); }
  // Lets each local member go on. With `has_news` the others hear of it in any case.
  void Follow(bool has_news = false);
  // Call it several times a second.
  void Tick();

  // The id of a transfer that waits for `replica`; 0: there is none.
  uint64_t InvitationOf(ReplicaId replica, bool is_for_weights) const;

 private:
  std::vector<const TransferMember*> AllMembers() const;
  // Why the members that `local` waits for will never come, with the cure; empty: they may.
  std::string FindEarlierRelease(const LocalTransfer& local) const;

  const std::string site_;
  NodeContext* const context_;
  const RunTable& runs_;
  std::map<AttachId, std::unique_ptr<LocalTransfer>> locals_;
  // As in SyncMessage::transfers. Nodes that report no member are left out.
  std::map<NodeId, std::optional<std::vector<TransferMember>>> reported_;
};

}  // namespace weightmesh
