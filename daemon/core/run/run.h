// Run: everything that this node knows about one training job: its founding record, members, views
// and newest round. Core thread.
#pragma once

#include <algorithm>
#include <cstdint>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/core/run/founding_guard.h"
#include "daemon/core/run/heal_watch.h"
#include "daemon/core/run/links/share_rule.h"
#include "daemon/core/run/schedule.h"
#include "daemon/core/run/view.h"
#include "proto/census.h"
#include "proto/source_site.h"

namespace weightmesh {

// No round takes less than kRoundTimeLeast. So the time since the newest known round limits how far
// the run can have come. kRoundJumpMax more rounds are allowed, because clocks differ. A higher
// round number is not believed.
constexpr absl::Duration kRoundTimeLeast = absl::Microseconds(1);
constexpr uint64_t kRoundJumpMax = uint64_t{1} << 20;

// After a standstill a daemon reads the messages that came meanwhile within this time.
constexpr absl::Duration kBacklogTime = absl::Milliseconds(100);

// One replica of a run, and the node that hosts it.
struct Member {
  ReplicaInfo info;
  NodeId node;            // zero: no node has claimed the replica yet
  SessionId session = 0;  // the process of that node
  // The node has reported that the run has started with this replica. From then on no other node
  // can claim the replica.
  bool confirmed = false;
  uint32_t number = 0;  // in the run's roster; valid once the run has started
  // That process is dead, or has left the mesh, as the failure detector has found out.
  bool host_gone = false;
  absl::Time gone_at = absl::InfinitePast();  // with host_gone: when this node has found that out
  // Of earlier trainers with its name, as far as this node has heard.
  uint64_t earlier_steps = 0;
  uint64_t earlier_bytes_sent = 0;
};

// Of a run that has started. A founder's record may still be from before the start.
inline bool IsInRun(const Member& member) {
  return TakesPart(member.info.state) || member.info.state == ReplicaState::kWaiting;
}
inline bool IsPresent(const Member& member) { return IsInRun(member) && !member.host_gone; }

// The last report about the run by another daemon that hosts a replica of it.
struct RunReport {
  bool started = false;
  bool ended = false;
  uint64_t waiting_digest = 0;
  uint64_t view_digest = 0;
  uint32_t holders = 0;
};

// The view of some rounds. It translates ranks into numbers of the run's roster, and back. It never
// changes, so a round that has begun keeps its partners even if replicas come or go.
class RoundView {
 public:
  static constexpr uint32_t kNoRank = std::numeric_limits<uint32_t>::max();

  RoundView() = default;
  // `number_of_rank` has one entry for each replica of `view`. `roster` is the number of all
  // members.
  RoundView(View view, std::vector<uint32_t> number_of_rank, size_t roster);

  const View& view() const { return view_; }
  uint32_t size() const { return view_.size(); }
  // REQUIRES: rank < size().
  uint32_t NumberOf(uint32_t rank) const { return number_of_rank_[rank]; }
  // Returns kNoRank when the member takes no part in these rounds.
  uint32_t RankOf(uint32_t number) const {
    return number < rank_of_number_.size() ? rank_of_number_[number] : kNoRank;
  }
  // Where the member `source` is for the member `reader`. kNoSites if either takes no part.
  SourceSite SiteOf(uint32_t source, uint32_t reader) const;
  uint8_t HalvingsOf(uint32_t number) const { return view_.HalvingsOf(RankOf(number)); }
  // Without sites and shares.
  std::shared_ptr<const RoundView> Uniform() const;

 private:
  View view_;
  std::vector<uint32_t> number_of_rank_;
  std::vector<uint32_t> rank_of_number_;
};

class Run {
 public:
  Run(std::string run_id, FoundingRecord founding);

  const std::string& run_id() const { return run_id_; }
  RunKey key() const { return key_; }
  const FoundingRecord& founding() const { return founding_; }
  const RunConfig& config() const { return founding_.config; }
  const Digest& digest() const { return digest_; }

