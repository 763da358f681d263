// The four steps of an exact agreement, and the ways out of it.
#include "daemon/core/replica/exact_agreement.h"

#include <algorithm>

#include "daemon/core/run/exact_graph.h"

namespace weightmesh {

void ExactAgreement::Propose(Round round) {
  Enter(Phase::kNone);
  view_ = run_->ViewOf(round);
  // In async a pull may bring another round than the one that the graph needs.
  const bool is_possible = run_->config().mode != Mode::kAsync && view_->size() > 1 &&
                           view_->RankOf(own().number) != RoundView::kNoRank;
  if (!is_possible) return;
  first_ = next_whole_ = own().info.exact_from = round;
  check_ = Round{Value(round) + ExactSteps(view_->size())};
  others_have_begun_ = false;
  Enter(Phase::kProposed);
}

// In steps 1 and 4 this replica has just said something, and waits for the others.
void ExactAgreement::Enter(Phase phase) {
  phase_ = phase;
  deadline_ = absl::InfiniteFuture();
  if (phase == Phase::kAgreed) {
    own().info.all_exact_at = check_;
    context_->TellHosts();
  }
  if (phase != Phase::kProposed && phase != Phase::kChecked) return;
  deadline_ = context_->now() + run_->config().round_deadline + lag_max_;
  context_->TellHosts();
}

void ExactAgreement::Withdraw() {
  Enter(Phase::kNone);
  own().info.exact_from = kNoRound;
  context_->TellHosts();
}

bool ExactAgreement::Publish(RoundPlan* plan) {
  if (phase_ == Phase::kNone) return false;
  const bool agrees = plan->kind == RoundKind::kAgreement;
  if (phase_ == Phase::kChecked || phase_ == Phase::kAgreed) {
    if (!agrees) Enter(Phase::kNone);
    return false;
  }
  const bool is_as_proposed = phase_ == Phase::kAveraging && agrees && plan->round >= first_ &&
                              plan->round <= check_ &&
                              plan->view->view().digest() == view_->view().digest();
  if (!is_as_proposed) Withdraw();
  if (!is_as_proposed || plan->round == check_) return false;
  SetPartners(plan);
  return true;
}

void ExactAgreement::SetPartners(RoundPlan* plan) const {
  const uint32_t number = own().number;
  const uint32_t segments = run_->founding().segments;
  const auto step = static_cast<uint32_t>(Value(plan->round) - Value(first_));
  plan->kind = RoundKind::kExact;
  plan->partners.resize(size_t{2} * segments);
  for (uint32_t segment = 0; segment < segments; ++segment) {
    const ExactPartners ranks =
        ExactPartnersOf(view_->size(), step, SegmentId{segment}, view_->RankOf(number));
    plan->partners[segment] = {view_->NumberOf(ranks.source), view_->NumberOf(ranks.sinks[0])};
    plan->partners[segments + segment] = {number, view_->NumberOf(ranks.sinks[1])};
    plan->alpha = ranks.alpha;
  }
}

// After a failed pull the replica still follows the graph to its end, because the others do.
void ExactAgreement::Mixed(Round round, const MixSummary& mix, bool is_near) {
  // Others have stopped and train again. Their new weights have moved this replica from the mean.
  if (phase_ == Phase::kChecked && mix.any_mixed && !is_near) return Withdraw();
  if (phase_ != Phase::kAveraging) return;
  if (round == next_whole_ && mix.all_landed) next_whole_ = Next(round);
  if (round != check_) return;
  if (next_whole_ <= check_ || !is_near) return Withdraw();
  distance_ = *mix.distance;
  own().info.exact_at = check_;
  Enter(Phase::kChecked);
}

// A replica that has passed step 4 may already have left, or train again. So exact_at stays set.
ExactAgreement::Vote ExactAgreement::VoteOf(const Member& member) const {
  const ReplicaInfo& info = member.info;
  if (phase_ == Phase::kChecked) {
    if (info.exact_at == check_) return Vote::kYes;
    return IsLive(info.state) && info.exact_from == first_ ? Vote::kUnknown : Vote::kNo;
  }
  if (!context_->IsReachable(member)) return Vote::kNo;
  if (info.exact_from == first_) return Vote::kYes;
  return info.published_round >= first_ || info.exact_from > first_ ? Vote::kNo : Vote::kUnknown;
}

// A daemon may die when only some others have its vote. Those pass the result on.
ExactAgreement::Vote ExactAgreement::CountVotes() const {
  Vote all = Vote::kYes;
  for (uint32_t rank = 0; rank < view_->size(); ++rank) {
    const Member& member = run_->MemberAt(view_->NumberOf(rank));
    if (phase_ == Phase::kChecked && member.info.all_exact_at == check_) return Vote::kYes;
    all = std::min(all, VoteOf(member));
  }
  return all;
}

absl::Duration ExactAgreement::SyncTimeMax() const {
  absl::Duration time = DeriveTimes(run_->config(), absl::ZeroDuration()).probe_timeout;
  for (uint32_t rank = 0; rank < view_->size(); ++rank) {
    time = std::max(time, context_->CallTimeout(run_->MemberAt(view_->NumberOf(rank)).node));
  }
  return time;
}

void ExactAgreement::Decide() {
  if (phase_ != Phase::kProposed && phase_ != Phase::kChecked) return;
  const Vote all = CountVotes();
  if (all == Vote::kYes) {
    return Enter(phase_ == Phase::kProposed ? Phase::kAveraging : Phase::kAgreed);
  }
  if (all == Vote::kNo) return Withdraw();
  if (context_->now() >= deadline_) {
    // After step 4 the rounds go on, and a late answer may still end them.
    deadline_ = absl::InfiniteFuture();
    if (phase_ == Phase::kProposed) Withdraw();
  } else if (phase_ == Phase::kProposed && !others_have_begun_ && run_->newest_round() >= first_) {
    // Another replica has published the round, and may wait for this one. A sync shows whether it
    // trains or follows the graph.
    others_have_begun_ = true;
    deadline_ = std::min(deadline_, context_->now() + SyncTimeMax());
    context_->TellHosts();
  }
}

std::optional<Agreement::End> ExactAgreement::end() const {
  if (phase_ != Phase::kAgreed) return std::nullopt;
  return Agreement::End{check_, distance_, view_->size()};
}

}  // namespace weightmesh
