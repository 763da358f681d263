// The table of an operator's recent *orders*: to checkpoint or stop a run, or to let a drained
// daemon accept trainers again. The operator calls any one daemon, and the order must reach all of
// them. So every daemon keeps this table, and passes it on in its regular status messages.
//
// An order travels with its age, so clocks need not agree. It is passed on for kOrderSpreads, and
// kept for kOrderKept. A stop that waits for a script's next checkpoint is *prolonged* meanwhile,
// which moves both limits.
#include "daemon/core/job/orders.h"

#include <algorithm>

#include "absl/strings/ascii.h"

namespace weightmesh {
namespace {

// Far longer than an order is passed on, so that a forgotten one cannot come back as a new one. An
// operator may wait this long for the answers.
constexpr absl::Duration kOrderKept = absl::Hours(1);

}  // namespace

// Removes a suffix "#<digits>", which each shard of an FSDP2 model adds to the run's name.
absl::string_view WithoutShard(absl::string_view run_id) {
  const size_t hash_sign = run_id.rfind('#');
  if (hash_sign == absl::string_view::npos || hash_sign == 0 || hash_sign + 1 == run_id.size())
    return run_id;
  const bool is_number = std::ranges::all_of(run_id.substr(hash_sign + 1), absl::ascii_isdigit);
  return is_number ? run_id.substr(0, hash_sign) : run_id;
}

// Returns whether the order is new, and was kept. A known one may only be prolonged.
bool Orders::Add(absl::Time now, const Order& order) {
  // `prolonged` is the order's age at its last Prolong, or zero. renewed_at() is that moment.
  if (order.age - order.prolonged >= kOrderSpreads) return false;
  const auto [known, is_new] = entries_.emplace(order.id, Entry{order, now - order.age});
  known->second.order.prolonged = std::max(known->second.order.prolonged, order.prolonged);
  if (!is_new) return false;
  // A full table drops the oldest order, which may be this one.
  if (entries_.size() > kOrdersMax) {
    entries_.erase(std::ranges::min_element(
        entries_, {}, [](const auto& entry) { return entry.second.renewed_at(); }));
  }
  return entries_.contains(order.id);
}

void Orders::Prolong(absl::Time now, OrderId id) {
  Entry& entry = entries_.at(id);
  entry.order.prolonged = now - entry.given_at;
}

void Orders::ForgetOld(absl::Time now) {
  std::erase_if(entries_,
                [now](const auto& entry) { return now > entry.second.renewed_at() + kOrderKept; });
}

// The orders to pass on, with their present ages.
std::vector<Order> Orders::Report(absl::Time now) const {
  std::vector<Order> orders;
  for (const auto& [id, entry] : entries_) {
    if (now >= entry.renewed_at() + kOrderSpreads) continue;
    orders.push_back(entry.order);
    orders.back().age = now - entry.given_at;
  }
  return orders;
}

// Whether the newest stop of the run lets trainers go on until their script's next checkpoint.
bool Orders::NewestStopWaits(absl::string_view run_id) const {
  const Entry* newest = nullptr;
  for (const auto& [id, entry] : entries_) {
    if (entry.order.kind != OrderKind::kStop || entry.order.run_id != run_id) continue;
    if (newest == nullptr || entry.given_at > newest->given_at) newest = &entry;
  }
  return newest != nullptr && newest->order.at_next_save;
}

}  // namespace weightmesh
