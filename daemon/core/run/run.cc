// Members, views and the newest round of a run.
#include "daemon/core/run/run.h"

#include <algorithm>
#include <limits>
#include <tuple>
#include <utility>

#include "daemon/core/base/check.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/run/quorum.h"
#include "daemon/core/run/shares.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {
namespace {

constexpr size_t kViewsKept = 8;
// A new measurement of the round time has the weight 1 / kRoundTimeMemory.
constexpr int64_t kRoundTimeMemory = 8;
// The mean is used after this many measurements.
constexpr uint64_t kMeasurementsMin = 2 * kRoundTimeMemory;
constexpr absl::Duration kRoundTimeMin = absl::Milliseconds(1);
// The time of a round before any was measured. It is long on purpose. If rounds are shorter, some
// replicas hear of a change too late, which costs a few pulls. With a short time the announced
// round would be hundreds of rounds ahead, so that a joining replica might wait for hours.
constexpr absl::Duration kRoundTimeAssumed = absl::Seconds(1);
// Since the last news of a run, kPaceMax times as many rounds as usual may have passed, and
// kRoundsUnheardMax more. A peer that reports a later round is asked for a sync first.
constexpr int64_t kPaceMax = 4;
constexpr uint64_t kRoundsUnheardMax = 16;
// News reaches every daemon that answers within this time, because this daemon syncs with all of
// them at once.
constexpr absl::Duration kDisseminationTime = absl::Milliseconds(250);

}  // namespace

const char* ReplicaStateName(ReplicaState state) {
  switch (state) {
    case ReplicaState::kWaiting:
      return "waiting";
    case ReplicaState::kActive:
      return "active";
    case ReplicaState::kLeft:
      return "left";
    case ReplicaState::kDead:
      return "dead";
    case ReplicaState::kJoining:
      return "joining";
    case ReplicaState::kDraining:
      return "draining";
  }
  return "unknown";
}

RoundView::RoundView(View view, std::vector<uint32_t> number_of_rank, size_t roster)
    : view_(std::move(view)),
      number_of_rank_(std::move(number_of_rank)),
      rank_of_number_(roster, kNoRank) {
  for (uint32_t rank = 0; rank < size(); ++rank) rank_of_number_[number_of_rank_[rank]] = rank;
}

SourceSite RoundView::SiteOf(uint32_t source, uint32_t reader) const {
  if (!view_.has_sites() || RankOf(source) == kNoRank || RankOf(reader) == kNoRank) {
    return SourceSite::kNoSites;
  }
  const auto sites = view_.site_hashes();
  return sites[RankOf(source)] == sites[RankOf(reader)] ? SourceSite::kOwn : SourceSite::kOther;
}

std::shared_ptr<const RoundView> RoundView::Uniform() const {
  return std::make_shared<const RoundView>(view_.WithSites({}), number_of_rank_,
                                           rank_of_number_.size());
}

Run::Run(std::string run_id, FoundingRecord founding)
    : run_id_(std::move(run_id)),
      key_(MakeRunKey(run_id_)),
      founding_(std::move(founding)),
      digest_(FoundingDigest(founding_)),
      founding_guard_(founding_.config.replicas_max),
      schedule_(MakeSchedule(founding_.config.schedule, founding_.config.seed)),
      newest_round_(founding_.start_round) {}

Member* Run::Find(ReplicaId replica) {
  const auto found = index_.find(replica);
  return found == index_.end() ? nullptr : found->second;
}

void Run::Erase(ReplicaId replica) {
  index_.erase(replica);
  members_.erase(replica);
}

std::vector<ReplicaId> Run::Waiting() const {
  std::vector<ReplicaId> waiting;
  for (const auto& [replica, member] : members_) {
    if (member.info.state == ReplicaState::kWaiting) waiting.push_back(replica);
  }
  return waiting;
}

void Run::Start(const std::vector<ReplicaId>& founders, uint64_t origin) {
  WEIGHTMESH_CHECK(!started_, "a run started twice");
  started_ = true;
  founders_ = View(founders);
  std::map<ReplicaId, Member> members;
  uint64_t lives = 0;
  for (uint32_t rank = 0; rank < founders_.size(); ++rank) {
    const ReplicaId replica = founders_.replica(rank);
    Member& member = members[replica];
    if (const Member* known = Find(replica)) member = *known;
    member.info.replica_id = replica;
    member.number = rank;
    lives = Hash64({lives, replica.low, member.session, member.info.life});
    if (member.info.state == ReplicaState::kWaiting) member.info.state = ReplicaState::kActive;
  }
  if (config().counts_steps) origin_ = origin != 0 ? origin : lives | 1;
  members_ = std::move(members);
  roster_.clear();
  index_.clear();
  for (auto& [replica, member] : members_) {
    roster_.push_back(&member);
    index_.emplace(replica, &member);
  }
  views_.clear();
}