  // All known replicas, in the order of replica_id. After the start these are the founders and the
  // replicas that joined.
  const std::map<ReplicaId, Member>& members() const { return members_; }
  Member* Find(ReplicaId replica);
  // Adds or replaces a member. After the start a new member gets the next number of the roster.
  void Put(const Member& member);
  // REQUIRES: before the start.
  void Erase(ReplicaId replica);
  // The replica's process is gone. REQUIRES: the replica is a member.
  void MarkDead(ReplicaId replica);
  // To be called after a change of a member's state, active_from, left_at, share or host_gone:
  // views are computed anew.
  void MemberChanged() { views_.clear(); }
  bool HasMemberOn(NodeId node) const;
  // A frame from `node` has brought this record of `replica`.
  void Hear(NodeId node, ReplicaId replica, const StepRecord& record);
  // Whether later views still contain dead replicas. This depends on the schedule. If they do, all
  // nodes must know of the same dead replicas.
  bool KeepsTheDead() const { return config().schedule != ScheduleKind::kHashCycle; }
  // Sets Member::host_gone of all members on `node`.
  void SetHostGone(absl::Time now, NodeId node, bool gone);

  // The replicas that wait for the start, and a hash by which daemons compare these sets.
  std::vector<ReplicaId> Waiting() const;
  uint64_t WaitingDigest() const { return ViewDigest(Waiting()); }
  std::map<NodeId, RunReport>& reports() { return reports_; }
  const std::map<NodeId, RunReport>& reports() const { return reports_; }

  // Fixes the founders for good. All other replicas are forgotten. Founders that no node has
  // claimed become members without a node. `origin`: as another daemon reports it; 0: this one
  // decides.
  void Start(const std::vector<ReplicaId>& founders, uint64_t origin = 0);
  // Tells runs apart that were founded under one name, even by replicas of the same names. 0 before
  // the start, and if the run does not count steps.
  uint64_t origin() const { return origin_; }
  bool started() const { return started_; }
  const View& founders() const { return founders_; }  // empty before the start

  // The roster: all replicas that have ever been members since the start. Each keeps its number.
  uint32_t roster_size() const { return static_cast<uint32_t>(roster_.size()); }
  // REQUIRES: number < roster_size().
  Member& MemberAt(uint32_t number) { return *roster_[number]; }
  const Member& MemberAt(uint32_t number) const { return *roster_[number]; }
  std::optional<uint32_t> NumberOf(ReplicaId replica) const;

  // The replicas that take part in `round`, as far as this node knows now, with their sites if the
  // schedule follows them (core/run/sites.h). REQUIRES: started.
  std::shared_ptr<const RoundView> ViewOf(Round round) const { return Known(round).view; }
  // The view of the next round.
  const View& view() const { return ViewOf(Next(newest_round_))->view(); }
  // The replicas of that view, without the dead that the schedule keeps.
  uint32_t live_replicas() const { return Known(Next(newest_round_)).live_replicas; }
  // As in core/run/quorum.h, at the last change of a member. REQUIRES: started.
  Census survivors() const { return Known(Next(newest_round_)).survivors; }
  // From how many peers each replica of `view` pulls a segment; at least 1.
  uint32_t PeersIn(const RoundView& view) const {
    return std::min(config().peers, schedule_->PeersMax(view.size()));
  }
  // The nth partners of a member, as numbers of the roster. A member that is not in the view, or
  // has no turn (shares.h), gets itself. REQUIRES: nth < PeersIn(view).
  Partners PartnersOf(const RoundView& view, Round round, SegmentId segment, uint32_t number,
                      uint32_t nth);
  bool source_is_uniform() const { return schedule_->source_is_uniform(); }

  HealWatch& heal_watch() { return heal_watch_; }

  // The link of this machine, as the transfers of its replicas show it (shares.h).
  struct OwnLink {
    LinkMeter received;
    LinkMeter sent;
    Round window_first{};
    absl::Time window_began_at;
    ShareRule rule;
  };
  OwnLink& own_link() { return own_link_; }

  // The time since the start of the run; zero before the start.
  absl::Duration Age(absl::Time now) const;
  // This node or another one reports that the run started `age` ago. Returns by how much that
  // exceeds the age that this node knew. For a run that is known, the difference is the time for
  // which this node's clock stood still.
  absl::Duration LearnAge(absl::Time now, absl::Duration age);

