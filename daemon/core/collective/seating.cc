// The rules for seats, and the words of a refusal.
#include "daemon/core/collective/seating.h"

#include <algorithm>
#include <set>
#include <tuple>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh::collective {
namespace {

// Machines that fail together have all left within this time, and may begin a new world.
constexpr absl::Duration kFailTogether = absl::Seconds(8);
// By then the others have noticed that a seat's last holder is dead.
constexpr absl::Duration kFreeSeatAwaited = absl::Seconds(40);
// By then a candidate has heard of the other machines.
constexpr absl::Duration kNoticeDelay = absl::Seconds(3);

bool Fits(const Place& guest, const Place& host) {
  return guest.machines == host.machines && (guest.ranks == 0 || guest.ranks == host.ranks);
}

// The seat that a machine holds, or that its agent has asked for.
uint64_t WishOf(const SeatStatus& status) { return status.volunteers ? kNone : status.place.seat; }

// Of the candidates for seat 0, the lowest one gets it.
auto OrderForSeat0(const SeatStatus& status) {
  const uint64_t wish = WishOf(status);
  return std::tuple(wish, wish == 0 ? 0 : kNone - status.saved_step, status.place.id);
}

}  // namespace

Answer ClosedWorld() {
  return {.reply = Reply::kNoPlace,
          .text =
              "the others train on without this machine, because a script's own loop cannot be "
              "moved to their step. To use all machines again, run `weightmesh stop`, and start "
              "all of them with the script's own option to resume. With --max-restarts on all "
              "machines, they restart by themselves when one returns"};
}

std::vector<const Other*> Seating::Candidates() const {
  std::vector<const Other*> found;
  for (const auto& [id, other] : roster_.all()) {
    if (other.epoch != 0 && !other.place().is_seated() && Fits(other.place(), own_.place)) {
      found.push_back(&other);
    }
  }
  return found;
}

std::vector<const Other*> Seating::Holders() const {
  std::vector<const Other*> found;
  for (const auto& [id, other] : roster_.all()) {
    if (other.epoch != 0 && other.place().is_seated()) found.push_back(&other);
  }
  return found;
}

size_t Seating::Count() const {
  return 1 + std::ranges::count_if(roster_.all(),
                                   [](const auto& each) { return each.second.epoch != 0; });
}

bool Seating::HasLoop(Loop loop) const {
  return std::ranges::any_of(Holders(), [loop](const Other* other) {
    return other->status.loop == loop && !other->status.has_finished;
  });
}

bool Seating::IsClosed() const { return HasLoop(Loop::kPlain); }

bool Seating::IsRestartable() const { return HasLoop(Loop::kRestartable) && !IsClosed(); }

bool Seating::IsLoading() const {
  return std::ranges::any_of(Holders(), [](const Other* other) {
    const SeatStatus& status = other->status;
    return status.loop == Loop::kNotBegun && status.place.count > 0 && !status.has_finished;
  });
}

void Seating::Sit(const Place& host, const Grant& grant) {
  Place& place = own_.place;
  place.generation = host.generation;
  place.ranks = host.ranks;
  place.seat = grant.seat;
  place.tenure = grant.tenure;
  place.first_gate = grant.is_late ? kNone : 0;
  own_.volunteers = false;
  memo = grant.memo;
  roster_.Expect(grant.present);
  courier_->Announce(/*is_urgent=*/true);
}

void Seating::Take(const Other& from, const Grant& grant) {
  const Place& place = own_.place;
  if (place.is_seated() || !Fits(place, from.place()) || grant.seat >= place.machines) return;
  Sit(from.place(), grant);
}

void Seating::Advance(absl::Time now) {
  const Place& place = own_.place;
  if (!place.is_seated()) {
    Volunteer(now);
    const bool is_free = !WhyNoSeatIsFree().has_value();
    if (is_free) seat_free_at_ = now;
    if (!is_free || !IsRestartable()) awaits_restart_since_ = now;
  }
  const std::vector<const Other*> candidates = Candidates();
  if (!place.is_seated()) {
    const auto goes_first = [&](const Other* other) {
      return other->place().seat == 0 && other->place().id < place.id;
    };
    if (place.seat != 0 || candidates.size() + 1 < place.machines || !Holders().empty() ||
        std::ranges::any_of(candidates, goes_first)) {
      return;
    }
    Sit({.ranks = place.ranks, .generation = place.id}, {});
  }
  const auto can_host = [](const SeatStatus& status) {
    const bool is_early = status.place.count == 0 && status.place.first_gate == 0;
    return !status.has_finished && (is_early || status.loop == Loop::kMovable);
  };
  const auto is_lower_host = [&](const auto& each) {
    return each.first < place.seat && can_host(each.second->status);
  };
  if (!candidates.empty() && can_host(own_) && own_.loop != Loop::kRestartable &&
      !IsRestartable() && std::ranges::none_of(roster_.seated(), is_lower_host)) {
    GiveSeats(candidates);
  }
}