void Run::Put(const Member& member) {
  const auto [entry, added] = members_.try_emplace(member.info.replica_id);
  if (added) index_.emplace(entry->first, &entry->second);
  const Member former = std::exchange(entry->second, member);
  entry->second.number = added ? roster_size() : former.number;
  const bool is_successor =
      former.session != member.session || former.info.life != member.info.life;
  entry->second.earlier_steps = former.earlier_steps + (is_successor ? former.info.pace.steps : 0);
  entry->second.earlier_bytes_sent =
      former.earlier_bytes_sent + (is_successor ? former.info.pace.bytes_sent : 0);
  if (started_ && added) roster_.push_back(&entry->second);
  const auto decides = [](const Member& m) {
    return std::tie(m.info.state, m.info.active_from, m.info.left_at, m.host_gone, m.info.site,
                    m.info.takes_shares, m.info.share.halvings, m.info.share.from);
  };
  if (added || decides(former) != decides(member)) views_.clear();
}

void Run::MarkDead(ReplicaId replica) {
  ReplicaInfo& info = Find(replica)->info;
  if (info.state == ReplicaState::kJoining && info.active_from == kNoRound) {
    info.active_from = info.left_at = Round{1};
  }
  info.state = ReplicaState::kDead;
  MemberChanged();
}

bool Run::HasMemberOn(NodeId node) const {
  return std::any_of(members_.begin(), members_.end(),
                     [node](const auto& member) { return member.second.node == node; });
}

void Run::Hear(NodeId node, ReplicaId replica, const StepRecord& record) {
  Member* member = record.lineage == 0 ? nullptr : Find(replica);
  if (member == nullptr || member->node != node || !record.IsInRange()) return;
  if (record.round > member->info.record.round) member->info.record = record;
}

void Run::SetHostGone(absl::Time now, NodeId node, bool gone) {
  for (auto& [replica, member] : members_) {
    if (member.node != node || member.host_gone == gone) continue;
    member.host_gone = gone;
    member.gone_at = now;
    views_.clear();
  }
}

std::optional<uint32_t> Run::NumberOf(ReplicaId replica) const {
  const auto found = members_.find(replica);
  if (!started_ || found == members_.end()) return std::nullopt;
  return found->second.number;
}

// With hash_cycle, pulls that are redirected around a dead replica go to the same source as in the
// schedule without that replica. So it does not matter when each node hears of a death. With the
// other schedules, two nodes that leave out different replicas would disagree about their partners.
// There a dead replica stays in the view, and pulls are redirected around it.
bool Run::TakesPart(const Member& member, Round round, bool keeps_the_dead) {
  const ReplicaInfo& info = member.info;
  const bool ends = info.left_at != kNoRound;
  const bool begins =
      info.state != ReplicaState::kJoining && (!ends || info.active_from < info.left_at);
  if (!begins || round < info.active_from) return false;
  if (keeps_the_dead) return true;
  return ends ? round < info.left_at : IsLive(info.state) && !member.host_gone;
}

const Run::KnownView& Run::Known(Round round) const {
  for (const KnownView& known : views_) {
    if (round >= known.first && round < known.end) return known;
  }
  KnownView known{kNoRound, Next(kRoundMax), nullptr};
  std::vector<ReplicaId> replicas;
  std::vector<uint32_t> numbers;  // by rank, because members_ has the same order
  for (const auto& [replica, member] : members_) {
    for (Round bound : {member.info.active_from, member.info.left_at, member.info.share.from}) {
      if (bound <= round) known.first = std::max(known.first, bound);
      if (bound > round) known.end = std::min(known.end, bound);
    }
    if (!TakesPart(member, round, KeepsTheDead())) continue;
    known.live_replicas += TakesPart(member, round, /*keeps_the_dead=*/false) ? 1 : 0;
    replicas.push_back(replica);
    numbers.push_back(member.number);
  }
  View view = View(std::move(replicas))
                  .WithSites(SitesToFollow(*this, numbers))
                  .WithShares(SharesToFollow(*this, numbers, round));
  known.view =
      std::make_shared<const RoundView>(std::move(view), std::move(numbers), roster_.size());
  if (views_.size() >= kViewsKept) views_.erase(views_.begin());
  known.survivors = CountSurvivors(*this);
  return views_.emplace_back(std::move(known));
}

