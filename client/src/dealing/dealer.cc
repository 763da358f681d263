// Keeps the periods of a job's deal, and makes the next one from the reports of a vote.
#include "client/src/dealing/dealer.h"

#include <algorithm>
#include <utility>

namespace weightmesh::client {
namespace {

// Machines count as equally fast unless one takes this many times as long as another. Smaller
// differences are mostly noise, and so are those between passes below kPassUsMin.
constexpr double kUnequalRatio = 1.25;
constexpr uint64_t kPassUsMin = 10'000;
// A new measurement replaces the table's speeds only if one differs by this factor.
constexpr double kChangedRatio = 1.1;
// A machine's speed is the median of this many steps, as is its step time (ddp/script/passes.py).
constexpr uint64_t kTimedSteps = 9;
// The first steps of a machine include compilation and the start of its data loader.
constexpr uint64_t kWarmUpSteps = 4;
// A vote comes at least this often, which bounds the steps that a loss must deal again.
constexpr uint64_t kPeriodStepsMax = 1024;

bool IsMember(const Table::Machine& machine) { return machine.pass_us != 0; }

double Spread(const std::vector<double>& values) {
  const auto [least, most] = std::ranges::minmax(values);
  return most / least;
}

// Gives the members of `table` the speeds that the voters have measured, and adds the new ones.
// Returns whether that has changed anything.
bool SetSpeeds(const std::map<uint64_t, Dealer::Report>& voters, Table& table) {
  std::vector<uint64_t> measured;
  for (const auto& [node, report] : voters) {
    if (report.pass_us != 0) measured.push_back(report.pass_us);
  }
  std::ranges::sort(measured);
  const uint64_t usual = measured.empty() ? 0 : measured[measured.size() / 2];
  std::vector<double> times;
  times.reserve(voters.size());
  for (const auto& [node, report] : voters) {
    times.push_back(
        static_cast<double>(std::max(report.pass_us != 0 ? report.pass_us : usual, kPassUsMin)));
  }
  if (Spread(times) < kUnequalRatio) std::ranges::fill(times, kPassUsMin);

  std::vector<double> changes;
  for (size_t k = 0; const auto& [node, report] : voters) {
    const Table::Machine& machine = table.machines[node];
    if (IsMember(machine)) changes.push_back(times[k] / static_cast<double>(machine.pass_us));
    ++k;
  }
  if (changes.size() == voters.size() && Spread(changes) < kChangedRatio) return false;
  for (size_t k = 0; const auto& [node, report] : voters) {
    table.machines[node].pass_us = static_cast<uint64_t>(times[k++]);
    table.machines[node].ahead_us = 0;
  }
  return true;
}

}  // namespace

Dealer::State Dealer::Found(const JobShape& shape, uint64_t step, std::span<const uint32_t> members,
                            std::span<const BatchId> owed, uint64_t repeated) {
  Table table{.step = step,
              .machines = std::vector<Table::Machine>(shape.ranks.size()),
              .owed = {owed.begin(), owed.end()},
              .repeated = repeated};
  for (const uint32_t node : members)
    table.machines[node] = {.pass_us = kPassUsMin, .synced_step = step};
  return {.periods = {{.table = std::move(table)}}};
}

Dealer::Dealer(JobShape shape, uint32_t node_rank, uint64_t step, State state, bool is_new)
    : shape_(std::move(shape)),
      node_rank_(node_rank),
      first_step_(step),
      state_(std::move(state)),
      is_new_(is_new),
      cursor_(TableAt(step)),
      progress_(cursor_) {}

const Dealer::Period& Dealer::PeriodAt(uint64_t step) const {
  const auto after = std::ranges::upper_bound(state_.periods, step, {},
                                              [](const Period& each) { return each.table.step; });
  return after == state_.periods.begin() ? *after : *(after - 1);
}

Deal Dealer::DealOn(Table& table) const {
  Deal deal = table.DealStep(shape_);
  if (const Table& next = PeriodAt(table.step).table; next.step == table.step) table = next;
  return deal;
}

Table Dealer::TableAt(uint64_t step) const {
  Table table = PeriodAt(step).table;
  while (table.step < step) table.DealStep(shape_);
  return table;
}

const Dealer::Share& Dealer::Peek(uint64_t step) {
  while (cursor_.step <= step) {
    const uint64_t dealt = cursor_.step;
    Deal deal = DealOn(cursor_);
    double batches = 0, ranks = 0;
    for (size_t node = 0; node < deal.hands.size(); ++node) {
      batches += static_cast<double>(deal.hands[node].size());
      ranks += deal.hands[node].empty() ? 0 : shape_.ranks[node];
    }
    Hand& hand = deal.hands[node_rank_];
    const double passes = static_cast<double>(hand.size()) / shape_.ranks[node_rank_];
    if (!is_new_ && !hand.empty())
      shares_[dealt] = {std::move(hand), passes * ranks / batches, deal.is_plain};
  }
  // Until its first period begins, a late machine is a guest. It repeats the batches of one pass.
  Share& share = shares_[step];
  if (share.hand.empty()) {
    BatchId batch = shape_.BatchesBefore(step) * shape_.WorldSize();
    for (size_t node = 0; node < node_rank_; ++node) batch += shape_.ranks[node];
    while (share.hand.size() < shape_.ranks[node_rank_]) share.hand.push_back(batch++);
  }
  return share;
}

const Dealer::Share& Dealer::Take(uint64_t step, uint64_t busy_us) {
  if (step == dealt_step_ && step > first_step_) {
    const uint64_t passes = Peek(step - 1).hand.size() / shape_.ranks[node_rank_];
    pass_times_us_.push_back((busy_us - std::min(busy_us, taken_at_us_)) / passes);
    if (pass_times_us_.size() > kTimedSteps) pass_times_us_.pop_front();
  }
  if (step >= dealt_step_) taken_at_us_ = busy_us;
  dealt_step_ = std::max(dealt_step_, step + 1);
  while (progress_.step < dealt_step_) DealOn(progress_);
  shares_.erase(shares_.begin(), shares_.lower_bound(step));
  return Peek(step);
}

bool Dealer::WantsVote(View view) const {
  const Table& table = state_.periods.back().table;
  uint64_t longest_us = 0, present_ranks = 0;
  for (size_t node = 0; node < view.size(); ++node) {
    // A late machine that is no member yet calls the vote itself.
    if (IsMember(table.machines[node]) && view[node].trains == 0) return true;
    if (!IsMember(table.machines[node])) continue;
    longest_us = std::max(longest_us, view[node].step_us);
    present_ranks += shape_.ranks[node];
  }
  const uint64_t age = dealt_step_ - std::min(dealt_step_, table.step);
  if (is_new_ || age > kPeriodStepsMax) return true;
  // Each rank makes one pass in any case, so there may be nothing to move.
  if (view.empty() || shape_.passes * shape_.WorldSize() == present_ranks) return false;
  const auto own_us = static_cast<double>(std::max(view[node_rank_].step_us, 2 * kPassUsMin));
  const uint64_t pause = kTimedSteps << std::min<uint64_t>(state_.idle_votes, 10);
  return age > pause && static_cast<double>(longest_us) > kUnequalRatio * own_us;
}

Dealer::Report Dealer::MakeReport(View view) {
  Report report{.node_rank = node_rank_,
                .version = state_.version,
                .dealt_step = dealt_step_,
                .synced_step = averaged_step_,
                .is_new = is_new_ ? 1U : 0U,
                .guest_steps = is_new_ ? dealt_step_ - first_step_ : 0};
  if (view.empty()) return report;
  report.synced_step = std::max(averaged_step_, view[node_rank_].synced_step);
  if (pass_times_us_.size() >= kWarmUpSteps) {
    std::vector<uint64_t> times(pass_times_us_.begin(), pass_times_us_.end());
    std::ranges::sort(times);
    report.pass_us = times[(times.size() - 1) / 2];
  }
  // This vote may itself be the first sign of a loss, so it tells of the present machines, too.
  for (size_t node = 0; node < view.size(); ++node) {
    const collective::MachineProgress& seen = view[node];
    report.sightings.push_back({node, seen.synced_step, seen.dealt_step, seen.trains});
  }
  return report;
}

std::vector<Dealer::Debt> Dealer::DealtTo(uint64_t node_rank, uint64_t first, uint64_t end) const {
  std::vector<Debt> found;
  for (Table table = TableAt(first); table.step < end;) {
    const uint64_t step = table.step;
    const Deal deal = DealOn(table);
    for (const BatchId batch : deal.hands[node_rank]) found.push_back({step, batch});
  }
  return found;
}

void Dealer::RemoveLost(std::span<const Report> reports, const std::map<uint64_t, Report>& voters,
                        Period& next) const {
  for (size_t node = 0; node < shape_.ranks.size(); ++node) {
    Table::Machine& machine = next.table.machines[node];
    const auto voter = voters.find(node);
    if (!IsMember(machine) || (voter != voters.end() && voter->second.is_new == 0)) continue;
    Sighting known{.synced_step = machine.synced_step};
    for (const Report& report : reports) {
      const auto found = std::ranges::find(report.sightings, node, &Sighting::node_rank);
      if (found == report.sightings.end()) continue;
      // The progress of a successor says nothing about the machine that it replaces.
      if (found->trains != 0 && voter != voters.end()) continue;
      known.synced_step = std::max(known.synced_step, found->synced_step);
      known.dealt_step = std::max(known.dealt_step, found->dealt_step);
    }
    for (const Debt& debt : DealtTo(node, known.synced_step, next.table.step)) {
      next.debts.push_back(debt);
      next.table.owed.push_back(debt.batch);
      next.table.repeated += debt.step < known.dealt_step ? 1 : 0;
    }
    machine = {};
  }
}

bool Dealer::Apply(std::span<const Report> reports) {
  uint64_t version = 0;
  for (const Report& each : reports) version = std::max(version, each.version);
  if (reports.empty() || version != state_.version) return version <= state_.version;
  // By node rank, the report of the machine's first rank. A machine that has missed a vote is lost.
  std::map<uint64_t, Report> voters;
  uint64_t first_step = state_.periods.back().table.step, oldest_step = UINT64_MAX;
  for (const Report& each : reports) {
    // A member has missed none. It has made an older report if another vote has overtaken this one.
    const bool is_old = each.version != version;
    if (is_old && !IsMember(state_.periods.back().table.machines[each.node_rank])) continue;
    Report& report = voters.try_emplace(each.node_rank, each).first->second;
    if (is_old) report.is_new = 0;
    first_step = std::max(first_step, each.dealt_step);
    oldest_step = std::min(oldest_step, each.dealt_step - std::min<uint64_t>(each.dealt_step, 1));
  }

  Period next{.table = TableAt(first_step)};
  const std::vector<Table::Machine> before = next.table.machines;
  RemoveLost(reports, voters, next);
  const bool has_lost = next.table.machines != before;
  for (const auto& [node, report] : voters) {
    Table::Machine& machine = next.table.machines[node];
    if (report.is_new != 0)
      next.table.repeated +=
          (report.guest_steps + first_step - report.dealt_step) * shape_.ranks[node];
    machine.synced_step =
        IsMember(machine) ? std::max(machine.synced_step, report.synced_step) : first_step;
    oldest_step = std::min(oldest_step, machine.synced_step);
  }
  const bool has_new_speeds = SetSpeeds(voters, next.table);
  state_.idle_votes = has_lost || has_new_speeds ? 0 : state_.idle_votes + 1;
  ++state_.version;
  state_.periods.push_back(std::move(next));
  ForgetOldPeriods(oldest_step);

  // A guest stays one until the new period begins, also if its predecessor was a member till then.
  for (uint64_t step = dealt_step_; step < first_step; ++step) Peek(step);
  is_new_ &= !voters.contains(node_rank_);
  shares_.erase(shares_.lower_bound(first_step), shares_.end());
  cursor_ = state_.periods.back().table;
  if (progress_.step == first_step) progress_ = cursor_;
  return true;
}

void Dealer::ForgetOldPeriods(uint64_t oldest_step) {
  state_.periods.erase(state_.periods.begin(),
                       state_.periods.begin() + (&PeriodAt(oldest_step) - state_.periods.data()));
}

Table Dealer::Ledger(uint64_t step, View view) const {
  Table table = TableAt(step);
  const auto owe = [&](const std::vector<Debt>& debts) {
    for (const Debt& each : debts) {
      if (each.step < step) table.owed.push_back(each.batch);
    }
  };
  for (const Period& period : state_.periods) {
    if (period.table.step > step) owe(period.debts);
  }
  for (size_t node = 0; node < view.size(); ++node) {
    const Table::Machine& machine = state_.periods.back().table.machines[node];
    if (IsMember(machine) && view[node].trains == 0)
      owe(DealtTo(node, std::max(machine.synced_step, view[node].synced_step), step));
  }
  return table;
}

}  // namespace weightmesh::client
