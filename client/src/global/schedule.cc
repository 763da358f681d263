// The interval, the window and the bits.
#include "client/src/global/schedule.h"

#include <cmath>
#include <numeric>

namespace weightmesh::client::global {
namespace {

// Fewer local steps do not lower the loss, and slow passes never ask for more than the second.
constexpr double kIntervalMin = 2;
constexpr double kIntervalOfPassesMax = 60;
constexpr double kLocalStepsMax = 1000;
// A run has the first number of exchanges whatever the passes cost, and waits for the second.
constexpr double kRunExchanges = 30;
constexpr double kRunExchangesMin = 16;
// A result comes so many steps after its update, which matters most in the shortest runs.
constexpr double kResultSteps = 2;
// The share of a step that passes and waits may take. Many replicas gain more from them.
constexpr double kCostShareMin = 0.05;
constexpr double kCostShareOfReplica = 0.0125;
constexpr double kCostShareMax = 0.2;
// A shorter step counts as this long, so that no loss is traded for a millisecond.
constexpr double kStepSecondsJudged = 0.02;
// Beyond so many local steps, twice the exchanges are worth more than 4 bits.
constexpr double kFourBitStepsMax = 4;
// A consensus may take the longer of these for more than 2 bits.
constexpr double kMeetingSeconds = 2;
constexpr double kMeetingSteps = 16;
// The momentum lasts this many steps, or fits this many times into the run.
constexpr double kMomentumStepsMax = 60;
constexpr double kMomentumsOfRun = 16;
// Of a parcel with one message, without tags and code.
constexpr double kUsualHeaderBytes = 38;
constexpr double kUsualTagBytes = 6;

}  // namespace

Schedule::Schedule(const Layout* layout) : layout_(*layout), turns_(layout->count()) {}

void Schedule::Restart(uint64_t step) {
  std::ranges::fill(turns_, Turn{});
  terms_.step = step;
  now_ = 0;
}

double Schedule::ExchangeBytes(uint32_t bits, const Roster& roster) const {
  const auto replicas = static_cast<double>(roster.peers().size());
  std::map<PeerId, double> owned;
  double all = 0;
  double most = 0;
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    const double bytes =
        layout_.segments[k].CodeBytes(bits) + kUsualHeaderBytes + replicas * kUsualTagBytes / 2;
    all += bytes;
    most = std::max(most, owned[roster.owners()[k]] += bytes);
  }
  return all + (replicas - 2) * most;
}

double Schedule::RateFor(double unknown) const {
  return std::min(terms_.link_rate > 0 ? terms_.link_rate : unknown,
                  terms_.rate_max > 0 ? terms_.rate_max : INFINITY);
}

void Schedule::BeginStep(const StepTerms& terms, Context* context) {
  now_ += static_cast<double>(terms.step > terms_.step ? terms.step - terms_.step : 1);
  terms_ = terms;
  const Roster& roster = context->roster;
  const double judged = std::max(terms.step_seconds, kStepSecondsJudged);
  const double run = terms.run_steps != 0 ? static_cast<double>(terms.run_steps) : INFINITY;
  const auto replicas = static_cast<double>(roster.peers().size());
  allowance_ = judged * std::clamp(kCostShareOfReplica * replicas, kCostShareMin, kCostShareMax);
  steps_max_ =
      std::clamp(std::floor(run / kRunExchangesMin) - kResultSteps, kIntervalMin, kLocalStepsMax);

  const double cost =
      std::ranges::min(std::span(costs_).first(std::clamp<size_t>(cost_count_, 1, costs_.size())));
  const double passes = cost * static_cast<double>(layout_.parameters) / allowance_;
  interval_ = std::max(std::min({passes, kIntervalOfPassesMax, std::floor(run / kRunExchanges)}),
                       kIntervalMin);
  const bool has_room =
      ExchangeBytes(4, roster) <= RateFor(0) * judged * std::max(interval_, kFourBitStepsMax);
  bits_ = replicas < 2 ? 32 : terms.bits != 0 ? terms.bits : has_room ? 4 : 2;
  if (terms.rate_max > 0) {
    interval_ = std::max(interval_, ExchangeBytes(bits_, roster) / terms.rate_max /
                                        std::max(terms.step_seconds, 1e-6));
  }
  interval_ = std::min(std::ceil(interval_), steps_max_);
  if (sent_ == 0) local_steps_ = std::max(interval_, now_);
  ChooseWindow(roster);
  context->tempo = {terms.step,   terms.step_seconds,
                    local_steps_, std::clamp(run / kMomentumsOfRun, 1.0, kMomentumStepsMax),
                    terms.given,  terms.is_from_scratch};
}

