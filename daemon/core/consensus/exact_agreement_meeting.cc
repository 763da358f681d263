// The first phase of a *consensus*, the exact average of the replicas' weights. This replica's
// trainer has called for one. The daemon waits until the other replicas have called, too, or until
// DecideConsensus gives up on some. It then plans the reduction *tree* among those who take part
// (the *members*). exact_agreement.cc runs that tree.
//
// The tree uses the run's ordinary numbered rounds, in each of which a replica *publishes* its
// weights. Each caller announces the first round that it has not published yet (ready_from), and
// the tree begins at the latest of those. Each daemon plans by itself, and announces a hash of its
// plan (the *key*). If keys differ, all plan again in a new *attempt*.
//
// Withdraw leaves the consensus to gossip, and TellHosts sends this replica's state to the others.
//
// The owner's Decide calls AwaitOthers again and again while the trainer waits. Replicas are named
// by their *numbers* in the run's list. Each announces these fields:
//
// - tree_ended_at: the last round of the last tree that it has completed. AwaitsTree is true while
//   ready_from is beyond that.
// - attendance.call, here call(). It is kOpen while the replica waits for more callers, kClosed
//   once it has given up on them, and *running* in both states. It is kNone if the trainer needs
//   all replicas, as older ones do. is_repeat says that its weights are still the last result.
// - record.round: the last round that it has published.
//
// While it waits, a caller publishes *idle* rounds, in which it pulls nothing and nobody reads it.
// A *barrier* is a consensus in which no weights need to move.
#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/consensus/exact_agreement.h"