void Seating::GiveSeats(std::vector<const Other*> candidates) {
  const Place& place = own_.place;
  Grant grant{.tenure = place.tenure + 1, .is_late = own_.loop == Loop::kMovable, .memo = memo};
  for (const auto& [id, other] : roster_.all()) {
    grant.tenure = std::max(grant.tenure, other.place().tenure + 1);
  }
  std::set<uint32_t> taken = roster_.expected();
  taken.insert(place.seat);
  for (const auto& [seat, other] : roster_.seated()) taken.insert(seat);
  grant.present.assign(taken.begin(), taken.end());
  std::erase_if(offers_, [&](const auto& offer) {
    return std::ranges::none_of(candidates,
                                [&](const Other* each) { return each->place().id == offer.first; });
  });
  for (const auto& [id, offer] : offers_) taken.insert(offer.seat);

  // Wishes come first. Seat 0 goes last, because users look for the script's files on its machine.
  std::ranges::stable_sort(candidates, {}, [](const Other* each) { return each->place().seat; });
  uint64_t next = 1;
  for (const Other* candidate : candidates) {
    const uint64_t id = candidate->place().id;
    if (!offers_.contains(id)) {
      while (taken.contains(next)) ++next;
      uint64_t seat = candidate->place().seat;
      if (seat == kNone) seat = next < place.machines ? next : grant.is_late ? 0 : kNone;
      if (seat == kNone || !taken.insert(seat).second) continue;
      offers_[id].seat = seat;
    }
    Offer& offer = offers_[id];
    grant.seat = offer.seat;
    if (std::exchange(offer.epoch, candidate->epoch) != candidate->epoch) {
      courier_->Post(candidate->address(), grant);
    }
  }
}

std::optional<Answer> Seating::Refusal(absl::Time now) const {
  const Place& place = own_.place;
  const bool is_restartable = IsRestartable();
  for (const auto& [id, other] : roster_.all()) {
    const Place& theirs = other.place();
    if (other.epoch == 0 || other.status.has_finished) continue;
    if ((theirs.is_seated() || (theirs.seat == 0 && !is_restartable)) && !Fits(place, theirs)) {
      return Answer{.reply = Reply::kRefused,
                    .text = absl::StrCat(other.status.name, " has --nnodes ", theirs.machines,
                                         " and --nproc-per-node ", theirs.ranks,
                                         ": give all machines the same")};
    }
  }
  if (now >= entered_at_ + kFailTogether && IsClosed()) return ClosedWorld();
  return now < seat_free_at_ + kFreeSeatAwaited ? std::nullopt : WhyNoSeatIsFree();
}

std::optional<Answer> Seating::WhyNoSeatIsFree() const {
  const Place& place = own_.place;
  std::set<uint64_t> taken;
  for (const Other* holder : Holders()) {
    if (!holder->status.has_finished) taken.insert(holder->place().seat);
  }
  if (taken.size() == place.machines) {
    return Answer{.reply = Reply::kNoPlace,
                  .text = absl::StrCat("all ", place.machines,
                                       " machines of the job are there, so no rank is free. For "
                                       "more, start the job again with a higher --nnodes")};
  }
  if (!taken.contains(place.seat)) return std::nullopt;
  return Answer{.reply = Reply::kRefused,
                .text = absl::StrCat("another machine has the node rank ", place.seat,
                                     ": give this one another --node-rank")};
}

// --- restarts ---

