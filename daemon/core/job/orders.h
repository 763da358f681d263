// Orders: an operator's recent requests to checkpoint or stop a run, or to let a drained daemon
// accept trainers again (*undrain*). The operator calls any one daemon, and the order must reach
// all of them. So every daemon keeps this table, and passes it on in its regular status messages.
//
// Orders travel with their ages, so clocks need not agree. An order concerns only what existed when
// it was given. So it cannot stop a run that has resumed, and a repeated message changes nothing.
#pragma once

#include <map>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/messages/steering.h"

namespace weightmesh {

// For this long an order is passed on, so that it still reaches a daemon that was cut off
// meanwhile.
constexpr absl::Duration kOrderSpreads = absl::Minutes(10);

// The name of a run without the suffix "#0", "#1", … that each shard of an FSDP2 model adds.
absl::string_view WithoutShard(absl::string_view run_id);

class Orders {
 public:
  struct Entry {
    Order order;          // its `age` is as of its arrival here
    absl::Time given_at;  // by this daemon's clock

    // The times for which an order is passed on and kept count from here.
    absl::Time renewed_at() const { return given_at + order.prolonged; }
  };

  // Returns whether the order is new. Of more than kOrdersMax the oldest is dropped.
  bool Add(absl::Time now, const Order& order);
  // Keeps a stop alive while a trainer waits for its script's next checkpoint, which may take
  // hours.
  void Prolong(absl::Time now, OrderId id);
  void ForgetOld(absl::Time now);
  // The orders to pass on, with their present ages.
  std::vector<Order> Report(absl::Time now) const;
  // Whether the newest stop of the run lets trainers go on until their script's next checkpoint.
  bool NewestStopWaits(absl::string_view run_id) const;

  const std::map<OrderId, Entry>& all() const { return entries_; }

 private:
  std::map<OrderId, Entry> entries_;
};

}  // namespace weightmesh
