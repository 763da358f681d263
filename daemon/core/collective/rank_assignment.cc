// Gives the machines of a `weightmesh run --ddp` job their node ranks, as torchrun's rendezvous
// does, but without a coordinator. Each machine runs this on the statuses that the others send it.
//
// A machine without a rank is a *candidate*, and one with a rank is a *holder*. The candidate with
// the best claim to rank 0 starts a *world* (one generation of the job) once enough machines wait.
// From then on the lowest holder that is able to (the *host*) grants the free ranks.
//
// What happens to a late candidate depends on the script's training loop. A *joinable* loop grants
// it a rank, and a *plain* one refuses it. With a *restartable* loop it waits until all machines
// restart from a checkpoint.
//
// A candidate's `node_rank` is the one that it asks for, or kNone. `count` counts the script's
// collectives.
//
// The owner calls Advance after every event, and Take for a host's Grant. While this machine is a
// candidate, it also polls Refusal and TakeNotice. own_ is this machine's status, which
// sender_->Announce sends to the others, and membership_ has theirs.
#include "daemon/core/collective/rank_assignment.h"

#include <algorithm>
#include <set>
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
// How long a world waits that could still get better. The first one waits as long as torchrun's
// last call. A restart only waits for a launcher to restart its script, and not even for that if
// the machine can join later.
constexpr absl::Duration kLastCall = absl::Seconds(30);
constexpr absl::Duration kLastCallOfRestart = absl::Seconds(5);
constexpr absl::Duration kLastCallOfJoinable = absl::Seconds(1);

}  // namespace

Answer TooLateToJoin() {
  return {.type = AnswerType::kExcluded,
          .text =
              "the others train on without this machine, because a script's own loop cannot be "
              "moved to their step. To use all machines again, run `weightmesh stop`, and start "
              "all of them with the script's own option to resume. With --max-restarts on all "
              "machines, they restart by themselves when one returns"};
}

