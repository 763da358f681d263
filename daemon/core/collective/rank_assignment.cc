// Gives the machines of a `weightmesh run --ddp` job their node ranks, as torchrun's rendezvous
// does, but without a coordinator. Each machine runs this on the statuses that the others send it.
//
// A machine without a rank is a *candidate*, and one with a rank is a *holder*. The candidate that
// asks for rank 0 starts a *world* (one generation of the job) once enough machines wait. From then
// on the lowest holder that is able to (the *host*) grants the free ranks.
//
// What happens to a late candidate depends on the script's training loop. A *joinable* loop grants
// it a rank, and a *plain* one refuses it. With a *restartable* loop it waits until all machines
// restart from a checkpoint.
//
// In a position, `machines` is --nnodes and `ranks` is --nproc-per-node. A candidate's `node_rank`
// is the one that it asks for, or kNone. `count` counts the script's collectives. `machines` and
// `ranks` are the *sizes*, which must match on all machines.
//
// The owner calls Advance after every event, and Take for a host's Grant. While this machine is a
// candidate, it also polls Refusal and TakeNotice. own_ is this machine's status, which
// sender_->Announce sends to the others, and membership_ has theirs.
#include "daemon/core/collective/rank_assignment.h"

#include <algorithm>
#include <set>
#include <tuple>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/collective/member_queries.h"
#include "daemon/core/collective/restart_plan.h"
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
    if (other.is_present() && !other.position().has_rank() &&
        SizesMatch(other.position(), own_.position)) {
      found.push_back(&other);
    }
  }
  return found;
}

// The present machines with or without a rank, including this one.
size_t RankAssignment::Count() const {
  return 1 + std::ranges::count_if(membership_.all(),
                                   [](const auto& each) { return each.second.is_present(); });
}

bool RankAssignment::HasPlainLoop() const { return HasLoop(membership_, Loop::kPlain); }

bool RankAssignment::IsRestartable() const {
  return HasLoop(membership_, Loop::kRestartable) && !HasPlainLoop();
}

// Whether another machine has passed init_process_group, and has not begun its training loop.
bool RankAssignment::IsLoading() const {
  return std::ranges::any_of(RankHolders(membership_), [](const RemoteMember* other) {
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

// This machine starts a new world if it asks for rank 0, all machines are there, and none has a
// rank. Of several that ask for rank 0, the lowest id does.
bool RankAssignment::MayStartWorld(const std::vector<const RemoteMember*>& candidates) const {
  const MemberPosition& position = own_.position;
  const auto goes_first = [&](const RemoteMember* other) {
    return other->position().node_rank == 0 && other->position().id < position.id;
  };
  return position.node_rank == 0 && candidates.size() + 1 >= position.machines &&
         RankHolders(membership_).empty() && std::ranges::none_of(candidates, goes_first);
}

// A candidate may volunteer for rank 0, and may start a world. A holder grants the free ranks if it
// is the host.
void RankAssignment::Advance(absl::Time now) {
  const MemberPosition& position = own_.position;
  if (!position.has_rank()) {
    Volunteer(now);
    // Refusal counts the time without a free rank, and TakeNotice that of waiting for a restart.
    // Each clock is reset while its condition does not hold.
    const bool is_free = !WhyNoRankIsFree().has_value();
    if (is_free) rank_free_at_ = now;
    if (!is_free || !IsRestartable()) awaits_restart_since_ = now;
  }
  const std::vector<const RemoteMember*> candidates = Candidates();
  if (!position.has_rank()) {
    if (!MayStartWorld(candidates)) return;
    // The founder's own id names the new world, and an empty Grant gives it rank 0.
    TakeRank({.ranks = position.ranks, .generation = position.id}, {});
  }
  // In a restartable job nobody grants ranks, because candidates wait for the next world.
  if (candidates.empty() || own_.loop == Loop::kRestartable || IsRestartable()) return;
  if (granter_.IsInCharge()) granter_.GrantRanks(candidates, join_info);
}

// A candidate is refused if its sizes differ from the job's, if the others train in a plain loop,
// or if no rank has been free for it for kFreeRankTimeout.
std::optional<Answer> RankAssignment::Refusal(absl::Time now) const {
  const MemberPosition& position = own_.position;
  const bool is_restartable = IsRestartable();
  for (const auto& [id, other] : membership_.all()) {
    const MemberPosition& theirs = other.position();
    if (!other.is_present() || other.status.has_finished) continue;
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
  for (const RemoteMember* holder : RankHolders(membership_)) {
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

// If the machine of rank 0 is lost, nobody would start the next world. The candidate with the best
// claim then volunteers for rank 0. It keeps its claim while the others restart, and yields only to
// a better one.
void RankAssignment::Volunteer(absl::Time now) {
  // The position of the machine whose sizes the next world takes, which may be a candidate.
  const MemberPosition* const sizes = FindHost(own_, membership_);
  if (sizes == nullptr) return;
  MemberPosition& position = own_.position;
  const auto before = std::tuple(position.node_rank, position.ranks);
  if (RequestedRankOf(own_) == kNone) {  // the user has left this machine's rank open
    const NextWorld next = PlanNextWorld(own_, membership_, *sizes);
    if (next.is_rank_0_held) rank_0_held_at_ = now;
    // Wait a little first, because the machine of rank 0 may be about to enter.
    const bool is_rank_0_lost = now >= rank_0_held_at_ + kFailTogether;
    // A running world must be able to restart. Without one, all candidates get time to enter.
    const bool world_may_begin =
        sizes->has_rank() ? IsRestartable() : now >= entered_at_ + kFailTogether;
    const bool may_begin_claim = is_rank_0_lost && world_may_begin && next.missing == 0;
    const bool has_best_claim = next.new_rank_0 == &own_;
    own_.volunteers = has_best_claim && (own_.volunteers || may_begin_claim);
    position.node_rank = own_.volunteers ? 0 : kNone;
  }
  // The founder of a world sets --nproc-per-node, so it must know the job's value.
  if (position.node_rank == 0) position.ranks = sizes->ranks;
  if (std::tuple(position.node_rank, position.ranks) != before)
    sender_->Announce(/*is_urgent=*/true);
}

// Returns for the user why this candidate waits for a restart, but only once. Otherwise it returns
// an empty string.
std::string RankAssignment::TakeNotice(absl::Time now) {
  const MemberPosition* const sizes = FindHost(own_, membership_);
  if (sizes == nullptr || now < awaits_restart_since_ + kNoticeDelay) return "";
  const NextWorld next = PlanNextWorld(own_, membership_, *sizes);
  // Scripts keep their checkpoints on the machine of rank 0. The others do not restart if the
  // candidate for that rank has none (saved_step is 0), while they have one.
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
                        sizes->machines,
                        " machines, because a restart needs all of them. The others train on");
  }
  return next.is_rank_0_held
             ? "this machine waits for the script's next checkpoint, from which all machines "
               "restart"
             : "this machine waits for the others to restart, because node rank 0 was lost";
}

}  // namespace weightmesh::collective
