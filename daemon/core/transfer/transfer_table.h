// TransferTable: the daemon's entry point for *transfers*. A transfer copies bytes exactly from one
// trainer to others, such as the optimizer's state for a replica that joins. Its trainers are its
// *members*. It needs no run: the members find each other by a key, which their daemons report in
// every *sync*, the status message between daemons. Used only on the event loop's thread.
//
// The table keeps a LocalTransfer for each local member, and the last report of each other daemon.
// proto/transfer.h has the trainer's side.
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

  // A local trainer begins a transfer, or reports on its work in one.
  void On(const TransferRequested& event);
  void On(const TransferReported& event);
  // A client's connection has closed. Returns whether it was that of a transfer.
  bool On(const TrainerGone& event);
  // Another member asks for a chunk of the bytes. REQUIRES: the request is one of a transfer.
  void On(const PullRequested& event);
  // Offers a PullAnswered, PullEnded or SendEnded to all local members, which ignore those that are
  // not theirs.
  template <typename TransportEvent>
  void Pass(const TransportEvent& event) {
    bool has_news = false;
    for (auto& [attach, local] : locals_) {
      local->window().On(event);
      if (!local->has_ended() && local->Advance()) has_news = true;
    }
    if (has_news) Follow(has_news);
  }

  // The members of this node, for a sync.
  std::vector<TransferMember> Report() const;
  // Takes in the members that another daemon reports. REQUIRES: it is that daemon's newest sync.
  void Merge(const SyncMessage& message);
  void Forget(NodeId node) { reported_.erase(node); }
  // Advances each local member. The other daemons are told at once if that changes anything, or if
  // `has_news` is set.
  void Follow(bool has_news = false);
  // Call it several times a second.
  void Tick();

  // The id of a transfer whose member asks `replica` to take part, with its weights or with its
  // other state. 0: there is none.
  uint64_t InvitationOf(ReplicaId replica, bool is_for_weights) const;

 private:
  std::vector<const TransferMember*> AllMembers() const;

  const std::string site_;  // the name of this machine's site
  NodeContext* const context_;
  const RunTable& runs_;
  std::map<AttachId, std::unique_ptr<LocalTransfer>> locals_;
  // The members on other daemons. Daemons that report none are left out.
  std::map<NodeId, std::vector<TransferMember>> reported_;
};

}  // namespace weightmesh