Partners Run::PartnersOf(const RoundView& view, Round round, SegmentId segment, uint32_t number,
                         uint32_t nth) {
  const uint32_t rank = view.RankOf(number);
  const auto sits_out = [&, round](uint32_t of) {
    return !HasTurn(*this, view.view(), round, segment, of);
  };
  if (rank == RoundView::kNoRank || sits_out(rank)) return {number, number};
  // The exponential graph hops by the round, and each fragment must meet all of its hops.
  if (config().schedule == ScheduleKind::kExponential && config().fragments > 1) {
    round = Round{Value(round) / config().fragments + 1};
  }
  const auto partners = [&](uint32_t of) {
    return schedule_->PartnersOf(view.view(), round, segment, of, nth);
  };
  Partners ranks = partners(rank);
  for (const auto side : {&Partners::source, &Partners::sink}) {
    for (uint32_t hops = 0; hops < view.size() && sits_out(ranks.*side); ++hops) {
      ranks.*side = partners(ranks.*side).*side;
    }
  }
  return {view.NumberOf(ranks.source), view.NumberOf(ranks.sink)};
}

absl::Duration Run::Age(absl::Time now) const {
  return begun_at_ == absl::InfiniteFuture() ? absl::ZeroDuration() : now - begun_at_;
}

absl::Duration Run::LearnAge(absl::Time now, absl::Duration age) {
  const absl::Duration known = Age(now);
  if (begun_at_ != absl::InfiniteFuture() && age <= known) return absl::ZeroDuration();
  begun_at_ = now - age;
  return age - known;
}

Round Run::NewestPossible(absl::Time now) const {
  const auto rounds = static_cast<uint64_t>((Age(now) - age_at_newest_) / kRoundTimeLeast);
  const uint64_t left = std::numeric_limits<uint64_t>::max() - Value(newest_round_);
  return Round{Value(newest_round_) + std::min(left, kRoundJumpMax + rounds)};
}

bool Run::IsExpected(absl::Time now, Round round) const {
  const absl::Duration each = measured_round_time();
  if (round <= newest_round_ || each <= absl::ZeroDuration()) return true;
  const uint64_t rounds = Value(round) - Value(newest_round_);
  const int64_t usual = (now - newest_round_at_) / std::max(each, kRoundTimeLeast);
  return rounds <= kRoundsUnheardMax + static_cast<uint64_t>(kPaceMax * usual);
}

bool Run::Observe(absl::Time now, Round round) {
  if (!IsPlausible(now, round)) return false;
  if (round <= newest_round_) return true;
  const uint64_t rounds = Value(round) - Value(newest_round_);
  if (newest_round_at_ != absl::InfinitePast() && now >= measures_from_) {
    const absl::Duration each = (now - newest_round_at_) / static_cast<int64_t>(rounds);
    const bool first = round_time_ == absl::ZeroDuration();
    ++times_measured_;
    round_time_ = first ? each : round_time_ + (each - round_time_) / kRoundTimeMemory;
  }
  newest_round_at_ = now;
  age_at_newest_ = Age(now);
  newest_round_ = round;
  return true;
}

// A daemon that has just heard of the run gets its first news from many peers at once. So the first
// rounds seem to take no time, and a few measurements are not enough.
absl::Duration Run::measured_round_time() const {
  return times_measured_ < kMeasurementsMin ? absl::ZeroDuration()
                                            : std::min(round_time_, kRoundTimeMax);
}

absl::Duration Run::UsualRoundTime() const {
  absl::Duration each = measured_round_time();
  if (each <= absl::ZeroDuration()) each = reported_round_time_;
  // Runs that count steps are often founded anew, and their first news comes all at once.
  if (each <= absl::ZeroDuration() && !config().counts_steps) each = round_time_;
  return each > absl::ZeroDuration() ? std::max(each, kRoundTimeMin) : kRoundTimeAssumed;
}

// Newest known + ceil(2 x dissemination time / round time), see daemon/RULES.md, "Joining". One
// more round is added, because a round may be published while this is computed.
Round Run::AnnouncedRound(absl::Duration each) const {
  each = each > absl::ZeroDuration() ? std::max(each, kRoundTimeMin) : UsualRoundTime();
  const int64_t rounds = absl::Ceil(2 * kDisseminationTime, each) / each;
  return Round{Value(newest_round_) + static_cast<uint64_t>(rounds) + 1};
}

}  // namespace weightmesh
