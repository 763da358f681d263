// A new seat greets all daemons, and the seats there answer with their status.
#include "daemon/core/collective/roster.h"

#include <algorithm>
#include <tuple>

namespace weightmesh::collective {
namespace {

constexpr size_t kOthersMax = 4 * kMachinesMax;
constexpr absl::Duration kExpectedFor = absl::Seconds(30);
constexpr absl::Duration kAbsentKept = absl::Minutes(5);

auto NewsOf(const SeatStatus& status) {
  return std::tuple(status.place.connections, status.version);
}
auto ClaimOf(const Place& place) { return std::tuple(place.tenure, place.id); }

}  // namespace

const Other* Roster::Hear(const Letter& letter) {
  const Place& place = letter.status.place;
  if (others_.size() >= kOthersMax && !others_.contains(place.id)) return nullptr;
  Other& other = others_[place.id];
  const auto listed = [&other] { return std::tuple(other.epoch, other.place().generation); };
  const auto before = listed();
  if (NewsOf(letter.status) >= NewsOf(other.status)) {
    if (place.connections != other.place().connections) SetPresent(other, false);
    other.status = letter.status;
    other.node = letter.self.node_id;
    other.session = letter.self.session;
    other.answered_at = context_->now();
    // The sender of a greeting may have forgotten this seat.
    if (letter.to == 0) SetPresent(other, false);
    SetPresent(other, !other.status.has_left);
  }
  if (listed() != before) ListSeats();
  return &other;
}

void Roster::SetPresent(Other& other, bool is_present) {
  if (is_present == (other.epoch != 0)) return;
  other.epoch = is_present ? ++last_epoch_ : 0;
  is_present ? courier_->Open(other.address()) : courier_->Close(other.address());
}

void Roster::Tick() {
  const absl::Time now = context_->now();
  for (auto& [id, other] : others_) {
    if (other.status.has_left) continue;
    if (context_->mesh().Answers(other.node, other.session)) other.answered_at = now;
    SetPresent(other, now < other.answered_at + kAbsentAfter);
  }
  std::erase_if(others_,
                [now](const auto& entry) { return now > entry.second.answered_at + kAbsentKept; });
  if (now > expected_until_) expected_.clear();
  ListSeats();
  if (!own_.has_left) Greet();
}

void Roster::Greet() {
  for (auto each = greeted_.begin(); each != greeted_.end();) {
    const Peer* const peer = context_->mesh().Find(each->first);
    const bool is_lost = peer == nullptr || peer->info.session != each->second ||
                         (peer->silent() && context_->now() > peer->silence->since + kAbsentAfter);
    if (is_lost) courier_->Close({each->first, 0});
    each = is_lost ? greeted_.erase(each) : std::next(each);
  }
  for (const auto& [node, peer] : context_->mesh().peers()) {
    if (!peer.silent() && greeted_.emplace(node, peer.info.session).second)
      courier_->Open({node, 0});
  }
  const Address here(context_->self().node_id, 0);
  if (!courier_->IsOpen(here)) courier_->Open(here);
}

void Roster::Expect(const std::vector<uint32_t>& seats) {
  expected_ = {seats.begin(), seats.end()};
  expected_.erase(own_.place.seat);
  expected_until_ = context_->now() + kExpectedFor;
  ListSeats();
}

void Roster::ListSeats() {
  seated_.clear();
  const Place& own = own_.place;
  for (const auto& [id, other] : others_) {
    const Place& place = other.place();
    if (!own.is_seated() || place.generation != own.generation) continue;
    expected_.erase(place.seat);
    if (other.epoch == 0 || place.machines != own.machines) continue;
    if (place.seat == own.seat) {
      is_replaced_ |= ClaimOf(place) > ClaimOf(own);
      continue;
    }
    const Other*& holder = seated_[place.seat];
    if (holder == nullptr || ClaimOf(place) > ClaimOf(holder->place())) holder = &other;
  }
}

bool Roster::MayReturn(uint64_t seat, absl::Duration time) const {
  return seat != kNone && std::ranges::any_of(others_, [&](const auto& entry) {
           const Other& other = entry.second;
           return other.place().generation == own_.place.generation && other.place().seat == seat &&
                  other.epoch == 0 && !other.status.has_left &&
                  context_->now() < other.answered_at + time;
         });
}

}  // namespace weightmesh::collective
