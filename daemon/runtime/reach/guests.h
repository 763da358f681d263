// Guests: serves the daemons that cannot be dialed, as behind NAT. Such a *guest* keeps a
// long-polling call open here. When a tunnel to it is needed, that call returns a ticket, and the
// guest dials in with it. Executor's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/peer/pipe_handler.h"
#include "daemon/core/paths/routes.h"
#include "daemon/runtime/reach/splicer.h"

namespace weightmesh {

class Guests {
 public:
  using Done = std::function<void(absl::StatusOr<TunnelTickets>)>;

  // `on_wait_ended` is called whenever a guest's call has got its answer.
  explicit Guests(std::function<void(const Callee&)> on_wait_ended)
      : on_wait_ended_(std::move(on_wait_ended)) {}

  // Answers when a tunnel waits for the guest, or after kTunnelWait. Replaces its earlier call.
  void Wait(absl::Time now, const Callee& guest, Done done);
  // Ends the guest's open wait, if any, as needless.
  void Dismiss(const Callee& guest);

  // Keeps a tunnel that has only its first end, and notifies the guest. Drops it if the guest has
  // too many, or does not come.
  void Park(absl::Time now, const Callee& guest, Splicer::Tunnel tunnel, bool bulk);
  // The tunnel of that ticket; none if it is not this guest's.
  std::optional<Splicer::Tunnel> TakeUp(const Callee& guest, uint64_t ticket);

  void Tick(absl::Time now);
  absl::Time next_deadline() const;
  // Ends all calls, and drops all tunnels.
  void Clear() { guests_.clear(); }

 private:
  struct Parked {
    Splicer::Tunnel tunnel;
    absl::Time until;
  };
  struct Guest {
    Done done;  // null: it has no open call
    absl::Time answer_at;
    std::map<uint64_t, Parked> parked;  // by ticket
    std::vector<TunnelTickets::Ticket> unsent;
  };

  void Answer(const Callee& callee, Guest* guest, bool needless);

  const std::function<void(const Callee&)> on_wait_ended_;
  std::map<Callee, Guest> guests_;
  absl::Time next_tick_ = absl::InfiniteFuture();
};

}  // namespace weightmesh
