// Chooses the replicas (*donors*) from which a joiner copies the run's weights and state
// (catch_up_planner.h). It prefers those with the newest weights and those in the joiner's own
// site, and spreads the segments over them so that none is slowed down.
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

// One pass over all segments. Each segment's donor is drawn by replica and round, so that replicas
// that join together, and later passes, ask other donors. It is one of the own site, unless the
// pass before has brought nothing new.
RoundPlan CatchUpPlanner::PlanPass(Round round, size_t segments,
                                   const CatchUpProgress& progress) const {
  RoundPlan plan = {round, RoundKind::kCatchUp, run_->ViewOf(Next(run_->newest_round())), {}};
  if (plan.view->view().has_shares()) plan.view = plan.view->Uniform();  // for its redirects
  plan.record.lineage = lineage_;
  std::vector<uint32_t> all(plan.view->size());
  for (uint32_t rank = 0; rank < all.size(); ++rank) all[rank] = plan.view->NumberOf(rank);
  all = PreferFast(*run_, NewestOf(std::move(all)));
  const std::vector<uint32_t> near = DonorsAtOwnSite();
  for (uint32_t segment = 0; !all.empty() && segment < segments; ++segment) {
    const uint64_t draw = Hash64({replica_.high, replica_.low, Value(round), segment});
    const bool stays = !near.empty() && !progress.HasFailed(segment);
    plan.partners.push_back({stays ? near[draw % near.size()] : all[draw % all.size()], own_});
  }
  return plan;
}

// Leaves out the donors that wait or stand still while others train.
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

std::vector<uint32_t> CatchUpPlanner::DonorsAtOwnSite() const {
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  const Round newest = run_->newest_round();
  const auto lag_max = static_cast<uint64_t>(kDonorLagMax / run_->UsualRoundTime()) + 2;
  std::vector<uint32_t> donors;
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& info = member.info;
    const bool holds = TakesPart(info.state) && info.record.lineage == lineage_ &&
                       HasRunsWeights(info) && info.active_from <= Next(newest) &&
                       Value(info.published_round) + lag_max >= Value(newest);
    if (holds && ShareSite(info, own) && context_->HasPath(member)) donors.push_back(member.number);
  }
  return PreferFast(*run_, std::move(donors));
}

// Donors take turns, which also spreads the load of a large model.
uint64_t CatchUpPlanner::ChooseDonor(AttachId attach, absl::Time waits_since) const {
  std::vector<uint32_t> holders;
  for (const auto& [replica, member] : run_->members()) {
    const bool holds = TakesPart(member.info.state) && member.info.record.lineage == lineage_;
    if (holds && HasRunsWeights(member.info) && context_->IsReachable(member)) {
      holders.push_back(member.number);
    }
  }
  const std::vector<uint32_t> near = DonorsAtOwnSite();
  holders = near.empty() ? PreferFast(*run_, std::move(holders)) : near;
  if (holders.empty()) return 0;
  const auto turn = static_cast<uint64_t>((context_->now() - waits_since) / kDonorTime);
  const uint32_t donor = holders[(Hash64({replica_.low, Value(attach)}) + turn) % holders.size()];
  return run_->MemberAt(donor).info.replica_id.low;
}

}  // namespace weightmesh
