// The part of LocalReplica that informs its trainer. Both share a *control page* in memory, of
// which page_ is the daemon's copy. Each function here updates some fields, and emits the page if
// they have changed. The trainer learns:
//
// - which gossip round to publish its weights for next, and how long to wait for the daemon;
// - where a *consensus* (an average of all replicas) ends, and whether its weights are outdated;
// - which replica (the *donor*) sends it the state when it joins, and when it should send its own;
// - operators' requests, heartbeats, and warnings about weights that fail to arrive.
//
// UpdateTrainer runs after each event that can change the rounds, UpdateStaleness on news of the
// other replicas, ReportShortfall at each publish, and Pulse on a timer.
//
// sink_ pulls the peers' weights, and source_ serves this replica's. copy_ exists only while the
// initial weights are copied. exact_ computes a consensus exactly, and agreement_ by gossip.
// staleness_ judges whether the weights still count as the run's. own_ is the replica's number in
// the run's list, and gone_ says that its trainer has detached. TakesPart means that a replica is
// in the run's rounds, and IsLive that it has neither left nor died.
#include <algorithm>
#include <tuple>

#include "absl/strings/str_cat.h"
#include "daemon/core/replica/local_replica.h"

namespace weightmesh {
namespace {

// The trainer waits for the daemon to *collect* a round's weights from the peers. It gives up on
// the daemon this long after the round's deadline.
constexpr absl::Duration kCollectSlack = absl::Seconds(1);
// Between two heartbeats. It is shorter than kCollectSlack, so that the trainer sees one before it
// gives up.
constexpr absl::Duration kPulseInterval = absl::Milliseconds(400);

}  // namespace

// Updates the fields about rounds, joining, leaving and the end of a consensus.
void LocalReplica::UpdateTrainer() {
  const bool joining = state_ == ReplicaState::kJoining;
  const Round active_from = run_->MemberAt(own_).info.active_from;  // of a joiner: its first round
  // The last round that this replica has behind it, whether published or skipped.
  Round last_own_round = std::max(source_.passed_round(), run_->founding().start_round);
  if (active_from > Next(last_own_round)) last_own_round = Round{Value(active_from) - 1};
  // In *lockstep* mode a trainer waits for each round's exchange before it trains on.
  const bool lockstep = run_->config().mode == Mode::kLockstep;
  // In lockstep a replica takes every round, unless it was left behind. In the other modes it jumps
  // to the run's newest round, because nobody keeps the weights of older ones.
  const bool jumps_to_newest = !lockstep || sink_->left_behind() || joining;
  // A trainer that overlaps the exchange with its steps waits only briefly for weights.
  const bool waits_for_all = lockstep || joining || agreement_.is_wanted();
  UpdatePage page = page_;
  page.next_round =
      jumps_to_newest ? std::max(Next(last_own_round), run_->newest_round()) : Next(last_own_round);
  // After some replicas have trained ahead of the run, the rest jumps to their round number.
  page.next_round =
      std::max({page.next_round, staleness_.head_start().resumes_at(), partition_.resumes_at()});
  if (exact_.next_round() != kNoRound) {  // an exact consensus dictates its rounds
    page.next_round = std::max(Next(last_own_round), exact_.next_round());
  }
  page.newest_round = run_->newest_round();
  page.view_replicas = CountReplicas();
  page.publish_wait = times_.publish_wait;
  page.collect_wait =
      kCollectSlack + (waits_for_all ? times_.round_deadline : times_.overlap_grace);
  // The replica takes part in the rounds from active_from until before leaves_at. A joiner learns
  // its first round only when it has joined. For a replica that has ended, round 1 excludes all.
  page.active_from = joining ? kNoRound : std::max(active_from, Next(run_->founding().start_round));
  page.leaves_at = IsLive(state_) ? run_->MemberAt(own_).info.left_at : Round{1};
  if (IsLive(state_)) SetAgreement(&page);
  page.donor = ChooseDonor();
  page.all_have_met = exact_.is_averaging();
  if (counts_steps()) page.heard = ReceivedRecord();  // how far the run has trained
  const auto compared_fields = [](const UpdatePage& p) {
    return std::tuple(p.next_round, p.newest_round, p.view_replicas, p.publish_wait, p.collect_wait,
                      p.active_from, p.leaves_at, p.agreed_at, p.agreed_distance, p.agreed_replicas,
                      p.all_have_met, p.donor);
  };
  if (compared_fields(page) == compared_fields(page_) && page.heard == page_.heard) return;
  // This value changes all the time, so it is only sent along with other changes.
  page.transfer_time = sink_->TransferTime();
  page_ = page;
  context_->Emit(page);
}

// Shows the trainer that a joining replica asks it for its state or its weights. An invitation is
// the id of the transfer to take part in, or 0 if there is none.
void LocalReplica::Invite(uint64_t invitation, uint64_t weights_invitation) {
  if (!started() || gone_) return;
  const uint64_t donor = ChooseDonor();
  const auto shown = std::tie(page_.invitation, page_.weights_invitation, page_.donor);
  if (shown == std::tie(invitation, weights_invitation, donor)) return;
  page_.invitation = invitation;
  page_.weights_invitation = weights_invitation;
  page_.donor = donor;
  context_->Emit(page_);
}

// Shows the trainer an operator's request to checkpoint or stop.
void LocalReplica::Ask(steering::Request request) {
  if (!started() || gone_ || page_.request == request) return;
  page_.request = request;
  context_->Emit(page_);
}

// Tells the trainer whether its weights are *outdated* (others have trained far beyond them while
// it waited), whether its model is *apart* (it does not count as the run's), and the name of
// another replica that waits in a consensus with outdated weights.
void LocalReplica::UpdateStaleness() {
  // The verdicts stay fixed while the mean is computed.
  const bool waits_for_callers = exact_.is_ready();
  if (!exact_.is_averaging()) staleness_.Update(waits_for_callers);
  const ReplicaInfo* const waiter = staleness_.FindWaiter();
  const std::tuple verdicts(staleness_.is_outdated(), staleness_.is_apart(),
                            waiter != nullptr ? PackName(waiter->name) : PackedName{});
  auto written = std::tie(page_.is_outdated, page_.is_apart, page_.waiter);
  if (written == verdicts) return;
  written = verdicts;  // assigns the three fields of page_
  context_->Emit(page_);
}

// Names the replica from which a joiner fetches its state. 0 if there is none.
uint64_t LocalReplica::ChooseDonor() const {
  return state_ == ReplicaState::kJoining ? catch_up().ChooseDonor(attach_, waits_since_) : 0;
}

// Fills in the round after which the consensus ends, from the exact mean or else from gossip.
void LocalReplica::SetAgreement(UpdatePage* page) const {
  const std::optional<Agreement::End> end =
      exact_.end().has_value() ? exact_.end() : agreement_.end();
  // Replicas that have ended the consensus may train again at once, and then no longer agree. This
  // replica must still stop after the same round. So an end that the run has reached is kept.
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

// Sends a heartbeat with the transfer's progress to a trainer that has been waiting for a while, so
// that it does not give up on a daemon that is still at work.
void LocalReplica::Pulse() {
  // The trainer may be waiting for the initial weights, a round's pulls, a consensus, or its leave.
  const bool is_working = copy_ != nullptr || sink_->pulled_round() != kNoRound ||
                          WorksForMeeting() || (leaving_ && TakesPart(state_));
  const absl::Time now = context_->now();
  if (!is_working || gone_ || now < std::max(pulsed_at_, last_publish_) + kPulseInterval) return;
  const ReplicaSink& sink = copy_ != nullptr ? *copy_->sink() : *sink_;
  ++page_.pulses;
  if (moved_at() > pulsed_at_) ++page_.moving_pulses;  // data has moved since the last one
  page_.bytes_due = sink.bytes_due();
  page_.bytes_landed = sink.bytes_landed();
  pulsed_at_ = now;
  context_->Emit(page_);
}

// A *shortfall* means that few of the peers' weights arrive. Returns the warning, or nothing.
std::string LocalReplica::ShortfallText() const {
  if (!started() || !TakesPart(state_)) return "";
  return DescribeShortfall(page_.shortfall, sink_->round_bytes(),
                           absl::ToInt64Milliseconds(run_->config().round_deadline));
}

// Passes a changed shortfall to the trainer. The log gets a line only when its cause changes.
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