Seating::NextWorld Seating::PlanNextWorld(const Place& host) const {
  NextWorld next;
  std::set<uint64_t> wished;
  uint64_t without_wish = 0;
  const auto add = [&](const SeatStatus& status) {
    if (!Fits(status.place, host)) return;
    const uint64_t wish = WishOf(status);
    if (wish == kNone) {
      ++without_wish;
    } else {
      wished.insert(wish);
    }
    if (status.place.is_seated()) {
      next.is_seat_0_held |= wish == 0;
      next.saved_step = std::max(next.saved_step, status.saved_step);
    } else if ((wish == 0 || wish == kNone) &&
               (next.first == nullptr || OrderForSeat0(status) < OrderForSeat0(*next.first))) {
      next.first = &status;
    }
  };
  add(own_);
  for (const auto& [id, other] : roster_.all()) {
    if (other.epoch != 0) add(other.status);
  }
  if (next.is_seat_0_held && next.first != nullptr && WishOf(*next.first) != 0)
    next.first = nullptr;
  next.missing = host.machines - std::min(host.machines, wished.size() + without_wish);
  return next;
}

// Between two worlds the former holders are candidates with wishes.
const Place* Seating::FindHost() const {
  const Place* host = nullptr;
  for (const auto& [id, other] : roster_.all()) {
    const Place& theirs = other.place();
    if (other.epoch == 0 || !Fits(own_.place, theirs)) continue;
    if (theirs.is_seated()) return &theirs;
    if (WishOf(other.status) != kNone && theirs.ranks != 0) host = &theirs;
  }
  return host;
}

// A volunteer keeps its wish while the others change over, and yields only to a better claim.
void Seating::Volunteer(absl::Time now) {
  const Place* const host = FindHost();
  if (host == nullptr) return;
  Place& place = own_.place;
  const auto before = std::tuple(place.seat, place.ranks);
  if (WishOf(own_) == kNone) {
    const NextWorld next = PlanNextWorld(*host);
    if (next.is_seat_0_held) seat_0_held_at_ = now;
    // The machine of seat 0 may be about to enter.
    const bool is_due = now >= seat_0_held_at_ + kFailTogether &&
                        (host->is_seated() ? IsRestartable() : now >= entered_at_ + kFailTogether);
    own_.volunteers = next.first == &own_ && (own_.volunteers || (is_due && next.missing == 0));
    place.seat = own_.volunteers ? 0 : kNone;
  }
  if (place.seat == 0) place.ranks = host->ranks;
  if (std::tuple(place.seat, place.ranks) != before) courier_->Announce(/*is_urgent=*/true);
}

bool Seating::MayRestart() const {
  const auto can_leave = [this](const SeatStatus& status) {
    return !status.hangs && !status.has_finished &&
           status.place.generation == own_.place.generation;
  };
  if (own_.loop != Loop::kRestartable || !can_leave(own_) || IsClosed() ||
      !roster_.expected().empty() || !std::ranges::all_of(Holders(), can_leave, &Other::status)) {
    return false;
  }
  const NextWorld next = PlanNextWorld(own_.place);
  if (next.missing != 0) return false;
  return next.first == nullptr ||
         (next.first->place.seat == 0 && (next.first->saved_step > 0 || own_.saved_step == 0));
}

std::string Seating::TakeNotice(absl::Time now) {
  const Place* const host = FindHost();
  if (host == nullptr || now < awaits_restart_since_ + kNoticeDelay) return "";
  const NextWorld next = PlanNextWorld(*host);
  const bool lacks_checkpoint = next.first != nullptr && next.first->place.seat == 0 &&
                                next.first->saved_step == 0 && next.saved_step > 0;
  // The user must act on this, so it is also said after another notice.
  if (lacks_checkpoint && !std::exchange(has_named_checkpoint_, true)) {
    has_named_wait_ = true;
    return absl::StrCat(next.first == &own_ ? "this machine" : next.first->name,
                        " would be node rank 0, but lacks the script's checkpoint of step ",
                        next.saved_step,
                        ", so the others train on. Put its working folder with the checkpoint "
                        "back, and start its line again");
  }
  if (std::exchange(has_named_wait_, true)) return "";
  if (next.missing != 0) {
    return absl::StrCat("this machine waits for ", next.missing, " more of the job's ",
                        host->machines,
                        " machines, because a restart needs all of them. The others train on");
  }
  return next.is_seat_0_held
             ? "this machine waits for the script's next checkpoint, from which all machines "
               "restart"
             : "this machine waits for the others to restart, because node rank 0 was lost";
}

}  // namespace weightmesh::collective
