// Deals one step: first the number of passes of each machine, and then the batches for them.
#include "client/src/dealing/table.h"

#include <algorithm>
#include <functional>
#include <numeric>
#include <queue>
#include <utility>

#include "client/src/base/divide_up.h"
#include "proto/invariant.h"

namespace weightmesh::client {
namespace {

// Owed batches enlarge a step by at most this part, unless the training ends too soon for that. In
// one huge step they would count for little.
constexpr uint64_t kOwedParts = 4;

// Returns each machine's passes for `batches` in all. The next pass always goes to the member that
// would finish it first. If that has more ranks than batches are left, they wait for the next step,
// unless `must_take_all`.
std::vector<uint64_t> CountPasses(const JobShape& shape, uint64_t batches, bool must_take_all,
                                  std::vector<Table::Machine>& machines) {
  std::vector<uint64_t> passes(machines.size());
  using Finish = std::pair<uint64_t, size_t>;  // of a machine's next pass, and its node rank
  std::priority_queue<Finish, std::vector<Finish>, std::greater<>> next;
  const auto add_pass = [&](size_t node) {
    Table::Machine& machine = machines[node];
    ++passes[node];
    batches -= std::min<uint64_t>(batches, shape.ranks[node]);
    machine.ahead_us += machine.pass_us;
    next.emplace(machine.ahead_us + machine.pass_us, node);
  };
  for (size_t node = 0; node < machines.size(); ++node) {
    if (machines[node].pass_us != 0) add_pass(node);
  }
  WEIGHTMESH_INVARIANT(!next.empty());
  while (batches != 0 && (must_take_all || batches >= shape.ranks[next.top().second])) {
    const size_t node = next.top().second;
    next.pop();
    add_pass(node);
  }

  uint64_t least = UINT64_MAX;
  for (const Table::Machine& each : machines) {
    if (each.pass_us != 0) least = std::min(least, each.ahead_us);
  }
  // A machine for which even one pass is too much would otherwise get ever further ahead.
  for (Table::Machine& each : machines) {
    if (each.pass_us != 0) each.ahead_us = std::min(each.ahead_us - least, each.pass_us);
  }
  return passes;
}

}  // namespace

uint64_t JobShape::WorldSize() const {
  return std::accumulate(ranks.begin(), ranks.end(), uint64_t{0});
}

uint64_t JobShape::BatchesBefore(uint64_t step) const {
  if (steps != 0) step = std::min(step, steps);
  const uint64_t epoch_steps = DivideUp(epoch_batches, passes);
  return step / epoch_steps * epoch_batches + step % epoch_steps * passes;
}

Deal Table::DealStep(const JobShape& shape) {
  const uint64_t world_size = shape.WorldSize(), first = shape.BatchesBefore(step);
  const uint64_t own_passes = shape.BatchesBefore(step + 1) - first;
  const uint64_t steps_left =
      shape.steps == 0 ? UINT32_MAX : std::max(shape.steps, step + 1) - step;
  const uint64_t due =
      std::max(DivideUp(own_passes * world_size, kOwedParts), DivideUp(owed.size(), steps_left));
  const std::vector<uint64_t> passes =
      CountPasses(shape, own_passes * world_size + std::min<uint64_t>(owed.size(), due),
                  /*must_take_all=*/steps_left == 1, machines);
  ++step;

  // A rank keeps its own batches if it can, because its data loader has those ready.
  Deal deal{.hands = std::vector<Hand>(machines.size())};
  std::vector<BatchId> passed_on;
  for (size_t node = 0, first_rank = 0; node < machines.size(); first_rank += shape.ranks[node++]) {
    deal.is_plain &= passes[node] == own_passes;
    for (uint64_t pass = 0; pass < own_passes; ++pass) {
      std::vector<BatchId>& taker = pass < passes[node] ? deal.hands[node] : passed_on;
      for (size_t rank = first_rank; rank < first_rank + shape.ranks[node]; ++rank)
        taker.push_back((first + pass) * world_size + rank);
    }
  }
  owed.insert(owed.begin(), passed_on.begin(), passed_on.end());
  for (size_t node = 0; node < machines.size(); ++node) {
    Hand& hand = deal.hands[node];
    while (hand.size() < passes[node] * shape.ranks[node]) {
      if (owed.empty()) {
        // At the end there may be too few for all passes. The script's last batches fill them up.
        hand.push_back((shape.BatchesBefore(step) - 1) * world_size + repeated++ % world_size);
      } else {
        hand.push_back(owed.front());
        owed.pop_front();
      }
    }
  }
  return deal;
}

}  // namespace weightmesh::client