Answer JoinAgain(std::string cause) {
  return {.type = AnswerType::kLost, .text = std::move(cause), .recovery = Recovery::kJoinAgain};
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

// A loop that does not keep going ends after a loss, so a late machine may get into the next world.
bool RankAssignment::HasPlainLoop() const {
  return std::ranges::any_of(RankHolders(membership_), [](const RemoteMember* other) {
    const MemberStatus& status = other->status;
    return status.loop == Loop::kPlain && status.keeps_going && !status.has_finished;
  });
}

bool RankAssignment::IsRestartable() const {
  return HasLoop(membership_, Loop::kRestartable) && !HasLoop(membership_, Loop::kPlain);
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
  WEIGHTMESH_INVARIANT(!position.has_rank() && grant.node_rank < host.machines);
  position.generation = host.generation;
  position.machines = host.machines;
  position.machines_min = host.machines_min;
  position.keeps_size = host.keeps_size;
  position.vacancies = host.vacancies;
  position.machines_needed = 0;
  position.node_rank = grant.node_rank;
  position.tenure = grant.tenure;
  // A late machine learns later at which step it begins. The others begin at the first one.
  position.first_barrier = grant.is_late ? kNone : 0;
  join_info = grant.join_info;  // opaque bytes from the host's script, for a late machine
  membership_.Expect(grant.present);
  sender_->Announce(/*is_urgent=*/true);
}

void RankAssignment::Take(const RemoteMember& from, const Grant& grant) {
  const MemberPosition& position = own_.position;
  if (position.has_rank() || !SizesMatch(position, from.position()) ||
      grant.node_rank >= from.position().machines)
    return;
  TakeRank(from.position(), grant);
}

// This machine starts a new world if it has the best claim to rank 0, and enough machines are
// there. Machines that have only joined do not start one by themselves, because they may just be
// cut off from the job.
bool RankAssignment::MayStartWorld(const NextWorld& next, absl::Time now) const {
  if (next.rank_0 != &own_ || next.present < next.needed || !next.has_known_machine) return false;
  if (next.present >= own_.position.machines_max && own_.position.node_rank == 0) return true;
  const bool job_may_train = std::ranges::any_of(membership_.all(), [](const auto& each) {
    const RemoteMember& other = each.second;
    return other.position().has_rank() && !other.status.has_left && !other.is_daemon_gone;
  });
  if (next.is_joinable) return now >= last_change_at_ + kLastCallOfJoinable;
  return next.is_restart ? now >= last_change_at_ + kLastCallOfRestart
                         : now >= last_change_at_ + kLastCall && !job_may_train;
}

void RankAssignment::AdvanceCandidate(absl::Time now) {
  MemberPosition& position = own_.position;
  // Refusal counts the time without a free rank, and TakeNotice that of waiting for a restart. Each
  // clock is reset while its condition does not hold.
  const bool is_free = !WhyNoRankIsFree().has_value();
  if (is_free) rank_free_at_ = now;
  bool has_world = false;
  bool is_restarting = false;  // with the machines of its own last world
  for (const RemoteMember* holder : RankHolders(membership_)) {
    if (holder->status.hangs && !holder->status.keeps_going) continue;  // its world has ended
    has_world = true;
    is_restarting |= holder->position().generation == position.last_generation;
  }
  if (!is_free || !IsRestartable() || is_restarting) awaits_restart_since_ = now;
  // Another side has gone on, so this one no longer has to wait for a quorum.
  if (has_world && !is_restarting && std::exchange(position.machines_needed, 0) != 0)
    sender_->Announce(/*is_urgent=*/true);
  if (has_world) {
    last_change_at_ = now;
    return;
  }
  const NextWorld next = PlanNextWorld(own_, membership_);
  // Machines that keep coming must not put the first start off, once it has enough.
  const bool is_last_call = !next.is_restart && last_present_ >= next.needed;
  if (std::exchange(last_present_, next.present) != next.present && !is_last_call)
    last_change_at_ = now;
  if (!MayStartWorld(next, now)) return;
  // The founder's own id names the new world, and an empty Grant gives it rank 0.
  TakeRank({.machines = next.machines,
            .machines_min = next.machines_min,
            .keeps_size = next.keeps_size ? 1U : 0U,
            .vacancies = next.vacancies,
            .generation = position.id},
           {});
}

// A candidate may start a world. A holder grants the free ranks if it is the host.
void RankAssignment::Advance(absl::Time now) {
  if (!own_.position.has_rank()) AdvanceCandidate(now);
  if (!own_.position.has_rank()) return;
  const std::vector<const RemoteMember*> candidates = Candidates();
  // In a restartable job nobody grants ranks, because candidates wait for the next world.
  const bool restarts = std::ranges::any_of(membership_.ranked(), [](const auto& each) {
    return each.second->status.loop == Loop::kRestartable;
  });
  if (candidates.empty() || own_.loop == Loop::kRestartable || restarts) return;
  if (own_.deals && MayRestart(own_, membership_)) return;  // this world is about to end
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
      return Answer{
          .type = AnswerType::kRefused,
          .text = absl::StrCat(other.status.name, " has --nnodes ",
                               theirs.is_elastic() ? absl::StrCat(theirs.machines_min, ":") : "",
                               theirs.machines_max, ": give all machines the same")};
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
  bool is_elastic = false;
  for (const RemoteMember* holder : RankHolders(membership_)) {
    // A silent machine may be the one that this one is to replace.
    if (Trains(holder->status) && membership_.Answers(*holder))
      taken.insert(holder->position().node_rank);
    is_elastic |= holder->position().is_elastic() || holder->position().keeps_size != 0;
  }
  if (taken.size() == position.machines_max) {
    return Answer{.type = AnswerType::kExcluded,
                  .text = absl::StrCat("all ", position.machines_max,
                                       " machines of the job are there, so no rank is free. For "
                                       "more, start the job again with a higher --nnodes")};
  }
  if (is_elastic || !taken.contains(position.node_rank)) return std::nullopt;
  return Answer{.type = AnswerType::kRefused,
                .text = absl::StrCat("another machine has the node rank ", position.node_rank,
                                     ": give this one another --node-rank")};
}

// Returns for the user why this candidate waits, but only once. Otherwise it returns an empty
// string.
std::string RankAssignment::TakeNotice(absl::Time now) {
  if (now >= rank_free_at_ + kNoticeDelay && !std::exchange(has_reported_full_, true)) {
    return absl::StrCat("this machine cannot train: ", WhyNoRankIsFree()->text, ". It waits for ",
                        absl::ToInt64Seconds(kFreeRankTimeout),
                        " s in case another one has just failed, and then exits");
  }
  if (now < awaits_restart_since_ + kNoticeDelay) return "";
  const NextWorld next = PlanNextWorld(own_, membership_);
  // The user must act on this, so it is also said after another notice.
  if (next.saved_step > 0 && next.stored_step == 0 &&
      !std::exchange(has_reported_checkpoint_, true)) {
    has_reported_wait_ = true;
    return absl::StrCat("no machine has the script's checkpoint of step ", next.saved_step,
                        ", so a restart would lose it. Bring back the working folder of the "
                        "machine that has written it");
  }
  if (std::exchange(has_reported_wait_, true)) return "";
  if (next.missing != 0) {
    return absl::StrCat("this machine waits for ", next.missing, " more, because a restart needs ",
                        next.needed, " machines");
  }
  const bool has_rank_0 =
      std::ranges::any_of(RankHolders(membership_), [this](const RemoteMember* each) {
        return each->position().node_rank == 0 && membership_.Answers(*each);
      });
  const bool has_loss =
      std::ranges::any_of(RankHolders(membership_), [this](const RemoteMember* each) {
        return !membership_.Answers(*each) || !Trains(each->status);
      });
  return has_rank_0 && !has_loss
             ? "this machine waits for the script's next checkpoint, from which all machines "
               "restart"
             : "this machine waits for the others to restart, because one was lost";
}

}  // namespace weightmesh::collective
