// Plans the gossip rounds of one local replica. In each round the replica pulls every segment
// (slice of the model) from one or more peers, and mixes it into its own weights with the weight
// `alpha`. The run's schedule gives the peers, so that all daemons compute the same.
//
// This file also logs whether the schedule follows the *sites* (machines that share an uplink). And
// it adapts the replica's *share*, the fraction of the exchanges in which it takes part, so that a
// slow link does not delay the others.
#include "daemon/core/round/gossip_planner.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/run/shares.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {

// Sets the plan's alpha, and its partners at [peer · segments + segment]. A `peers_max` of 0 sets
// no limit.
void GossipPlanner::ChoosePartners(uint32_t peers_max, RoundPlan* plan) const {
  uint32_t peers = run_->PeersIn(*plan->view);
  // A model that is exchanged in fragments may use fewer peers in a training round.
  if (peers_max != 0 && run_->config().fragments != 0 && plan->kind == RoundKind::kTraining) {
    peers = std::min(peers, peers_max);
  }
  plan->alpha = AlphaOfEach(run_->config().alpha, peers);
  plan->partners.clear();
  for (uint32_t nth = 0; nth < peers; ++nth) {
    for (uint32_t segment = 0; segment < segments_; ++segment) {
      plan->partners.push_back(
          run_->PartnersOf(*plan->view, plan->round, SegmentId{segment}, own_, nth));
    }
  }
}

// The log gets a line when the run begins to follow its sites, or to ignore them.
void GossipPlanner::LogSites(const RoundView& view) {
  if (run_->config().is_transfer) return;
  const std::string reason = WhySitesAreIgnored(*run_, view);
  std::string text;
  if (view.view().has_sites()) text = "follows its sites";
  if (!reason.empty())
    text = absl::StrCat("ignores its sites, so more crosses between them: ", reason);
  const bool is_news = run_->sites_logged != text;
  run_->sites_logged = text;
  if (!is_news || text.empty()) return;
  context_->Emit(Log{reason.empty() ? LogLevel::kInfo : LogLevel::kWarning,
                     absl::StrCat("run ", run_->run_id(), " ", text)});
}

// Lets the run's ShareRule judge the link, and announces and logs a new share. The share changes
// only in a round of training. So it is stable during an exact average, whose plan depends on it.
void GossipPlanner::FollowLink(const RoundPlan& plan, uint64_t round_bytes) {
  if (plan.kind != RoundKind::kTraining || run_->config().is_transfer) return;
  // This round may use fewer peers than the run allows.
  const uint64_t peers = plan.partners.size() / segments_;
  JudgeLink(run_, own_, context_->now(), plan.round, round_bytes / run_->config().peers * peers);
  ReplicaInfo& own = run_->MemberAt(own_).info;
  const LinkShare before = std::exchange(own.share, run_->own_link().rule.share());
  const bool warns = own.share.is_too_slow && !warned_too_slow_;
  if (warns) warned_too_slow_ = true;
  // `from` is the round in which the share takes effect, so it differs for a new share.
  if (own.share.from == before.from && !warns) return;
  run_->MemberChanged();
  context_->TellHosts();
  const uint32_t period = SharePeriod(own.share.halvings, run_->founding().segments);
  const std::string reason = DescribeShare(*run_, own.share);
  context_->Emit(
      Log{warns ? LogLevel::kWarning : LogLevel::kInfo,
          absl::StrCat("replica ", own.name, " of run ", run_->run_id(), " takes part in ",
                       period == 1 ? "all" : absl::StrCat("1 of ", period), " exchanges",
                       reason.empty() ? "" : ": ", reason)});
}

}  // namespace weightmesh
