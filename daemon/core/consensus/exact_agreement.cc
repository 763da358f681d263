// One replica's part in a *consensus*, the exact average of the replicas' weights. The average is
// computed along a reduction *tree*, in the run's ordinary numbered rounds: the trainer *publishes*
// its weights, the daemon pulls from others, and the trainer *mixes*. Between two rounds the
// trainer is in a *meeting*, and waits for this class. The phases are:
//
//   kReady      Wait for the other callers, and plan the tree (exact_agreement_meeting.cc).
//   kAveraging  Run the tree's rounds, from first_ to last_.
//   kVoted      Announce a hash of the result, and wait for the same from all members.
//   kAgreed     Done.
//
// There are two ways out. Retry goes through kBroken back to kReady, as when a member dies.
// Withdraw goes to kNone, and leaves the consensus to gossip, which is slower. Daemons learn of
// each other's phases from their replicas' ReplicaInfo, and TellHosts sends that to them at once.
//
// The owner calls Begin for the first meeting of a consensus, Meet for each later one, Publish and
// Mixed for each round, and Decide on news and on a timer. A replica announces these fields:
//
// - ready_from: the round from which it waits for a tree. kNoRound (0) once it has withdrawn.
// - tree_ended_at and tree_hash: its vote, which is the tree's last round and the hash. AwaitsTree
//   is true while ready_from is beyond tree_ended_at.
// - attendance.call, here call(): `attempt` rises with each new plan, and `tree_key` is the plan's
//   hash, or 0 before there is one.
//
// next_ is the round that the trainer must publish next, or kNoRound if none is named. members_ has
// the replicas in the tree, and absent_ the live ones outside it. meeting_ is the decision on who
// averages. agreed_at_ is the last round of the last tree that succeeded. needs_all_ is set if the
// consensus cannot leave anybody out, as when a caller asks for all replicas. IsPresent means
// that a replica is in the run, and its daemon is not known to be dead.
#include "daemon/core/consensus/exact_agreement.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/run/shares.h"

