// The rules for seats, and the words of a refusal.
#include "daemon/core/collective/seating.h"

#include <algorithm>
#include <set>

#include "absl/strings/str_cat.h"

namespace weightmesh::collective {
namespace {

// Machines that fail together have all left within this time, and may begin a new world.
constexpr absl::Duration kFailTogether = absl::Seconds(8);
// By then the others have noticed that a seat's last holder is dead.
constexpr absl::Duration kFreeSeatAwaited = absl::Seconds(40);

bool Fits(const Place& guest, const Place& host) {
  return guest.machines == host.machines && (guest.ranks == 0 || guest.ranks == host.ranks);
}

}  // namespace

Answer ClosedWorld() {
  return {.reply = Reply::kNoPlace,
          .text =
              "the others train on without this machine, because a script's own loop cannot be "
              "moved to their step. To use all machines again, run `weightmesh stop`, and start "
              "all of them with the script's own option to resume"};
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

bool Seating::IsClosed() const {
  return std::ranges::any_of(Holders(), [](const Other* other) {
    return other->status.loop == Loop::kPlain && !other->status.has_finished;
  });
}

void Seating::Sit(const Place& host, const Grant& grant) {
  Place& place = own_.place;
  place.generation = host.generation;
  place.ranks = host.ranks;
  place.seat = grant.seat;
  place.tenure = grant.tenure;
  place.first_gate = grant.is_late ? kNone : 0;
  memo = grant.memo;
  roster_.Expect(grant.present);
  courier_->Announce(/*is_urgent=*/true);
}

void Seating::Take(const Other& from, const Grant& grant) {
  const Place& place = own_.place;
  if (place.is_seated() || !Fits(place, from.place()) || grant.seat >= place.machines) return;
  Sit(from.place(), grant);
}

void Seating::Advance() {
  const Place& place = own_.place;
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
  if (!candidates.empty() && can_host(own_) &&
      std::ranges::none_of(roster_.seated(), is_lower_host)) {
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

std::optional<Answer> Seating::Refusal(absl::Duration waited) const {
  const Place& place = own_.place;
  std::set<uint64_t> taken;
  for (const auto& [id, other] : roster_.all()) {
    const Place& theirs = other.place();
    if (other.epoch == 0 || other.status.has_finished) continue;
    if (theirs.is_seated()) taken.insert(theirs.seat);
    if ((theirs.is_seated() || theirs.seat == 0) && !Fits(place, theirs)) {
      return Answer{.reply = Reply::kRefused,
                    .text = absl::StrCat(other.status.name, " has --nnodes ", theirs.machines,
                                         " and --nproc-per-node ", theirs.ranks,
                                         ": give all machines the same")};
    }
  }
  if (waited >= kFailTogether && IsClosed()) return ClosedWorld();
  if (waited < kFreeSeatAwaited) return std::nullopt;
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

}  // namespace weightmesh::collective
