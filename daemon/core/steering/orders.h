// Orders: the recent checkpoints, stops and undrains that operators have asked of the mesh. Pure.
//
// Each sync carries all of them with their ages, so every daemon passes them on, and clocks need
// not agree. An order concerns only what existed when it was given. So it cannot stop a run that
// has resumed, and a repeated message changes nothing.
#pragma once

#include <map>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/messages/steering.h"

namespace weightmesh {

// For so long an order is passed on. It still reaches a daemon that was cut off meanwhile.
constexpr absl::Duration kOrderSpreads = absl::Minutes(10);

// The name of a run as its trainers have given it: the shards of FSDP2 add "#0", "#1", ….
absl::string_view WithoutShard(absl::string_view run_id);

class Orders {
 public:
  struct Entry {
    Order order;  // its age is that at the arrival
    absl::Time given_at;

    // The times for which an order is passed on and kept count from here.
    absl::Time renewed_at() const { return given_at + order.prolonged; }
  };

  // Returns whether the order is new. Of more than kOrdersMax the oldest is dropped.
  bool Add(absl::Time now, const Order& order);
  // A trainer still waits for its script's next save, which may take hours.
  void Prolong(absl::Time now, OrderId id);
  void ForgetOld(absl::Time now);
  std::vector<Order> Report(absl::Time now) const;
  // Whether the newest stop of the run is one at the next save.
  bool NewestStopWaits(absl::string_view run_id) const;

  const std::map<OrderId, Entry>& all() const { return entries_; }

 private:
  std::map<OrderId, Entry> entries_;
};

}  // namespace weightmesh