namespace weightmesh {
namespace {

// A waiting caller checks its timeouts this often.
constexpr absl::Duration kConsensusPollInterval = absl::Milliseconds(100);
// How far beyond the newest round a tree of all replicas may begin. A replica that has just joined
// announces a later round.
constexpr uint64_t kFirstRoundAheadMax = 8;

}  // namespace

// Whether that replica has called this consensus. Its last report may be old, and still describe
// the previous consensus. It may also be so new that the replica has already finished its part in
// this one, if that is only a barrier.
bool ExactAgreement::HasCalled(const ReplicaInfo& info) const {
  const ConsensusCall& theirs = info.attendance.call;
  const bool has_plan = theirs.state != ConsensusCall::State::kNone && theirs.tree_key != 0;
  if (has_plan) {
    // agreed_key_ is the key of this replica's last successful tree.
    const bool is_previous_plan = theirs.tree_key == agreed_key_;
    const bool has_gone_on = !AwaitsTree(info) && info.record.round > Value(info.tree_ended_at);
    return theirs.is_running() && !is_previous_plan && !has_gone_on;
  }
  if (theirs.is_running() && AwaitsTree(info)) return true;
  // Otherwise only round numbers tell which consensus it means. agreed_at_ is the last round of
  // this replica's last successful tree.
  const bool is_after_previous = info.ready_from > agreed_at_;
  const bool has_ended_this_one = info.tree_ended_at >= own().info.ready_from;
  return is_after_previous && (AwaitsTree(info) || has_ended_this_one);
}

// The first round that this replica can still publish for the tree.
Round ExactAgreement::Unpublished() const {
  return std::max(own().info.ready_from, Next(own().info.published_round));
}

void ExactAgreement::AnnounceRound() {
  own().info.ready_from = Unpublished();
  context_->TellHosts();
}

// Plans the tree if the wait is over. Until then this replica keeps up with the round numbers of
// those who still train, by publishing idle rounds. It takes only rounds that they published before
// they called, so that nobody publishes the tree's first round too early.
void ExactAgreement::AwaitOthers() {
  looks_at_ = context_->now() + kConsensusPollInterval;
  Round first = Unpublished();
  for (const auto& [replica, member] : run_->members()) {
    if (IsPresent(member) && HasCalled(member.info))
      first = std::max(first, member.info.ready_from);
  }
  const std::vector<uint32_t> numbers = MembersIn(first);  // the live replicas of that round
  std::vector<Attendee> attendees;
  // Becomes the earliest last training round of another replica that this one can still publish.
  // It stays beyond the newest round if there is none.
  Round idle_round = Next(run_->newest_round());
  needs_all_ = !call().is_running();  // true: nobody may be left out
  for (uint32_t number : numbers) {
    const ReplicaInfo& other = run_->MemberAt(number).info;
    const bool has_called = HasCalled(other);
    // gossips_in is the last round in which it has gossiped for a consensus. It will not come to a
    // tree. called_from_ is the round at which this replica's trainer has called.
    if (!has_called && other.gossips_in >= called_from_) {
      return Withdraw(absl::StrCat("replica ", other.name, " has fallen back to gossip"));
    }
    // A caller without a time limit for the others (ConsensusWait) needs all of them.
    needs_all_ |= has_called && !other.attendance.call.is_running();
    attendees.push_back({.info = &other, .calls = has_called});
    const Round last_training_round =
        has_called ? Round{Value(other.ready_from) - 1} : other.published_round;
    if (last_training_round >= Unpublished())
      idle_round = std::min(idle_round, last_training_round);
  }
  needs_all_ |= !std::ranges::contains(numbers, own().number);  // this one joins or leaves
  if (!needs_all_) {
    FollowDecision(attendees, numbers);
  } else if (std::ranges::all_of(attendees, &Attendee::calls)) {
    PlanTreeOfAll(numbers);
  }
  const bool has_closed = call().state == ConsensusCall::State::kClosed;
  // Setting next_ lets the trainer publish the idle round. None is taken once the wait has ended
  // (!is_ready()), or once closing has made this replica's first round final.
  if (is_ready() && !has_closed && idle_round <= run_->newest_round()) next_ = idle_round;
}

// The round at which the tree begins: the latest that a member has announced. This replica may have
// published idle rounds beyond that, after a replica that is now gone. It then announces a new
// round, so that the others plan the same.
Round ExactAgreement::FirstRoundOf(absl::Span<const uint32_t> members) {
  Round first{};
  for (uint32_t number : members) first = std::max(first, run_->MemberAt(number).info.ready_from);
  if (first < Unpublished()) AnnounceRound();
  return std::max(first, Unpublished());
}

// For a consensus that needs every replica, or while this one joins or leaves.
void ExactAgreement::PlanTreeOfAll(const std::vector<uint32_t>& numbers) {
  const Round first = FirstRoundOf(numbers);
  if (numbers.size() < 2) return Withdraw("");  // alone, there is nothing to average
  if (!std::ranges::contains(numbers, own().number) ||
      Value(first) > Value(run_->newest_round()) + kFirstRoundAheadMax) {
    return Withdraw("a replica joins or leaves");
  }
  members_ = numbers;
  // Replicas whose weights lag far behind the run's only receive the mean.
  std::vector<uint32_t> receivers;
  for (uint32_t k = 0; k < numbers.size(); ++k) {
    if (run_->MemberAt(numbers[k]).info.is_outdated) receivers.push_back(k);
  }
  BeginTree(first, receivers, /*is_barrier=*/way_ == ConsensusWay::kBarrier);
}

// Acts on DecideConsensus: keeps waiting, closes the call, ends it, or plans the tree.
void ExactAgreement::FollowDecision(absl::Span<const Attendee> attendees,
                                    absl::Span<const uint32_t> numbers) {
  // All callers must be in the same attempt, so take the highest.
  for (const Attendee& each : attendees) {
    if (!each.calls || each.info->attendance.call.attempt <= call().attempt) continue;
    call().attempt = each.info->attendance.call.attempt;
    context_->TellHosts();
  }
  const absl::Time now = context_->now();
  const auto place =
      static_cast<uint32_t>(std::ranges::find(numbers, own().number) - numbers.begin());
  // patience_ is the trainer's timeout. half_since_ is since when half of the run has been calling,
  // and InfiniteFuture while fewer do.
  const ConsensusTimes times = {.timeout = patience_,
                                .waited = now - ready_since_,
                                .waited_as_half = now - std::min(now, half_since_)};
  ConsensusDecision decision = DecideConsensus(attendees, place, times);
  half_since_ = decision.has_half ? std::min(now, half_since_) : absl::InfiniteFuture();
  if (*decision.reason != '\0') Inform(absl::StrCat("waits no longer: ", decision.reason));
  if (decision.next == ConsensusDecision::Next::kClose) {
    call().state = ConsensusCall::State::kClosed;
    AnnounceRound();
    // `attendees` points to the live entries, so this second decision sees the closed call.
    decision = DecideConsensus(attendees, place, times);
  }
  switch (decision.next) {
    case ConsensusDecision::Next::kWait:
    case ConsensusDecision::Next::kClose:
      // Once others have trained on, this call no longer just repeats the last consensus.
      if (!call().is_repeat || !HasRunGoneOn(attendees, own().info)) return;
      call().is_repeat = false;
      return context_->TellHosts();
    case ConsensusDecision::Next::kMissed:  // the run has had it without this replica
      return EndWithoutMean(ConsensusState::kMissed);
    case ConsensusDecision::Next::kUnchanged:  // the last result still holds
      return EndWithoutMean(ConsensusState::kUnchanged);
    case ConsensusDecision::Next::kAverage:
      return PlanTree(std::move(decision), numbers);
  }
}

void ExactAgreement::EndWithoutMean(ConsensusState state) {
  Withdraw("");
  ended_as_ = state;
}

// Turns the decision into a tree, unless this replica is alone or another member has planned
// differently. decision.members indexes into `numbers`. absent_ gets the other live replicas.
void ExactAgreement::PlanTree(ConsensusDecision decision, absl::Span<const uint32_t> numbers) {
  // A replica that is alone agrees by gossip at once. That would wait for one that is about to
  // join.
  const auto is_present = [](const auto& each) { return IsPresent(each.second); };
  if (numbers.size() == 1 && std::ranges::count_if(run_->members(), is_present) == 1)
    return Withdraw("");  // an empty reason is not logged
  if (decision.members.size() == 1) {
    EndWithoutMean(ConsensusState::kNobodyCame);
    meeting_ = std::move(decision);
    return;
  }
  members_.clear();
  absent_.clear();
  for (uint32_t k = 0; k < numbers.size(); ++k) {
    if (std::ranges::binary_search(decision.members, k)) {
      members_.push_back(numbers[k]);
    } else {
      absent_.push_back(numbers[k]);
    }
  }
  // A model may be exchanged in fragments, one in each round of a cycle. The consensus of such a
  // run takes one round, and skips the rest of a cycle, so that no fragment loses its turn.
  const uint64_t skipped = run_->config().counts_steps ? run_->config().cycle_rounds() - 1 : 0;
  const Round first{Value(FirstRoundOf(members_)) + skipped};
  // A corrupt report could name a round that the run cannot have reached in its lifetime.
  if (!run_->IsPlausible(context_->now(), first)) return Withdraw("a caller's round is impossible");
  uint64_t key = Hash64({Value(first), call().attempt, decision.step, decision.are_equal});
  for (uint32_t number : members_) key = Hash64({key, run_->MemberAt(number).info.replica_id.low});
  for (uint32_t receiver : decision.receivers) key = Hash64({key, receiver});
  key |= 1;  // 0 would mean that there is no plan
  // If a member follows another plan, this replica stays in the wait, and raises its attempt. That
  // makes all members plan again.
  for (uint32_t number : members_) {
    const uint64_t theirs = run_->MemberAt(number).info.attendance.call.tree_key;
    if (theirs == 0 || theirs == key) continue;
    ++call().attempt;
    return context_->TellHosts();
  }
  call().tree_key = key;
  // In the usual case all are members of a first tree (tries_ counts failed ones), and the key can
  // wait for the next routine message.
  if (!absent_.empty() || tries_ > 0) context_->TellHosts();
  // No weights need to move if the trainer averages by other means, or all still hold the same
  // result.
  const bool is_barrier = way_ == ConsensusWay::kBarrier || decision.are_equal;
  BeginTree(first, decision.receivers, is_barrier);
  meeting_ = std::move(decision);
}

}  // namespace weightmesh