  // The newest published round that this node knows of.
  Round newest_round() const { return newest_round_; }
  // When this node heard of it.
  absl::Time newest_round_at() const { return newest_round_at_; }
  // The newest round that the run can have reached.
  Round NewestPossible(absl::Time now) const;
  bool IsPlausible(absl::Time now, Round round) const {
    return round <= newest_round_ || round <= NewestPossible(now);
  }
  // Whether `round` is about as far as the run comes at its usual pace. True while the pace is not
  // known.
  bool IsExpected(absl::Time now, Round round) const;
  // Raises the newest round. Returns false, and changes nothing, when `round` is implausible.
  bool Observe(absl::Time now, Round round);
  // This daemon stood still until `now`. Now it reads the messages of that time all at once, so
  // they do not show how long a round takes.
  void DaemonStoodStill(absl::Time now) { measures_from_ = now + kBacklogTime; }
  // The mean time of a round; zero until enough rounds were measured.
  absl::Duration measured_round_time() const;
  // Another daemon reports the mean time of a round. It is used until this daemon has measured it.
  void LearnRoundTime(absl::Duration round_time) { reported_round_time_ = round_time; }
  // The time of a round: as measured, or as others have reported, or else a guess.
  absl::Duration UsualRoundTime() const;
  // The first round from which a replica may join or leave, so that all others hear of it in time.
  // `each` is the time of a round; zero: the usual one.
  Round AnnouncedRound(absl::Duration each = absl::ZeroDuration()) const;

  FoundingGuard& founding_guard() { return founding_guard_; }
  // More trainers came to found the run than replicas_max allows. Until the first time no trainer
  // may attach; until the second one this node tells the other daemons.
  absl::Time too_many_until = absl::InfinitePast();
  absl::Time tells_too_many_until = absl::InfinitePast();
  // Other runs of this name that the log has warned of, by the digest of their founders.
  std::set<uint64_t> namesakes;
  // Replicas of this node that were ahead (core/consensus/head_start.h), until they have joined
  // anew.
  std::set<ReplicaId> yielders;
  std::string sites_logged;  // what the log has last said about the run's sites

  absl::Time started_at = absl::InfinitePast();  // when this node heard of the start
  // While trainers of this daemon that may start are held back for data links: until when at most.
  std::optional<absl::Time> awaits_links_until;
  // The time since which no replica of the run lives; EndedRuns forgets the run some time after it.
  std::optional<absl::Time> ended_at;
  // When this node gave the run up for another one of its name (core/admission/split_brain.h).
  std::optional<absl::Time> yielded_at;

 private:
  const std::string run_id_;
  const RunKey key_;
  const FoundingRecord founding_;
  const Digest digest_;
  FoundingGuard founding_guard_;
  std::map<ReplicaId, Member> members_;            // in an order that all decisions may use
  absl::flat_hash_map<ReplicaId, Member*> index_;  // the same members, to find one fast
  std::map<NodeId, RunReport> reports_;
  HealWatch heal_watch_;
  OwnLink own_link_;
  bool started_ = false;
  uint64_t origin_ = 0;
  View founders_;
  std::vector<Member*> roster_;
  // Views that were computed lately. Each holds for the rounds in [first, end).
  struct KnownView {
    Round first{};
    Round end{};
    std::shared_ptr<const RoundView> view;
    uint32_t live_replicas = 0;
    Census survivors = {};
  };
  const KnownView& Known(Round round) const;
  static bool TakesPart(const Member& member, Round round, bool keeps_the_dead);
  mutable std::vector<KnownView> views_;
  std::unique_ptr<Schedule> schedule_;
  absl::Time begun_at_ = absl::InfiniteFuture();  // the earliest start that any daemon has reported
  Round newest_round_{};
  absl::Time newest_round_at_ = absl::InfinitePast();
  absl::Time measures_from_ = absl::InfinitePast();
  absl::Duration age_at_newest_;
  absl::Duration round_time_;    // a moving mean; zero: not measured yet
  uint64_t times_measured_ = 0;  // the number of measurements in round_time_
  absl::Duration reported_round_time_;
};

}  // namespace weightmesh
