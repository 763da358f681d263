// Keeps the long-polling calls of daemons that cannot be dialed, and the tunnels that wait for them
// to dial in (guests.h). Timeouts are checked once a second, and only while there is such a guest.
#include "daemon/runtime/reach/guests.h"

#include <algorithm>
#include <utility>

#include "daemon/runtime/loop/random.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kGuestTick = absl::Seconds(1);
// As long as a channel waits for its connection.
constexpr absl::Duration kParkedMax = absl::Seconds(7);

}  // namespace

void Guests::Wait(absl::Time now, const Callee& callee, Done done) {
  Guest& guest = guests_[callee];
  if (guest.done) guest.done(absl::AbortedError("a newer call of this node waits here"));
  guest.done = std::move(done);
  guest.answer_at = now + kTunnelWait - kGuestTick;
  next_tick_ = std::min(next_tick_, now + kGuestTick);
  if (!guest.unsent.empty()) Answer(callee, &guest, /*needless=*/false);
}

void Guests::Dismiss(const Callee& callee) {
  const auto found = guests_.find(callee);
  if (found != guests_.end()) Answer(callee, &found->second, /*needless=*/true);
}

void Guests::Answer(const Callee& callee, Guest* guest, bool needless) {
  if (!guest->done) return;
  std::exchange(guest->done, nullptr)(TunnelTickets{std::exchange(guest->unsent, {}), needless});
  on_wait_ended_(callee);
}

void Guests::Park(absl::Time now, const Callee& callee, Splicer::Tunnel tunnel, bool bulk) {
  Guest& guest = guests_[callee];
  next_tick_ = std::min(next_tick_, now + kGuestTick);
  if (guest.parked.size() >= kTicketsMax) return;
  const uint64_t ticket = RandomBits();
  guest.parked[ticket] = Parked{std::move(tunnel), now + kParkedMax};
  guest.unsent.push_back({ticket, bulk});
  Answer(callee, &guest, /*needless=*/false);
}

std::optional<Splicer::Tunnel> Guests::TakeUp(const Callee& callee, uint64_t ticket) {
  const auto guest = guests_.find(callee);
  if (guest == guests_.end()) return std::nullopt;
  auto parked = guest->second.parked.extract(ticket);
  if (parked.empty()) return std::nullopt;
  return std::move(parked.mapped().tunnel);
}

void Guests::Tick(absl::Time now) {
  if (now < next_tick_) return;
  for (auto& [callee, guest] : guests_) {
    auto& parked = guest.parked;
    std::erase_if(parked, [now](const auto& one) { return now >= one.second.until; });
    std::erase_if(guest.unsent, [&parked](const auto& one) { return !parked.contains(one.id); });
    if (now >= guest.answer_at) Answer(callee, &guest, /*needless=*/false);
  }
  std::erase_if(guests_,
                [](const auto& one) { return !one.second.done && one.second.parked.empty(); });
  next_tick_ = guests_.empty() ? absl::InfiniteFuture() : now + kGuestTick;
}

absl::Time Guests::next_deadline() const { return next_tick_; }

}  // namespace weightmesh