namespace weightmesh {
namespace {

// This often a replica checks the tree's progress. It counts a *beat* if its own data has moved.
constexpr absl::Duration kBeatInterval = absl::Seconds(1);
// Without news of progress, a replica exchanges its status with the others this often.
constexpr absl::Duration kQuietTime = absl::Seconds(3);
// The tree fails if no member has made progress for this time plus the run's round deadline. Gossip
// needs all replicas, too, so a shorter time would not end the consensus sooner.
constexpr absl::Duration kStandstillMax = absl::Seconds(15);
// After so many trees of one call have failed, gossip takes over.
constexpr uint32_t kTreesMax = 4;

}  // namespace

// The trainer begins a consensus, and would publish `round` next. It waits for the others for at
// most `patience`. `way` says whether it wants the tree, only a barrier, or gossip. It asks for
// gossip if it does not trust its weights.
void ExactAgreement::Begin(ConsensusWay way, Round round, ConsensusCall call,
                           absl::Duration patience) {
  way_ = way;
  call.attempt = this->call().attempt;  // the number never falls, not even between calls
  this->call() = call;
  called_from_ = round;
  patience_ = patience;
  half_since_ = absl::InfiniteFuture();
  tries_ = 0;
  absent_.clear();
  ended_as_.reset();
  meeting_.reset();
  if (way == ConsensusWay::kGossip) return Withdraw("its weights are suspect");
  phase_ = Phase::kReady;
  next_ = kNoRound;
  ready_since_ = context_->now();
  own().info.ready_from = round;
  context_->TellHosts();
}

// The trainer has ended a round. If that was the tree's last one, the replica votes: it announces a
// hash of its weights, the plan and the members.
void ExactAgreement::Meet(const MeetingRequested& meeting) {
  if (meeting.way != way_) return Withdraw("its weights are suspect");  // it now asks for gossip
  // An idle round is over, so AwaitOthers looks at the others again.
  if (phase_ == Phase::kReady) next_ = kNoRound;
  if (phase_ != Phase::kAveraging || next_ <= last_) return;  // the tree has more rounds
  uint64_t hash = meeting.digest ^ call().tree_key;
  for (uint32_t number : members_)
    hash = Hash64({hash, run_->MemberAt(number).info.replica_id.low});
  phase_ = Phase::kVoted;
  own().info.tree_ended_at = last_;
  own().info.tree_hash = hash;
  context_->TellHosts();
}

void ExactAgreement::Inform(absl::string_view text) {
  context_->Emit(Log{LogLevel::kInfo, absl::StrCat("replica ", own().info.name, " of run ",
                                                   run_->run_id(), " ", text)});
}

// Abandons this tree for a new attempt, or for gossip if no further attempt is possible.
void ExactAgreement::Retry(absl::string_view reason) {
  if (needs_all_) return Withdraw(reason);
  ++tries_;
  if (tries_ >= kTreesMax) return Withdraw(reason);
  Inform(absl::StrCat("begins its consensus again: ", reason));
  own().info.tree_ended_at = agreed_at_;  // takes back a vote
  phase_ = Phase::kBroken;
  next_ = kNoRound;
  meeting_.reset();
}

void ExactAgreement::BeginAgain() {
  phase_ = Phase::kReady;
  ++call().attempt;
  call().tree_key = 0;
  AnnounceRound();
}

// Ends this replica's use of the tree. The others see that in ready_from, and withdraw, too.
void ExactAgreement::Withdraw(absl::string_view reason) {
  const bool is_open = phase_ != Phase::kNone && phase_ != Phase::kAgreed;
  if (call().is_running()) {  // the call has not ended
    call().state = ConsensusCall::State::kOver;
    call().tree_key = 0;
  }
  meeting_.reset();
  ReplicaInfo& info = own().info;
  if (phase_ == Phase::kVoted) info.tree_ended_at = agreed_at_;  // takes back a vote
  phase_ = Phase::kNone;
  next_ = kNoRound;
  if (!is_open) return;
  info.ready_from = kNoRound;
  context_->TellHosts();
  if (!reason.empty()) Inform(absl::StrCat("agrees by gossip, which moves more data: ", reason));
}

// Decides what the round of `plan` is for this replica: a round of the tree, an idle round in which
// it only waits, or none of this class's business. Returns false in the last case. `gives_up`: the
// trainer abandons the consensus. A replica's weights are *outdated* if the others have trained far
// beyond them while it waited.
bool ExactAgreement::Publish(RoundPlan* plan, bool gives_up) {
  const bool is_consensus_round = plan->kind == RoundKind::kAgreement;
  const bool is_due = phase_ == Phase::kReady || (phase_ == Phase::kAveraging && next_ <= last_);
  const bool is_planned = is_due && plan->round == next_;  // the round that the trainer was told
  const bool stays = is_consensus_round && !gives_up;      // the trainer still wants the consensus
  if (stays && !is_planned && is_averaging()) Retry("its trainer has missed a round");
  const bool waits = phase_ == Phase::kBroken || (is_ready() && (is_planned || !needs_all_));
  const bool withdraws = !stays || !(is_planned || waits);
  // Nobody reads an idle replica. That also keeps the outdated weights of one that gives up away
  // from the others.
  const bool gives_up_outdated = is_consensus_round && gives_up && own().info.is_outdated;
  plan->is_idle = withdraws ? gives_up_outdated : waits;
  if (withdraws) {
    Withdraw(stays ? "its trainer has missed a round" : "");
    if (stays) own().info.gossips_in = plan->round;  // makes the others withdraw, too
    // Replicas that wait for the tree must hear at once that this one will not come.
    const auto is_ready = [](const auto& entry) {
      return IsPresent(entry.second) && AwaitsTree(entry.second.info);
    };
    if (std::any_of(run_->members().begin(), run_->members().end(), is_ready))
      context_->TellHosts();
    if (!plan->is_idle) return false;
  }
  plan->kind = RoundKind::kExact;
  plan->partners.clear();
  if (plan->is_idle || rounds_.empty()) return true;  // a barrier has no rounds_
  // Each segment of the weights is pulled from its source, and mixed as own += alpha * (pulled -
  // own). After the last round the trainer hashes its weights for the vote.
  const TreeRound& round = rounds_[Value(plan->round) - Value(first_)];
  for (uint32_t source : round.sources) plan->partners.push_back({members_[source], own().number});
  plan->alpha = round.alpha;
  plan->tree = {round.copies, /*wants_digest=*/plan->round == last_};
  return true;
}

// The trainer has mixed `round`. Fail withdraws if all replicas are in the tree, because gossip can
// then go round a broken path. Otherwise it retries.
void ExactAgreement::Mixed(Round round, const MixSummary& mix) {
  if (phase_ != Phase::kAveraging || round != next_) return;
  if (!mix.all_finite) return Withdraw("the weights of a replica are not finite, or have jumped");
  if (!mix.all_landed) return Fail("a segment has not arrived, although it was asked for again");
  next_ = Next(round);
}

// Advances the phase from what the others have reported. A failed tree is planned again at once if
// the trainer is between two rounds (`is_meeting`). `moved_at` is when this replica's data last
// moved.
void ExactAgreement::Decide(absl::Time moved_at, bool is_meeting) {
  do {
    if (is_meeting && phase_ == Phase::kBroken) BeginAgain();
    if (is_meeting && phase_ == Phase::kReady && next_ == kNoRound) AwaitOthers();
    if (is_averaging()) WatchOthers();
    if (is_averaging() && context_->now() >= beat_at_) WatchProgress(moved_at);
  } while (is_meeting && phase_ == Phase::kBroken);  // at most kTreesMax times
}

// When Decide must be called even without news: to check the tree's progress, or the timeouts of
// the wait for other callers.
absl::Time ExactAgreement::next_deadline(bool is_meeting) const {
  if (is_averaging()) return beat_at_;
  return is_meeting && waits() && !needs_all_ ? looks_at_ : absl::InfiniteFuture();
}

// What the trainer is told about its call. ended_as_ is set if that has ended without a mean.
// kAllEqual means that all members still hold the last result, so no weights move. kOfSome means
// that some replicas are left out, or may be.
ConsensusState ExactAgreement::state() const {
  if (ended_as_.has_value()) return *ended_as_;
  if (meeting_.has_value() && meeting_->are_equal) return ConsensusState::kAllEqual;
  const bool is_of_some = meeting_.has_value() ? !absent_.empty() : is_ready() && !needs_all_;
  return is_of_some ? ConsensusState::kOfSome : ConsensusState::kOfAll;
}

// The live replicas of `round`, as numbers in the run's list of members. One that started the run
// counts even if its last report still says that it waits for the start.
std::vector<uint32_t> ExactAgreement::MembersIn(Round round) const {
  const auto view = run_->ViewOf(round);
  std::vector<uint32_t> numbers;
  for (uint32_t rank = 0; rank < view->size(); ++rank) {
    const Member& member = run_->MemberAt(view->NumberOf(rank));
    // left_at is the round from which it has announced to be gone.
    const bool stays = member.info.left_at == kNoRound || round < member.info.left_at;
    if (IsLive(member.info.state) && !member.host_gone && stays) {
      numbers.push_back(member.number);
    }
  }
  return numbers;
}

// Plans this replica's rounds from `first` on, and enters kAveraging. `receivers` get the mean
// without adding to it. In a barrier no weights move, and there is only one round.
void ExactAgreement::BeginTree(Round first, absl::Span<const uint32_t> receivers, bool is_barrier) {
  first_ = next_ = last_ = first;
  rounds_.clear();
  if (!is_barrier) {
    const auto place = std::ranges::find(members_, own().number);
    std::vector<uint64_t> sites;
    sites.reserve(members_.size());
    for (uint32_t number : members_) sites.push_back(Hash64(run_->MemberAt(number).info.site));
    // A replica with halvings above 0 sits out some gossip exchanges for its slow link. The tree
    // spares it.
    const std::vector<uint8_t> halvings = SharesToFollow(*run_, members_, kRoundMax);
    std::vector<uint32_t> slow;
    for (uint32_t k = 0; k < halvings.size(); ++k) {
      if (halvings[k] > 0) slow.push_back(k);
    }
    rounds_ = PlanExactTree(sites, segment_bytes_, static_cast<uint32_t>(place - members_.begin()),
                            receivers, slow);
    last_ = Round{Value(first) + rounds_.size() - 1};
  }
  phase_ = Phase::kAveraging;
  progress_at_ = told_at_ = context_->now();
  beat_at_ = context_->now() + kBeatInterval;
}

// Whether `other` has withdrawn, begun anew, or follows another plan.
bool ExactAgreement::HasLeftTree(const ReplicaInfo& other) const {
  if (!AwaitsTree(other) || other.ready_from > first_) return true;
  const ConsensusCall& theirs = other.attendance.call;
  return !needs_all_ && (theirs.attempt != call().attempt ||
                         (theirs.tree_key != 0 && theirs.tree_key != call().tree_key));
}

// Retries if a member has left the tree or voted differently, and enters kAgreed when all votes
// match. A replica that has voted may already have left, train again, or be ready for the next
// consensus. The vote of one that is gone is not needed: all others have equal weights without it.
void ExactAgreement::WatchOthers() {
  const std::vector<uint32_t> present = needs_all_ ? MembersIn(last_) : members_;
  // A tree of all replicas is void if they change. After the vote only a newcomer matters.
  if (present != members_ && (phase_ == Phase::kAveraging || present.size() > members_.size())) {
    return Withdraw("a replica has come or gone");
  }
  bool all_agree = phase_ == Phase::kVoted;
  for (uint32_t number : members_) {
    const Member& member = run_->MemberAt(number);
    const ReplicaInfo& other = member.info;
    if (other.tree_ended_at == last_) {  // it has voted
      if (phase_ != Phase::kVoted || other.tree_hash == own().info.tree_hash) continue;
      return Retry(absl::StrCat(other.name, " has ended the tree with other weights"));
    }
    // A replica that has restarted counts as gone. Some members may hear of its end, and others
    // already of its return, and all must judge alike.
    // active_from is its first round.
    const bool is_gone = !IsPresent(member) || other.active_from > first_;
    if (is_gone && phase_ == Phase::kVoted) continue;
    if (is_gone || HasLeftTree(other)) return Retry(absl::StrCat(other.name, " has left the tree"));
    all_agree = false;
  }
  if (!all_agree) return;
  phase_ = Phase::kAgreed;
  next_ = kNoRound;
  agreed_at_ = last_;
  agreed_key_ = call().tree_key;
  if (call().is_running()) call().state = ConsensusCall::State::kOver;
  // Replicas outside the tree must hear that the consensus is over.
  if (members_.size() < MembersIn(kRoundMax).size()) context_->TellHosts();
}

// Fails the tree if no member makes progress. A replica may rightly wait long for transfers between
// others, so their beats count as progress, too.
void ExactAgreement::WatchProgress(absl::Time moved_at) {
  const absl::Time now = context_->now();
  if (moved_at >= beat_at_ - kBeatInterval) ++own().info.tree_beats;
  beat_at_ = now + kBeatInterval;
  uint64_t progress = 0;
  for (uint32_t number : members_) {
    const ReplicaInfo& info = run_->MemberAt(number).info;
    progress += info.tree_beats + Value(info.published_round);
  }
  if (std::exchange(progress_, progress) != progress) progress_at_ = now;
  if (now - progress_at_ >= kStandstillMax + run_->config().round_deadline) {
    return Fail("the tree stands still");
  }
  if (now - std::max(progress_at_, told_at_) < kQuietTime) return;
  told_at_ = now;
  context_->TellHosts();
}

std::optional<Agreement::End> ExactAgreement::end() const {
  if (phase_ != Phase::kAgreed) return std::nullopt;
  return Agreement::End{last_, /*distance=*/0, static_cast<uint32_t>(members_.size())};
}

}  // namespace weightmesh
