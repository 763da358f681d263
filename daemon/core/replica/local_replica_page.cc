// What a local replica writes to its trainer's control page.
#include <algorithm>
#include <tuple>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/replica/local_replica.h"
#include "daemon/core/run/shares.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {
namespace {

// How long after the deadline of a collect the trainer gives up on its daemon.
constexpr absl::Duration kCollectSlack = absl::Seconds(1);
// Shorter than kCollectSlack, so that the trainer sees a pulse before it gives up.
constexpr absl::Duration kPulseInterval = absl::Milliseconds(400);
// A replica that joins gets another donor this often, so one that does not answer is passed over.
constexpr absl::Duration kDonorTime = absl::Seconds(5);
// A donor at the own site is not preferred if it is so far behind the run, and two rounds more.
constexpr absl::Duration kDonorLagMax = absl::Seconds(15);

}  // namespace

// Writes what the trainer must know into its control page, if it has changed. The next round is
// that of the fastest replica, if this one has fallen behind (daemon/RULES.md, "A round").
void LocalReplica::UpdateTrainer() {
  const bool joining = state_ == ReplicaState::kJoining;
  const Round active_from = run_->MemberAt(own_).info.active_from;
  Round own = std::max({source_.passed_round(), run_->founding().start_round, caught_up_});
  if (active_from > Next(own)) own = Round{Value(active_from) - 1};
  const bool lockstep = run_->config().mode == Mode::kLockstep;
  const bool couple = !lockstep || sink_->left_behind() || joining;
  const bool waits_for_all = lockstep || joining || agreement_.is_wanted();
  UpdatePage page = page_;
  page.next_round = couple ? std::max(Next(own), run_->newest_round()) : Next(own);
  page.next_round = std::max(page.next_round, standing_.head_start().resumes_at());
  if (exact_.next_round() != kNoRound) page.next_round = std::max(Next(own), exact_.next_round());
  page.newest_round = run_->newest_round();
  page.view_replicas = CountReplicas();
  page.publish_wait = times_.publish_wait;
  page.collect_wait =
      kCollectSlack + (waits_for_all ? times_.round_deadline : times_.overlap_grace);
  page.active_from = joining ? kNoRound : std::max(active_from, Next(run_->founding().start_round));
  // After EndDrain the replica takes part in no round any more, whatever round was announced.
  page.leaves_at = IsLive(state_) ? run_->MemberAt(own_).info.left_at : Round{1};
  if (IsLive(state_)) SetAgreement(&page);
  page.donor = ChooseDonor();
  page.all_have_met = exact_.is_averaging();
  if (counts_steps()) page.heard = ReceivedRecord();
  const auto words = [](const UpdatePage& p) {
    return std::tuple(p.next_round, p.newest_round, p.view_replicas, p.publish_wait, p.collect_wait,
                      p.active_from, p.leaves_at, p.agreed_at, p.agreed_distance, p.agreed_replicas,
                      p.all_have_met, p.donor);
  };
  if (words(page) == words(page_) && page.heard == page_.heard) return;
  page.transfer_time = sink_->TransferTime();
  page_ = page;
  context_->Emit(page);
}

void LocalReplica::Invite(uint64_t invitation, uint64_t weights_invitation) {
  if (!started() || gone_) return;
  const uint64_t donor = ChooseDonor();
  const auto words = std::tie(page_.invitation, page_.weights_invitation, page_.donor);
  if (words == std::tie(invitation, weights_invitation, donor)) return;
  page_.invitation = invitation;
  page_.weights_invitation = weights_invitation;
  page_.donor = donor;
  context_->Emit(page_);
}

void LocalReplica::UpdateStanding() {
  if (!exact_.is_averaging()) standing_.Update(exact_.is_ready());
  const ReplicaInfo* const waiter = standing_.FindWaiter();
  const std::tuple now(standing_.is_outdated(), standing_.is_apart(),
                       waiter != nullptr ? PackName(waiter->name) : PackedName{});
  auto written = std::tie(page_.is_outdated, page_.is_apart, page_.waiter);
  if (written == now) return;
  written = now;
  context_->Emit(page_);
}

