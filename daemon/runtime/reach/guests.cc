// Serves the daemons that cannot be dialed, as behind NAT. Such a *guest* keeps a long-polling call
// open here, its *wait*. To reach it, this daemon *parks* a *tunnel*, a stream that carries a whole
// gRPC connection and so far has only its near end. The wait then returns a random *ticket*. The
// guest dials in with it, and *takes up* the tunnel as its far end.
//
// Timeouts are checked once a second, and only while there is a guest.
#include "daemon/runtime/reach/guests.h"

#include <algorithm>
#include <utility>

#include "daemon/runtime/loop/random.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kGuestTick = absl::Seconds(1);
// A parked tunnel is dropped after this time, for which a gRPC channel waits for its connection.
constexpr absl::Duration kParkedMax = absl::Seconds(7);

}  // namespace

void Guests::Wait(absl::Time now, const Callee& callee, Done done) {
  Guest& guest = guests_[callee];
  if (guest.done) guest.done(absl::AbortedError("a newer call of this node waits here"));
  guest.done = std::move(done);
  // One tick early, so that the answer is never later than kTunnelWait.
  guest.answer_at = now + kTunnelWait - kGuestTick;
  next_tick_ = std::min(next_tick_, now + kGuestTick);
  if (!guest.unsent.empty()) Answer(callee, &guest, /*needless=*/false);
}

void Guests::Dismiss(const Callee& callee) {
  const auto found = guests_.find(callee);
  if (found != guests_.end()) Answer(callee, &found->second, /*needless=*/true);
}

// Ends the guest's open wait with the tickets that it has not had yet. `needless` tells it not to
// wait again.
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

// Drops the tunnels that were not taken up in time, and answers the waits that are due.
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
