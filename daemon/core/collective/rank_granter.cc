// Hands out the free node ranks of a `weightmesh run --ddp` job to the *candidates*, the machines
// that wait for one. A candidate's `node_rank` is the one that it asks for, or kNone. A rank is
// taken if a present machine holds it (`ranked`), or one that has not been heard from yet
// (`expected`).
#include "daemon/core/collective/rank_granter.h"

#include <algorithm>
#include <set>

namespace weightmesh::collective {
namespace {

// A machine can grant ranks before its first collective, or later if others can join its loop.
bool CanGrant(const MemberStatus& status) {
  const bool is_early = status.position.count == 0 && status.position.first_barrier == 0;
  return !status.has_finished && (is_early || status.loop == Loop::kJoinable);
}

}  // namespace

// Only the lowest rank that can grant does so, so that no rank is granted twice.
bool RankGranter::IsInCharge() const {
  return CanGrant(own_) && std::ranges::none_of(membership_.ranked(), [this](const auto& each) {
           return each.first < own_.position.node_rank && CanGrant(each.second->status);
         });
}

// Grants each candidate a free rank. The grant's *tenure* is above all known ones, so if a lost
// holder of that rank returns, the new one keeps it.
void RankGranter::GrantRanks(std::vector<const RemoteMember*> candidates,
                             const std::string& join_info) {
  const MemberPosition& position = own_.position;
  Grant grant{.tenure = position.tenure + 1,
              .is_late = own_.loop == Loop::kJoinable,
              .join_info = join_info};
  for (const auto& [id, other] : membership_.all()) {
    grant.tenure = std::max(grant.tenure, other.position().tenure + 1);
  }
  std::set<uint32_t> taken = membership_.expected();
  taken.insert(position.node_rank);
  for (const auto& [node_rank, other] : membership_.ranked()) taken.insert(node_rank);
  grant.present.assign(taken.begin(), taken.end());
  // offers_ has the ranks that were granted and not yet taken, by the candidate's id. Such a rank
  // stays reserved while its machine is still a candidate.
  std::erase_if(offers_, [&](const auto& offer) {
    return std::ranges::none_of(
        candidates, [&](const RemoteMember* each) { return each->position().id == offer.first; });
  });
  for (const auto& [id, offer] : offers_) taken.insert(offer.node_rank);

  // Requested ranks come first. Rank 0 is given away last, because users look for the script's
  // files on its machine.
  std::ranges::stable_sort(candidates, {},
                           [](const RemoteMember* each) { return each->position().node_rank; });
  uint64_t next = 1;
  for (const RemoteMember* candidate : candidates) {
    const uint64_t id = candidate->position().id;
    if (!offers_.contains(id)) {
      while (taken.contains(next)) ++next;
      // In an elastic job a request only sets the order, because the ranks must have no gaps.
      uint64_t node_rank = candidate->position().node_rank;
      if (position.keeps_size != 0 ? !grant.is_late || node_rank == 0 || taken.contains(node_rank)
                                   : position.is_elastic()) {
        node_rank = kNone;
      }
      if (node_rank == kNone) {
        if (next < (grant.is_late ? position.machines : position.founders())) {
          node_rank = next;
        } else if (grant.is_late && !own_.deals) {  // a job that deals restarts for rank 0
          node_rank = 0;
        }
      }
      if (node_rank == kNone || !taken.insert(node_rank).second) continue;
      offers_[id].node_rank = node_rank;
    }
    Offer& offer = offers_[id];
    grant.node_rank = offer.node_rank;
    // Send the grant once, and again if the candidate may have missed messages.
    if (offer.epoch != candidate->epoch) {
      offer.epoch = candidate->epoch;
      sender_->Post(candidate->address(), grant);
    }
  }
}

}  // namespace weightmesh::collective
