// Guests: serves the daemons that cannot be dialed, as behind NAT. Such a *guest* keeps a
// long-polling call open here, its *wait*. To reach it, this daemon *parks* a *tunnel*, a stream
// that carries a whole gRPC connection and so far has only its near end. The wait then returns a
// *ticket*, and the guest dials in with it to become the far end. Used on the event loop's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/convert/pipe_handler.h"
#include "daemon/core/paths/routes.h"
#include "daemon/runtime/reach/splicer.h"

namespace weightmesh {

class Guests {
 public:
  using Done = std::function<void(absl::StatusOr<TunnelTickets>)>;

  // `on_wait_ended` is called whenever a guest's call has got its answer.
  explicit Guests(std::function<void(const Callee&)> on_wait_ended)
      : on_wait_ended_(std::move(on_wait_ended)) {}

  // Takes a guest's call, in place of its earlier one. Answers it when a tunnel is parked for the
  // guest, or after kTunnelWait.
  void Wait(absl::Time now, const Callee& guest, Done done);
  // Ends the guest's open wait, if any, and tells it that it need not wait again.
  void Dismiss(const Callee& guest);

  // Parks a tunnel, and sends the guest its ticket. The tunnel is dropped if the guest has too
  // many, or does not come. `bulk`: it is for weights, and not for calls.
  void Park(absl::Time now, const Callee& guest, Splicer::Tunnel tunnel, bool bulk);
  // The guest has dialed in. Returns the tunnel of that ticket, or none if it is not this guest's.
  std::optional<Splicer::Tunnel> TakeUp(const Callee& guest, uint64_t ticket);

  // Checks the timeouts. Call it at next_deadline().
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
    Done done;                                  // null: it has no open call
    absl::Time answer_at;                       // at the latest
    std::map<uint64_t, Parked> parked;          // by ticket
    std::vector<TunnelTickets::Ticket> unsent;  // for its next call
  };

  void Answer(const Callee& callee, Guest* guest, bool needless);

  const std::function<void(const Callee&)> on_wait_ended_;
  std::map<Callee, Guest> guests_;
  absl::Time next_tick_ = absl::InfiniteFuture();
};

}  // namespace weightmesh
