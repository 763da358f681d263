// Gives the machines of a `weightmesh run --ddp` job their node ranks, as torchrun's rendezvous
// does, but without a coordinator. Each machine runs this on the statuses that the others send it.
//
// A machine without a rank is a *candidate*, and one with a rank is a *holder*. The candidate that
// asks for rank 0 starts a *world* (one generation of the job) once enough machines wait. From then
// on the lowest holder that is able to (the *host*) grants the free ranks.
//
// What happens to a late candidate depends on the script's training loop. A *joinable* loop grants
// it a rank, and a *plain* one refuses it. With a *restartable* loop it waits until all machines
// restart from a checkpoint. The second half of this file plans such restarts: whether the present
// machines could form a new world, and which of them would be rank 0.
//
// The owner calls Take for each grant that arrives, and Advance after every event. While this
// machine is a candidate, it also asks Refusal and TakeNotice for what to tell the user.
//
// own_ is this machine's status, which sender_->Announce sends to all. membership_.all() has the
// others' statuses, ranked() the present holders by rank, and expected() the ranks whose holders
// have not been heard from yet. In a position, `machines` is --nnodes and `ranks` is
// --nproc-per-node. A candidate's node_rank is the one that it asks for, or kNone. `count` counts
// the script's collectives, of which init_process_group is the first. `saved_step` in a status is
// the step of that machine's newest checkpoint, or 0.
#include "daemon/core/collective/rank_assignment.h"

#include <algorithm>
#include <set>
#include <tuple>
#include <utility>

#include "absl/strings/str_cat.h"
#include "proto/invariant.h"

