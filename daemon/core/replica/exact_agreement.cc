// The three steps of an exact agreement, and the ways out of it.
#include "daemon/core/replica/exact_agreement.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/run/shares.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kBeatInterval = absl::Seconds(1);
// Without news of progress a replica syncs with the others this often.
constexpr absl::Duration kQuietTime = absl::Seconds(3);
// The tree ends if nobody has worked for so long, and for a round deadline. Gossip needs all
// replicas, too, so a shorter time would not end the consensus sooner.
constexpr absl::Duration kStandstillMax = absl::Seconds(15);
// How far beyond the newest round the tree may begin. A replica that has just joined is ahead.
constexpr uint64_t kFirstRoundAheadMax = 8;

}  // namespace

void ExactAgreement::Begin(ConsensusWay way, Round round) {
  way_ = way;
  if (way == ConsensusWay::kGossip) return Withdraw("its weights are suspect");
  phase_ = Phase::kReady;
  next_ = kNoRound;
  ready_since_ = context_->now();
  own().info.ready_from = round;
  context_->TellHosts();
}

void ExactAgreement::Meet(const MeetingRequested& meeting) {
  if (meeting.way != way_) return Withdraw("its weights are suspect");
  if (phase_ == Phase::kReady) next_ = kNoRound;
  if (phase_ != Phase::kAveraging || next_ <= last_) return;
  uint64_t hash = meeting.digest;
  for (uint32_t number : members_)
    hash = Hash64({hash, run_->MemberAt(number).info.replica_id.low});
  phase_ = Phase::kVoted;
  own().info.tree_ended_at = last_;
  own().info.tree_hash = hash;
  context_->TellHosts();
}

void ExactAgreement::Withdraw(absl::string_view reason) {
  const bool is_open = phase_ == Phase::kReady || is_averaging();
  ReplicaInfo& info = own().info;
  if (phase_ == Phase::kVoted) info.tree_ended_at = agreed_at_;
  phase_ = Phase::kNone;
  next_ = kNoRound;
  if (!is_open) return;
  info.ready_from = kNoRound;
  context_->TellHosts();
  if (reason.empty()) return;
  context_->Emit(
      Log{LogLevel::kInfo, absl::StrCat("replica ", info.name, " of run ", run_->run_id(),
                                        " agrees by gossip, which moves more data: ", reason)});
}

bool ExactAgreement::Publish(RoundPlan* plan, bool gives_up) {
  const bool agrees = plan->kind == RoundKind::kAgreement;
  const bool is_due = phase_ == Phase::kReady || (phase_ == Phase::kAveraging && next_ <= last_);
  const bool withdraws = !is_due || !agrees || gives_up || plan->round != next_;
  plan->is_idle = withdraws ? agrees && gives_up && own().info.is_outdated : is_ready();
  if (withdraws) {
    Withdraw(agrees && !gives_up ? "its trainer has missed a round" : "");
    if (agrees && !gives_up) own().info.gossips_in = plan->round;
    // A replica that is ready must hear of this round.
    const auto waits = [](const auto& entry) {
      return IsPresent(entry.second) && AwaitsTree(entry.second.info);
    };
    if (std::any_of(run_->members().begin(), run_->members().end(), waits)) context_->TellHosts();
    if (!plan->is_idle) return false;
  }
  plan->kind = RoundKind::kExact;
  plan->partners.clear();
  if (plan->is_idle || way_ == ConsensusWay::kBarrier) return true;
  const TreeRound& round = rounds_[Value(plan->round) - Value(first_)];
  for (uint32_t source : round.sources) plan->partners.push_back({members_[source], own().number});
  plan->alpha = round.alpha;
  plan->tree = {round.copies, /*wants_digest=*/plan->round == last_};
  return true;
}

void ExactAgreement::Mixed(Round round, const MixSummary& mix) {
  if (phase_ != Phase::kAveraging || round != next_) return;
  if (!mix.all_landed)
    return Withdraw("a segment has not arrived, although it was asked for again");
  if (!mix.all_finite) return Withdraw("the weights of a replica are not finite, or have jumped");
  next_ = Next(round);
}

void ExactAgreement::Decide(absl::Time moved_at) {
  if (phase_ == Phase::kReady && next_ == kNoRound) AwaitOthers();
  if (is_averaging()) WatchOthers();
  if (is_averaging() && context_->now() >= beat_at_) WatchProgress(moved_at);
}

