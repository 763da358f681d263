// The daemon's entry point for *transfers*. A transfer copies bytes exactly from one trainer to
// others, such as the optimizer's state for a replica that joins. Its trainers are its *members*,
// and find each other by a key, which their daemons report in every *sync*, the status message
// between daemons.
//
// This file keeps the local members and those that other daemons report, and passes events to the
// local ones. It frees a member's shared memory once that has ended and no transport uses it.
//
// A local member begins with TransferRequested, and lives in locals_ under the id of its trainer's
// connection (`attach`). Every event, every sync (Merge) and Tick end in Follow or in the member's
// own Advance, which return whether the other daemons must be told. A member is in the stage
// kWaiting until all have come. It *has ended* once it moves no more data, and *has replied* once
// its trainer has the result. Its window() moves the data in chunks. reported_ has the other
// daemons' members, and nullopt for a daemon whose software has no transfers.
#include "daemon/core/transfer/transfer_table.h"

#include <set>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"

namespace weightmesh {

void TransferTable::On(const TransferRequested& event) {
  locals_.try_emplace(event.attach, std::make_unique<LocalTransfer>(event, site_, context_));
  context_->SpreadNews();
  Follow();
}

// The trainer has handled a chunk, has compared its state with the source's, or sends a heartbeat.
// The other daemons must hear of the comparison, and of the member's end, which Advance returns.
void TransferTable::On(const TransferReported& event) {
  const auto found = locals_.find(event.attach);
  if (found == locals_.end() || found->second->has_ended()) return;
  LocalTransfer& local = *found->second;
  local.On(event.report);
  const bool has_compared = event.report.kind == transfer::Report::Kind::kCompared;
  if (has_compared || local.has_ended() || local.Advance()) Follow(/*has_news=*/true);
}

// A client's connection has closed. Returns whether it was that of a transfer.
bool TransferTable::On(const TrainerGone& event) {
  const auto found = locals_.find(event.attach);
  if (found == locals_.end()) return false;
  found->second->End(attach::ReplyCode::kUnavailable, "the trainer is gone");
  Follow(/*has_news=*/true);
  return true;
}

// Another member asks for a chunk of the bytes. It names the source by its connection here, and the
// transfer by its key.
void TransferTable::On(const PullRequested& event) {
  const auto found = locals_.find(AttachId{event.request.source.low});
  if (found == locals_.end() || found->second->has_ended() ||
      found->second->own().key != event.request.run_key) {
    return context_->Emit(AnswerPull{AnswerTo(event.request, wire::Verdict::kDead)});
  }
  found->second->window().On(event);
  if (found->second->Advance()) Follow(/*has_news=*/true);
}

// The local members, for a sync. One that has ended is left out, which tells the others so.
std::vector<TransferMember> TransferTable::Report() const {
  std::vector<TransferMember> members;
  for (const auto& [attach, local] : locals_) {
    if (!local->has_ended()) members.push_back(local->own());
  }
  return members;
}

// Replaces the members that the sender has reported before.
void TransferTable::Merge(const SyncMessage& message) {
  const NodeInfo& from = message.self;
  if (message.transfers.empty()) {
    reported_.erase(from.node_id);
  } else {
    for (TransferMember& member : reported_[from.node_id] = message.transfers) {
      member.node = from.node_id;
      member.session = from.session;
    }
  }
  Follow();
}

std::vector<const TransferMember*> TransferTable::AllMembers() const {
  std::vector<const TransferMember*> all;
  for (const auto& [attach, local] : locals_) {
    if (!local->has_ended()) all.push_back(&local->own());
  }
  for (const auto& [node, members] : reported_) {
    for (const TransferMember& member : members) all.push_back(&member);
  }
  return all;
}

// Advances all local members, frees those that are done, and tells the other daemons of changes.
void TransferTable::Follow(bool has_news) {
  // One member's progress may let another local one advance, so repeat until nothing changes.
  bool has_changed = true;
  while (has_changed) {
    has_changed = false;
    for (auto& [attach, local] : locals_) {
      if (local->has_replied()) continue;
      std::vector<const TransferMember*> members = AllMembers();
      std::erase_if(members, [key = local->own().key](const auto* one) { return one->key != key; });
      if (local->Follow(members)) has_changed = true;
    }
    has_news |= has_changed;
  }
  std::erase_if(locals_, [this](const auto& entry) {
    const bool is_free = entry.second->has_replied() && entry.second->window().is_idle();
    if (is_free) context_->Emit(FreeArena{entry.first});  // frees its shared memory
    return is_free;
  });
  if (!has_news) return;
  // A replica that is invited is no member yet, so the daemons of all runs are told, too.
  context_->mesh().SyncSoon([this] {
    std::set<NodeId> nodes = runs_.Hosts();
    for (const TransferMember* member : AllMembers()) nodes.insert(member->node);
    return nodes;
  });
}

void TransferTable::Tick() {
  for (auto& [attach, local] : locals_) local->window().Tick();
  Follow();
}

// A waiting member may invite a replica to take part, with its weights or with its other state. It
// names the replica by the low half of its id. Returns the id of such a transfer, or 0.
uint64_t TransferTable::InvitationOf(ReplicaId replica, bool is_for_weights) const {
  for (const TransferMember* member : AllMembers()) {
    if (member->invitee == replica.low && member->is_for_weights == is_for_weights &&
        member->stage == TransferStage::kWaiting &&
        context_->mesh().Answers(member->node, member->session)) {
      return member->transfer_id;
    }
  }
  return 0;
}

}  // namespace weightmesh
