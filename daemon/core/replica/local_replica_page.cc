// The part of LocalReplica (local_replica.h) that informs the trainer through the control page in
// shared memory: the state of its run, invitations to send its state to a joiner, operators'
// requests, and warnings about weights that fail to arrive.
#include <algorithm>
#include <tuple>

#include "absl/strings/str_cat.h"
#include "daemon/core/replica/local_replica.h"

namespace weightmesh {
namespace {

// How long after the deadline of a collect the trainer gives up on its daemon.
constexpr absl::Duration kCollectSlack = absl::Seconds(1);
// Shorter than kCollectSlack, so that the trainer sees a pulse before it gives up.
constexpr absl::Duration kPulseInterval = absl::Milliseconds(400);

}  // namespace

// Writes what the trainer must know into its control page, if it has changed. The next round is
// that of the fastest replica, if this one has fallen behind (daemon/RULES.md, "A round").
void LocalReplica::UpdateTrainer() {
  const bool joining = state_ == ReplicaState::kJoining;
  const Round active_from = run_->MemberAt(own_).info.active_from;
  Round own = std::max(source_.passed_round(), run_->founding().start_round);
  if (active_from > Next(own)) own = Round{Value(active_from) - 1};
  const bool lockstep = run_->config().mode == Mode::kLockstep;
  const bool couple = !lockstep || sink_->left_behind() || joining;
  const bool waits_for_all = lockstep || joining || agreement_.is_wanted();
  UpdatePage page = page_;
  page.next_round = couple ? std::max(Next(own), run_->newest_round()) : Next(own);
  page.next_round = std::max(page.next_round, staleness_.head_start().resumes_at());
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

void LocalReplica::Ask(steering::Request request) {
  if (!started() || gone_ || page_.request == request) return;
  page_.request = request;
  context_->Emit(page_);
}

void LocalReplica::UpdateStaleness() {
  if (!exact_.is_averaging()) staleness_.Update(exact_.is_ready());
  const ReplicaInfo* const waiter = staleness_.FindWaiter();
  const std::tuple now(staleness_.is_outdated(), staleness_.is_apart(),
                       waiter != nullptr ? PackName(waiter->name) : PackedName{});
  auto written = std::tie(page_.is_outdated, page_.is_apart, page_.waiter);
  if (written == now) return;
  written = now;
  context_->Emit(page_);
}

uint64_t LocalReplica::ChooseDonor() const {
  return state_ == ReplicaState::kJoining ? catch_up().ChooseDonor(attach_, waits_since_) : 0;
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

// Sends a heartbeat with the transfer's progress to a trainer that has been waiting for a while.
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