// A founder counts even if its record still says that it waits for the start.
std::vector<uint32_t> ExactAgreement::MembersIn(Round round) const {
  const auto view = run_->ViewOf(round);
  std::vector<uint32_t> numbers;
  for (uint32_t rank = 0; rank < view->size(); ++rank) {
    const Member& member = run_->MemberAt(view->NumberOf(rank));
    const bool stays = member.info.left_at == kNoRound || round < member.info.left_at;
    if (IsLive(member.info.state) && !member.host_gone && stays) {
      numbers.push_back(member.number);
    }
  }
  return numbers;
}

// A record may still be that of the last consensus. In a barrier, the first news of a replica may
// already be its vote.
bool ExactAgreement::IsReady(const ReplicaInfo& info) const {
  return info.ready_from > agreed_at_ &&
         (AwaitsTree(info) || info.tree_ended_at >= own().info.ready_from);
}

// A replica follows only rounds that another one has published before it was ready. So no replica
// publishes the first round of the tree too early.
void ExactAgreement::AwaitOthers() {
  ReplicaInfo& info = own().info;
  const Round unpublished = std::max(info.ready_from, Next(info.published_round));
  Round first = unpublished;
  for (const auto& [replica, member] : run_->members()) {
    if (IsPresent(member) && IsReady(member.info)) first = std::max(first, member.info.ready_from);
  }
  bool all_are_ready = true;
  Round latest_ready{};
  Round follows = Next(run_->newest_round());
  for (uint32_t number : MembersIn(first)) {
    const ReplicaInfo& other = run_->MemberAt(number).info;
    if (!other.knows_tree) return Withdraw(absl::StrCat("update the daemon of ", other.name));
    const bool is_ready = IsReady(other);
    if (!is_ready && other.gossips_in >= info.ready_from) {
      return Withdraw(
          absl::StrCat("replica ", other.name,
                       " has fallen back to gossip, or its library is too old for the exact mean"));
    }
    all_are_ready &= is_ready;
    if (is_ready) latest_ready = std::max(latest_ready, other.ready_from);
    const Round trained = is_ready ? Round{Value(other.ready_from) - 1} : other.published_round;
    if (trained >= unpublished) follows = std::min(follows, trained);
  }
  if (!all_are_ready) {
    if (follows <= run_->newest_round()) next_ = follows;
    return;
  }
  if (latest_ready < unpublished) {  // the replica whose rounds this one has followed is gone
    info.ready_from = unpublished;
    context_->TellHosts();
  }
  BeginTree(first);
}

void ExactAgreement::BeginTree(Round first) {
  members_ = MembersIn(first);
  if (members_.size() < 2) return Withdraw("");
  const auto place = std::find(members_.begin(), members_.end(), own().number);
  if (place == members_.end() || Value(first) > Value(run_->newest_round()) + kFirstRoundAheadMax) {
    return Withdraw("a replica joins or leaves");
  }
  first_ = next_ = last_ = first;
  if (way_ != ConsensusWay::kBarrier) {
    std::vector<uint64_t> sites;
    sites.reserve(members_.size());
    std::vector<uint32_t> receivers;
    for (uint32_t number : members_) {
      const ReplicaInfo& info = run_->MemberAt(number).info;
      if (info.is_outdated) receivers.push_back(static_cast<uint32_t>(sites.size()));
      sites.push_back(Hash64(info.site));
    }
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

// A replica that has ended the tree may already have left, train again, or be ready for the next
// consensus. The vote of one that is gone is not needed: all others have equal weights without it.
void ExactAgreement::WatchOthers() {
  const std::vector<uint32_t> present = MembersIn(last_);
  if (present != members_ && (phase_ == Phase::kAveraging || present.size() > members_.size())) {
    return Withdraw("a replica has come or gone");
  }
  bool all_agree = phase_ == Phase::kVoted;
  for (uint32_t number : members_) {
    const Member& member = run_->MemberAt(number);
    const ReplicaInfo& other = member.info;
    if (other.tree_ended_at == last_) {
      if (phase_ != Phase::kVoted || other.tree_hash == own().info.tree_hash) continue;
      return Withdraw(absl::StrCat(other.name, " has ended the tree with other weights"));
    }
    if (!IsLive(other.state) || member.host_gone) continue;
    if (!AwaitsTree(other) || other.ready_from > first_) {
      return Withdraw(absl::StrCat(other.name, " has left the tree"));
    }
    all_agree = false;
  }
  if (!all_agree) return;
  phase_ = Phase::kAgreed;
  next_ = kNoRound;
  agreed_at_ = last_;
}

// A replica may wait long for transfers between others. Their beats show that these go on.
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
    return Withdraw("the tree stands still");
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
