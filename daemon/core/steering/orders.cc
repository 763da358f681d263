// The table of operators' recent orders to checkpoint, stop or undrain, which daemons pass on in
// their syncs (orders.h). An order expires by its age, and the oldest is dropped when the table is
// full.
#include "daemon/core/steering/orders.h"

#include <algorithm>

#include "absl/strings/ascii.h"

namespace weightmesh {
namespace {

// Far longer than an order spreads, so that a forgotten one cannot come back as a new one. An
// operator may wait this long for the answers.
constexpr absl::Duration kOrderKept = absl::Hours(1);

}  // namespace

absl::string_view WithoutShard(absl::string_view run_id) {
  const size_t mark = run_id.rfind('#');
  if (mark == absl::string_view::npos || mark == 0 || mark + 1 == run_id.size()) return run_id;
  const bool is_number = std::ranges::all_of(run_id.substr(mark + 1), absl::ascii_isdigit);
  return is_number ? run_id.substr(0, mark) : run_id;
}

bool Orders::Add(absl::Time now, const Order& order) {
  if (order.age - order.prolonged >= kOrderSpreads) return false;
  const auto [known, is_new] = entries_.emplace(order.id, Entry{order, now - order.age});
  known->second.order.prolonged = std::max(known->second.order.prolonged, order.prolonged);
  if (!is_new) return false;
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

std::vector<Order> Orders::Report(absl::Time now) const {
  std::vector<Order> orders;
  for (const auto& [id, entry] : entries_) {
    if (now >= entry.renewed_at() + kOrderSpreads) continue;
    orders.push_back(entry.order);
    orders.back().age = now - entry.given_at;
  }
  return orders;
}

bool Orders::NewestStopWaits(absl::string_view run_id) const {
  const Entry* newest = nullptr;
  for (const auto& [id, entry] : entries_) {
    if (entry.order.kind != OrderKind::kStop || entry.order.run_id != run_id) continue;
    if (newest == nullptr || entry.given_at > newest->given_at) newest = &entry;
  }
  return newest != nullptr && newest->order.at_next_save;
}

}  // namespace weightmesh
