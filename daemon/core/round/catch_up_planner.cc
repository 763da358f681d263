// Chooses the replicas (*donors*) from which a replica that joins a running run copies the weights
// and the state. The weights are pulled in *passes* over all segments (slices of the model), from
// many donors, so that none is slowed down. The state, such as the optimizer's, comes from one.
//
// A donor must have the run's current weights, of the right *lineage* (the id of their initial
// model). Donors in the joiner's own *site*, behind the same uplink, are preferred, and so are
// those with fast links. Replicas are named by their numbers in the run's list of members.
#include "daemon/core/round/catch_up_planner.h"

#include <algorithm>
#include <utility>

#include "daemon/core/base/hash.h"
#include "daemon/core/run/shares.h"
#include "daemon/core/run/sites.h"
#include "daemon/core/run/standstill_watch.h"

namespace weightmesh {
namespace {

// A joiner gets another donor this often, so that one which does not answer is passed over.
constexpr absl::Duration kDonorTime = absl::Seconds(5);
// A donor in the joiner's site is preferred only if it lags the run by less than this plus two
// rounds.
constexpr absl::Duration kDonorLagMax = absl::Seconds(15);

}  // namespace

// Each segment's donor is drawn by a hash of the joiner and the pass. So replicas that join
// together, and later passes, ask different donors. It is one of the own site, unless the last pass
// has failed to bring that segment.
RoundPlan CatchUpPlanner::PlanPass(Round round, size_t segments,
                                   const CatchUpProgress& progress) const {
  RoundPlan plan = {.round = round,
                    .kind = RoundKind::kCatchUp,
                    .view = run_->ViewOf(Next(run_->newest_round())),
                    .partners = {}};
  // Slow replicas sit out some gossip exchanges. That must not affect where a failed pull goes
  // next.
  if (plan.view->view().has_shares()) plan.view = plan.view->Uniform();
  plan.record.lineage = lineage_;
  std::vector<uint32_t> all(plan.view->size());
  for (uint32_t rank = 0; rank < all.size(); ++rank) all[rank] = plan.view->NumberOf(rank);
  all = PreferFast(*run_, NewestOf(std::move(all)));
  const std::vector<uint32_t> same_site = DonorsAtOwnSite();
  for (uint32_t segment = 0; !all.empty() && segment < segments; ++segment) {
    const uint64_t draw = Hash64({replica_.high, replica_.low, Value(round), segment});
    const bool stays_in_site = !same_site.empty() && !progress.HasFailed(segment);
    const std::vector<uint32_t>& donors = stays_in_site ? same_site : all;
    plan.partners.push_back({.source = donors[draw % donors.size()], .sink = own_});
  }
  return plan;
}

// Drops the donors whose weights are far behind the newest, because they wait or have paused while
// others train.
std::vector<uint32_t> CatchUpPlanner::NewestOf(std::vector<uint32_t> donors) const {
  uint64_t newest = 0;
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& info = member.info;
    if (TakesPart(info.state) && info.record.lineage == lineage_ && HasRunsWeights(info) &&
        context_->IsReachable(member)) {
      newest = std::max(newest, info.record.round);
    }
  }
  std::erase_if(donors, [&](uint32_t number) {
    const ReplicaInfo& info = run_->MemberAt(number).info;
    return newest != 0 &&
           (!HasRunsWeights(info) || info.record.round + StandstillWatch::kRoundsMin < newest);
  });
  return donors;
}

// The donors in the joiner's site that have recent weights, and from which data arrives.
std::vector<uint32_t> CatchUpPlanner::DonorsAtOwnSite() const {
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  const Round newest = run_->newest_round();
  const auto lag_max = static_cast<uint64_t>(kDonorLagMax / run_->UsualRoundTime()) + 2;
  std::vector<uint32_t> donors;
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& info = member.info;
    const bool has_weights = TakesPart(info.state) && info.record.lineage == lineage_ &&
                             HasRunsWeights(info) && info.active_from <= Next(newest) &&
                             Value(info.published_round) + lag_max >= Value(newest);
    if (has_weights && ShareSite(info, own) && context_->HasPath(member))
      donors.push_back(member.number);
  }
  return PreferFast(*run_, std::move(donors));
}

// Returns the low half of the donor's replica id, or 0 if there is no donor.
// The hash spreads joiners over the donors. Every kDonorTime of waiting moves on to the next donor.
uint64_t CatchUpPlanner::ChooseDonor(AttachId attach, absl::Time waits_since) const {
  std::vector<uint32_t> holders;
  for (const auto& [replica, member] : run_->members()) {
    const bool has_weights = TakesPart(member.info.state) && member.info.record.lineage == lineage_;
    if (has_weights && HasRunsWeights(member.info) && context_->IsReachable(member)) {
      holders.push_back(member.number);
    }
  }
  const std::vector<uint32_t> same_site = DonorsAtOwnSite();
  holders = same_site.empty() ? PreferFast(*run_, holders) : same_site;
  if (holders.empty()) return 0;
  const auto donors_tried = static_cast<uint64_t>((context_->now() - waits_since) / kDonorTime);
  const uint32_t donor =
      holders[(Hash64({replica_.low, Value(attach)}) + donors_tried) % holders.size()];
  return run_->MemberAt(donor).info.replica_id.low;
}

}  // namespace weightmesh