namespace weightmesh::collective {
namespace {

// Machines that fail together have all left within this time. A returning machine waits so long
// before it concludes that the others train on. It must exceed kAbsentAfter, after which a silent
// machine counts as gone.
constexpr absl::Duration kFailTogether = absl::Seconds(8);
// A machine whose rank is taken is refused only after this time, by which the others have noticed
// if the holder is dead.
constexpr absl::Duration kFreeRankTimeout = absl::Seconds(40);
// A candidate says what it waits for only after this time, by which it has heard of the others.
constexpr absl::Duration kNoticeDelay = absl::Seconds(3);

// A member has an epoch only while it is present.
bool IsPresent(const RemoteMember& other) { return other.epoch != 0; }

// Whether both have the same --nnodes and --nproc-per-node. A guest with 0 ranks takes the host's.
bool SizesMatch(const MemberPosition& guest, const MemberPosition& host) {
  return guest.machines == host.machines && (guest.ranks == 0 || guest.ranks == host.ranks);
}

// The node rank that a machine holds, or that the user has asked for. A *volunteer* has only
// offered to take rank 0, so it has asked for none.
uint64_t RequestedRankOf(const MemberStatus& status) {
  return status.volunteers ? kNone : status.position.node_rank;
}

// A sort key, of which the lowest gets rank 0: a machine that asks for it, or else the one with the
// newest checkpoint.
auto OrderForRank0(const MemberStatus& status) {
  const uint64_t requested_rank = RequestedRankOf(status);
  const uint64_t newest_first = requested_rank == 0 ? 0 : kNone - status.saved_step;
  return std::tuple(requested_rank, newest_first, status.position.id);
}

}  // namespace

Answer TooLateToJoin() {
  return {.type = AnswerType::kExcluded,
          .text =
              "the others train on without this machine, because a script's own loop cannot be "
              "moved to their step. To use all machines again, run `weightmesh stop`, and start "
              "all of them with the script's own option to resume. With --max-restarts on all "
              "machines, they restart by themselves when one returns"};
}

std::vector<const RemoteMember*> RankAssignment::Candidates() const {
  std::vector<const RemoteMember*> found;
  for (const auto& [id, other] : membership_.all()) {
    if (IsPresent(other) && !other.position().has_rank() &&
        SizesMatch(other.position(), own_.position)) {
      found.push_back(&other);
    }
  }
  return found;
}

std::vector<const RemoteMember*> RankAssignment::Holders() const {
  std::vector<const RemoteMember*> found;
  for (const auto& [id, other] : membership_.all()) {
    if (IsPresent(other) && other.position().has_rank()) found.push_back(&other);
  }
  return found;
}

// The present machines with or without a rank, including this one.
size_t RankAssignment::Count() const {
  return 1 + std::ranges::count_if(membership_.all(),
                                   [](const auto& each) { return IsPresent(each.second); });
}

// Whether another machine is training in a loop of that kind.
bool RankAssignment::HasLoop(Loop loop) const {
  return std::ranges::any_of(Holders(), [loop](const RemoteMember* other) {
    return other->status.loop == loop && !other->status.has_finished;
  });
}

bool RankAssignment::HasPlainLoop() const { return HasLoop(Loop::kPlain); }

bool RankAssignment::IsRestartable() const {
  return HasLoop(Loop::kRestartable) && !HasPlainLoop();
}

// Whether another machine has passed init_process_group, and has not begun its training loop.
bool RankAssignment::IsLoading() const {
  return std::ranges::any_of(Holders(), [](const RemoteMember* other) {
    const MemberStatus& status = other->status;
    return status.loop == Loop::kNotBegun && status.position.count > 0 && !status.has_finished;
  });
}

// Makes this machine a holder in the world of `host`, and tells the others.
void RankAssignment::TakeRank(const MemberPosition& host, const Grant& grant) {
  MemberPosition& position = own_.position;
  WEIGHTMESH_INVARIANT(!position.has_rank() && grant.node_rank < position.machines);
  position.generation = host.generation;
  position.ranks = host.ranks;
  position.node_rank = grant.node_rank;
  position.tenure = grant.tenure;
  // A late machine learns later at which step it begins. The others begin at the first one.
  position.first_barrier = grant.is_late ? kNone : 0;
  own_.volunteers = false;
  join_info = grant.join_info;  // opaque bytes from the host's script, for a late machine
  membership_.Expect(grant.present);
  sender_->Announce(/*is_urgent=*/true);
}

void RankAssignment::Take(const RemoteMember& from, const Grant& grant) {
  const MemberPosition& position = own_.position;
  if (position.has_rank() || !SizesMatch(position, from.position()) ||
      grant.node_rank >= position.machines)
    return;
  TakeRank(from.position(), grant);
}

void RankAssignment::Advance(absl::Time now) {
  const MemberPosition& position = own_.position;
  // A candidate restarts the timers for its refusal and its notice while they do not apply.
  if (!position.has_rank()) {
    Volunteer(now);
    const bool is_free = !WhyNoRankIsFree().has_value();
    if (is_free) rank_free_at_ = now;
    if (!is_free || !IsRestartable()) awaits_restart_since_ = now;
  }
  const std::vector<const RemoteMember*> candidates = Candidates();
  if (!position.has_rank()) {
    // Start a new world, if this machine asks for rank 0, all machines are there, and none has a
    // rank. Of several that ask for rank 0, the lowest id starts it.
    const auto goes_first = [&](const RemoteMember* other) {
      return other->position().node_rank == 0 && other->position().id < position.id;
    };
    if (position.node_rank != 0 || candidates.size() + 1 < position.machines ||
        !Holders().empty() || std::ranges::any_of(candidates, goes_first)) {
      return;
    }
    // The founder's own id names the new world, and an empty Grant gives it rank 0.
    TakeRank({.ranks = position.ranks, .generation = position.id}, {});
  }
  // A holder can grant ranks before its first collective, or later if its loop is joinable. Only
  // the lowest such holder does, so that no rank is granted twice.
  const auto can_host = [](const MemberStatus& status) {
    const bool is_early = status.position.count == 0 && status.position.first_barrier == 0;
    return !status.has_finished && (is_early || status.loop == Loop::kJoinable);
  };
  const auto is_lower_host = [&](const auto& each) {
    return each.first < position.node_rank && can_host(each.second->status);
  };
  // In a restartable job nobody grants ranks, because candidates wait for the next world.
  if (!candidates.empty() && can_host(own_) && own_.loop != Loop::kRestartable &&
      !IsRestartable() && std::ranges::none_of(membership_.ranked(), is_lower_host)) {
    AssignRanks(candidates);
  }
}

// Grants each candidate a free rank. The grant's *tenure* is above all known ones, so if a lost
// holder of that rank returns, the new one keeps it.
void RankAssignment::AssignRanks(std::vector<const RemoteMember*> candidates) {
  const MemberPosition& position = own_.position;
  Grant grant{.tenure = position.tenure + 1,
              .is_late = own_.loop == Loop::kJoinable,
              .join_info = join_info};
  for (const auto& [id, other] : membership_.all()) {
    grant.tenure = std::max(grant.tenure, other.position().tenure + 1);
  }
  std::set<uint32_t> taken = membership_.expected();
  taken.insert(position.node_rank);
  for (const auto& [node_rank, other] : membership_.ranked()) taken.insert(node_rank);
  grant.present.assign(taken.begin(), taken.end());
  // offers_ has the ranks that were granted and not yet taken, by the candidate's id. Such a rank
  // stays reserved while its machine is still a candidate.
  std::erase_if(offers_, [&](const auto& offer) {
    return std::ranges::none_of(
        candidates, [&](const RemoteMember* each) { return each->position().id == offer.first; });
  });
  for (const auto& [id, offer] : offers_) taken.insert(offer.node_rank);

  // Requested ranks come first. Rank 0 is given away last, because users look for the script's
  // files on its machine.
  std::ranges::stable_sort(candidates, {},
                           [](const RemoteMember* each) { return each->position().node_rank; });
  uint64_t next = 1;
  for (const RemoteMember* candidate : candidates) {
    const uint64_t id = candidate->position().id;
    if (!offers_.contains(id)) {
      while (taken.contains(next)) ++next;
      uint64_t node_rank = candidate->position().node_rank;
      if (node_rank == kNone) {  // it has asked for none
        if (next < position.machines) {
          node_rank = next;
        } else if (grant.is_late) {
          node_rank = 0;
        }
      }
      if (node_rank == kNone || !taken.insert(node_rank).second) continue;
      offers_[id].node_rank = node_rank;
    }
    Offer& offer = offers_[id];
    grant.node_rank = offer.node_rank;
    // Send the grant once, and again if the candidate may have missed messages.
    if (offer.epoch != candidate->epoch) {
      offer.epoch = candidate->epoch;
      sender_->Post(candidate->address(), grant);
    }
  }
}

// A candidate is refused if its sizes differ from the job's, if the others train in a plain loop,
// or if no rank has been free for it for kFreeRankTimeout.
std::optional<Answer> RankAssignment::Refusal(absl::Time now) const {
  const MemberPosition& position = own_.position;
  const bool is_restartable = IsRestartable();
  for (const auto& [id, other] : membership_.all()) {
    const MemberPosition& theirs = other.position();
    if (!IsPresent(other) || other.status.has_finished) continue;
    // Rank 0's candidate will start the world, so its sizes count, too. In a restart the sizes of
    // the present holders stay.
    const bool sets_the_sizes = theirs.has_rank() || (theirs.node_rank == 0 && !is_restartable);
    if (sets_the_sizes && !SizesMatch(position, theirs)) {
      return Answer{.type = AnswerType::kRefused,
                    .text = absl::StrCat(other.status.name, " has --nnodes ", theirs.machines,
                                         " and --nproc-per-node ", theirs.ranks,
                                         ": give all machines the same")};
    }
  }
  // The wait lets machines that have failed together come back as one new world.
  if (now >= entered_at_ + kFailTogether && HasPlainLoop()) return TooLateToJoin();
  return now < rank_free_at_ + kFreeRankTimeout ? std::nullopt : WhyNoRankIsFree();
}

// Returns the refusal if all ranks are held, or the one that this machine asks for. Otherwise
// nothing.
std::optional<Answer> RankAssignment::WhyNoRankIsFree() const {
  const MemberPosition& position = own_.position;
  std::set<uint64_t> taken;
  for (const RemoteMember* holder : Holders()) {
    if (!holder->status.has_finished) taken.insert(holder->position().node_rank);
  }
  if (taken.size() == position.machines) {
    return Answer{.type = AnswerType::kExcluded,
                  .text = absl::StrCat("all ", position.machines,
                                       " machines of the job are there, so no rank is free. For "
                                       "more, start the job again with a higher --nnodes")};
  }
  if (!taken.contains(position.node_rank)) return std::nullopt;
  return Answer{.type = AnswerType::kRefused,
                .text = absl::StrCat("another machine has the node rank ", position.node_rank,
                                     ": give this one another --node-rank")};
}

// --- restarts ---

// Works out what a restart would make of the present machines that fit the sizes of `host`.
// `new_rank_0` is the candidate that would become rank 0, and null if the present holder keeps it.
// `missing` counts the ranks without a machine, and `saved_step` is the holders' newest checkpoint.
RankAssignment::NextWorld RankAssignment::PlanNextWorld(const MemberPosition& host) const {
  NextWorld next;
  std::set<uint64_t> requested_ranks;
  uint64_t without_request = 0;
  const auto add = [&](const MemberStatus& status) {
    if (!SizesMatch(status.position, host)) return;
    const uint64_t requested_rank = RequestedRankOf(status);
    if (requested_rank == kNone) {
      ++without_request;
    } else {
      requested_ranks.insert(requested_rank);
    }
    if (status.position.has_rank()) {
      next.is_rank_0_held |= requested_rank == 0;
      next.saved_step = std::max(next.saved_step, status.saved_step);
    } else if ((requested_rank == 0 || requested_rank == kNone) &&
               (next.new_rank_0 == nullptr ||
                OrderForRank0(status) < OrderForRank0(*next.new_rank_0))) {
      next.new_rank_0 = &status;
    }
  };
  add(own_);
  for (const auto& [id, other] : membership_.all()) {
    if (IsPresent(other)) add(other.status);
  }
  // A present holder of rank 0 yields only to a machine whose user has asked for that rank.
  if (next.is_rank_0_held && next.new_rank_0 != nullptr && RequestedRankOf(*next.new_rank_0) != 0)
    next.new_rank_0 = nullptr;
  next.missing = host.machines - std::min(host.machines, requested_ranks.size() + without_request);
  return next;
}

// Finds the machine whose sizes the next world takes: a holder, or else a candidate that asks for a
// rank. Between two worlds, the former holders are such candidates.
const MemberPosition* RankAssignment::FindHost() const {
  const MemberPosition* host = nullptr;
  for (const auto& [id, other] : membership_.all()) {
    const MemberPosition& theirs = other.position();
    if (!IsPresent(other) || !SizesMatch(own_.position, theirs)) continue;
    if (theirs.has_rank()) return &theirs;
    if (RequestedRankOf(other.status) != kNone && theirs.ranks != 0) host = &theirs;
  }
  return host;
}

// If the machine of rank 0 is lost, nobody would start the next world. The candidate with the best
// claim then volunteers for rank 0. It keeps its claim while the others restart, and yields only to
// a better one.
void RankAssignment::Volunteer(absl::Time now) {
  const MemberPosition* const host = FindHost();
  if (host == nullptr) return;
  MemberPosition& position = own_.position;
  const auto before = std::tuple(position.node_rank, position.ranks);
  if (RequestedRankOf(own_) == kNone) {
    const NextWorld next = PlanNextWorld(*host);
    if (next.is_rank_0_held) rank_0_held_at_ = now;
    // Wait a little first, because the machine of rank 0 may be about to enter.
    const bool is_due = now >= rank_0_held_at_ + kFailTogether &&
                        (host->has_rank() ? IsRestartable() : now >= entered_at_ + kFailTogether);
    own_.volunteers =
        next.new_rank_0 == &own_ && (own_.volunteers || (is_due && next.missing == 0));
    position.node_rank = own_.volunteers ? 0 : kNone;
  }
  // The founder of a world sets --nproc-per-node, so it must know the job's value.
  if (position.node_rank == 0) position.ranks = host->ranks;
  if (std::tuple(position.node_rank, position.ranks) != before)
    sender_->Announce(/*is_urgent=*/true);
}

// Whether all machines may leave this world now, to enter a new one. All holders must be known and
// able to leave, and the restart must give a full world. If rank 0 moves to another machine, that
// one must already ask for it, and needs a checkpoint, or the progress would be lost.
bool RankAssignment::MayRestart() const {
  const auto can_leave = [this](const MemberStatus& status) {
    return !status.hangs && !status.has_finished &&
           status.position.generation == own_.position.generation;
  };
  if (own_.loop != Loop::kRestartable || !can_leave(own_) || HasPlainLoop() ||
      !membership_.expected().empty() ||
      !std::ranges::all_of(Holders(), can_leave, &RemoteMember::status)) {
    return false;
  }
  const NextWorld next = PlanNextWorld(own_.position);
  if (next.missing != 0) return false;
  if (next.new_rank_0 == nullptr) return true;
  const bool keeps_progress = next.new_rank_0->saved_step > 0 || own_.saved_step == 0;
  return next.new_rank_0->position.node_rank == 0 && keeps_progress;
}

// Tells the user once why this candidate waits for a restart.
std::string RankAssignment::TakeNotice(absl::Time now) {
  const MemberPosition* const host = FindHost();
  if (host == nullptr || now < awaits_restart_since_ + kNoticeDelay) return "";
  const NextWorld next = PlanNextWorld(*host);
  const bool lacks_checkpoint = next.new_rank_0 != nullptr &&
                                next.new_rank_0->position.node_rank == 0 &&
                                next.new_rank_0->saved_step == 0 && next.saved_step > 0;
  // The user must act on this, so it is also said after another notice.
  if (lacks_checkpoint && !std::exchange(has_reported_checkpoint_, true)) {
    has_reported_wait_ = true;
    return absl::StrCat(next.new_rank_0 == &own_ ? "this machine" : next.new_rank_0->name,
                        " would be node rank 0, but lacks the script's checkpoint of step ",
                        next.saved_step,
                        ", so the others train on. Put its working folder with the checkpoint "
                        "back, and start its line again");
  }
  if (std::exchange(has_reported_wait_, true)) return "";
  if (next.missing != 0) {
    return absl::StrCat("this machine waits for ", next.missing, " more of the job's ",
                        host->machines,
                        " machines, because a restart needs all of them. The others train on");
  }
  return next.is_rank_0_held
             ? "this machine waits for the script's next checkpoint, from which all machines "
               "restart"
             : "this machine waits for the others to restart, because node rank 0 was lost";
}

}  // namespace weightmesh::collective