// Leaves out the donors that wait or stand still while others train.
std::vector<uint32_t> LocalReplica::NewestOf(std::vector<uint32_t> donors) const {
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

// As numbers in the run's roster.
std::vector<uint32_t> LocalReplica::DonorsAtOwnSite() const {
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

// 0 if the replica needs none, or if no replica has the weights. Donors take turns, which also
// spreads the load of a large model.
uint64_t LocalReplica::ChooseDonor() const {
  if (state_ != ReplicaState::kJoining) return 0;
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
  const auto turn = static_cast<uint64_t>((context_->now() - waits_since_) / kDonorTime);
  const uint32_t donor = holders[(Hash64({replica_.low, Value(attach_)}) + turn) % holders.size()];
  return run_->MemberAt(donor).info.replica_id.low;
}

// The log gets a line when the run begins to follow its sites, or to ignore them.
void LocalReplica::LogSites() {
  if (run_->config().is_transfer) return;
  const std::string reason = WhySitesAreIgnored(*run_, *plan_.view);
  std::string text;
  if (plan_.view->view().has_sites()) text = "follows its sites";
  if (!reason.empty())
    text = absl::StrCat("ignores its sites, so more crosses between them: ", reason);
  if (std::exchange(run_->sites_logged, text) == text || text.empty()) return;
  context_->Emit(Log{reason.empty() ? LogLevel::kInfo : LogLevel::kWarning,
                     absl::StrCat("run ", run_->run_id(), " ", text)});
}

void LocalReplica::SetAgreement(UpdatePage* page) const {
  const std::optional<Agreement::End> end =
      exact_.end().has_value() ? exact_.end() : agreement_.end();
  // Replicas that have stopped may train again at once, and then they do not agree any more. This
  // replica must stop after the same round all the same. So an end that the run has reached stays.
  const bool is_reached = page_.agreed_at != kNoRound && run_->newest_round() >= page_.agreed_at;
  if (!end.has_value() && is_reached) return;
  page->agreed_at = end.has_value() ? end->round : kNoRound;
  page->agreed_distance = end.has_value() ? end->distance : 0;
  page->agreed_replicas = end.has_value() ? end->replicas : 0;
  if (page->agreed_at == page_.agreed_at || !end.has_value()) return;
  context_->Emit(
      Log{LogLevel::kInfo,
          absl::StrCat("replica ", run_->Find(replica_)->info.name, " of run ", run_->run_id(),
                       " stops exchanging after round ", Value(end->round),
                       ": the consensus distance is ", end->distance)});
}

// Shows a trainer that waits long that its daemon works, and how far it has come.
void LocalReplica::Pulse() {
  const bool works = copy_ != nullptr || sink_->pulled_round() != kNoRound || WorksForMeeting() ||
                     (leaving_ && TakesPart(state_));
  const absl::Time now = context_->now();
  if (!works || gone_ || now < std::max(pulsed_at_, last_publish_) + kPulseInterval) return;
  const ReplicaSink& sink = copy_ != nullptr ? *copy_->sink() : *sink_;
  ++page_.pulses;
  page_.moving_pulses += moved_at() > pulsed_at_ ? 1 : 0;
  page_.bytes_due = sink.bytes_due();
  page_.bytes_landed = sink.bytes_landed();
  pulsed_at_ = now;
  context_->Emit(page_);
}

std::string LocalReplica::ShortfallText() const {
  if (!started() || !TakesPart(state_)) return "";
  return DescribeShortfall(page_.shortfall, sink_->round_bytes(),
                           absl::ToInt64Milliseconds(run_->config().round_deadline));
}

// The log gets a line only when the cause changes.
void LocalReplica::ReportShortfall() {
  if (sink_->shortfall() == page_.shortfall) return;
  const bool is_news = sink_->shortfall().cause != page_.shortfall.cause;
  page_.shortfall = sink_->shortfall();
  context_->Emit(page_);
  if (!is_news) return;
  const std::string text = ShortfallText();
  context_->Emit(
      Log{text.empty() ? LogLevel::kInfo : LogLevel::kWarning,
          absl::StrCat("replica ", run_->MemberAt(own_).info.name, " of run ", run_->run_id(), ": ",
                       text.empty() ? "the others' weights arrive again" : text)});
}

}  // namespace weightmesh
