// Keeps the members of all state transfers, both the local trainers and those that other daemons
// report (transfer_table.h). It passes events to the local ones, and frees a member's shared memory
// once it has ended and no transport uses it.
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

void TransferTable::On(const TransferReported& event) {
  const auto found = locals_.find(event.attach);
  if (found == locals_.end() || found->second->has_ended()) return;
  LocalTransfer& local = *found->second;
  local.On(event.report);
  const bool has_compared = event.report.kind == transfer::Report::Kind::kCompared;
  if (has_compared || local.has_ended() || local.Advance()) Follow(/*has_news=*/true);
}

bool TransferTable::On(const TrainerGone& event) {
  const auto found = locals_.find(event.attach);
  if (found == locals_.end()) return false;
  found->second->End(attach::ReplyCode::kUnavailable, "the trainer is gone");
  Follow(/*has_news=*/true);
  return true;
}

void TransferTable::On(const PullRequested& event) {
  const auto found = locals_.find(AttachId{event.request.source.low});
  if (found == locals_.end() || found->second->has_ended() ||
      found->second->own().key != event.request.run_key) {
    return context_->Emit(AnswerPull{AnswerTo(event.request, wire::Verdict::kDead)});
  }
  found->second->window().On(event);
  if (found->second->Advance()) Follow(/*has_news=*/true);
}

std::vector<TransferMember> TransferTable::Report() const {
  std::vector<TransferMember> members;
  for (const auto& [attach, local] : locals_) {
    if (!local->has_ended()) members.push_back(local->own());
  }
  return members;
}

void TransferTable::Merge(const SyncMessage& message) {
  const NodeInfo& from = message.self;
  if (message.transfers.has_value() && message.transfers->empty()) {
    reported_.erase(from.node_id);
  } else if (auto& members = reported_[from.node_id] = message.transfers; members.has_value()) {
    for (TransferMember& member : *members) {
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
    if (!members.has_value()) continue;
    for (const TransferMember& member : *members) all.push_back(&member);
  }
  return all;
}

void TransferTable::Follow(bool has_news) {
  for (bool goes_on = true; std::exchange(goes_on, false); has_news |= goes_on) {
    for (auto& [attach, local] : locals_) {
      if (local->has_replied()) continue;
      std::vector<const TransferMember*> members = AllMembers();
      std::erase_if(members, [key = local->own().key](const auto* one) { return one->key != key; });
      goes_on |= local->Follow(members);
    }
  }
  std::erase_if(locals_, [this](const auto& entry) {
    const bool is_free = entry.second->has_replied() && entry.second->window().is_idle();
    if (is_free) context_->Emit(FreeArena{entry.first});
    return is_free;
  });
  if (!has_news) return;
  context_->mesh().SyncSoon([this] {
    std::set<NodeId> nodes = runs_.Hosts();
    for (const TransferMember* member : AllMembers()) nodes.insert(member->node);
    return nodes;
  });
}

void TransferTable::Tick() {
  for (auto& [attach, local] : locals_) {
    local->window().Tick();
    if (local->own().stage != TransferStage::kWaiting) continue;
    std::string refusal = FindEarlierRelease(*local);
    if (!refusal.empty()) local->End(attach::ReplyCode::kMismatch, std::move(refusal));
  }
  Follow();
}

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

// In place of a transfer such trainers found a run "RUN@NUMBER-PURPOSE". Its seed is the
// transfer_id, except at a start. A long RUN is cut.
std::string TransferTable::FindEarlierRelease(const LocalTransfer& local) const {
  const transfer::Request& request = local.request();
  const std::string prefix = (request.run_id + "@").substr(0, 190);
  for (const auto& [run_id, run] : runs_) {
    if (run->config().is_transfer && !run->started() && absl::StartsWith(run_id, prefix) &&
        (run->config().seed == request.transfer_id || absl::EndsWith(run_id, "-start")) &&
        context_->HasReachableMember(*run)) {
      return "trainers before this release cannot exchange state or exact weights with later "
             "ones: update all trainers of the run";
    }
  }
  const Run* run = runs_.Find(request.run_id);
  if (run == nullptr) return "";
  for (const auto& [replica, member] : run->members()) {
    const auto host = reported_.find(member.node);
    if (replica.low == request.invitee && host != reported_.end() && !host->second.has_value()) {
      return absl::StrCat("the daemon of replica ", member.info.name,
                          " is too old for transfers: update all daemons and trainers of the run");
    }
  }
  return "";
}

}  // namespace weightmesh