// A larger window would only make the steps older. It covers the wait for the end of a trainer's
// step, the round trip, and enough parcels to keep the link busy.
void Schedule::ChooseWindow(const Roster& roster) {
  uint32_t round_trip_ms = 0;
  for (const auto& [id, peer] : roster.peers())
    round_trip_ms = std::max(round_trip_ms, peer.member.round_trip_ms);
  const double idle_steps = 1.5 + round_trip_ms / 1e3 / std::max(terms_.step_seconds, 1e-4);
  const double owned =
      layout_.count() / static_cast<double>(std::max<size_t>(roster.peers().size(), 1));
  window_ =
      static_cast<size_t>(std::max(1.0, owned / 8) + std::ceil(owned * idle_steps / local_steps_));
}

void Schedule::NoteCost(double seconds, uint64_t parameters) {
  if (parameters != 0)
    costs_[cost_count_++ % costs_.size()] = seconds / static_cast<double>(parameters);
}

double Schedule::DueAt(uint32_t segment) const {
  const Turn& turn = turns_[segment];
  return turn.is_first ? 1 + std::floor(interval_ * segment / layout_.count())
                       : turn.free_at + interval_;
}

// All replicas get a step at about the same time, whatever their own step is. So the interval
// counts from then, and their next updates meet.
std::vector<uint32_t> Schedule::TakeDue(Protocol& protocol) {
  const Context& context = protocol.context();
  std::vector<uint32_t> order(layout_.count());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, {}, [&](uint32_t k) { return context.model.VersionOf(k).step; });
  // A slow replica meets nobody, so it only keeps its own link busy.
  if (context.is_left_out())
    std::ranges::stable_sort(order, {}, [&](uint32_t k) {
      return protocol.updates().Find(k) != nullptr ? -1 : turns_[k].sent_at;
    });
  std::map<PeerId, size_t> places;
  std::vector<uint32_t> due;
  for (const uint32_t segment : order) {
    Turn& turn = turns_[segment];
    if (turn.is_open && protocol.updates().Find(segment) == nullptr) {
      turn.is_open = false;
      turn.free_at =
          std::max(turn.sent_at, std::min(now_ - 1, turn.sent_at + steps_max_ - interval_));
    }
    const bool has_room =
        ++places[context.roster.owners()[segment]] <= (context.is_left_out() ? 1 : window_);
    if (!has_room || now_ < DueAt(segment) || !protocol.IsReady(segment)) continue;
    if (!turn.is_first) {
      const double steps = std::min(now_ - turn.sent_at, 8 + 4 * local_steps_);
      local_steps_ += (steps - local_steps_) / static_cast<double>(std::min<uint64_t>(
                                                   ++sent_, std::max(layout_.count(), 8U)));
    }
    turn = {now_, now_, true, false};
    due.push_back(segment);
  }
  return due;
}

bool Schedule::IsLate() const {
  for (uint32_t k = 0; k < turns_.size(); ++k) {
    if ((turns_[k].is_open ? turns_[k].sent_at : DueAt(k)) < now_) return true;
  }
  return false;
}

// A few slow owners are no reason to wait, because they are about to lose their segments.
bool Schedule::IsOverdue(const Roster& roster) const {
  std::map<PeerId, bool> is_overdue;
  for (uint32_t k = 0; k < turns_.size(); ++k)
    is_overdue[roster.owners()[k]] |= now_ >= turns_[k].sent_at + steps_max_;
  const auto count =
      std::ranges::count_if(is_overdue, [](const auto& each) { return each.second; });
  return 2 * count >= std::ssize(is_overdue);
}

uint32_t Schedule::BitsOfMeeting(const Context& context) const {
  const double bytes =
      RateFor(INFINITY) * std::max(kMeetingSeconds, kMeetingSteps * terms_.step_seconds);
  for (const uint32_t bits : {32, 8, 4}) {
    if (bits <= terms_.bits || ExchangeBytes(bits, context.roster) <= bytes) return bits;
  }
  return 2;
}

}  // namespace weightmesh::client::global
