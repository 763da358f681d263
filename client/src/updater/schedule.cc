// The interval, the window and the bits.
#include "client/src/updater/schedule.h"

#include <cmath>

#include "proto/invariant.h"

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
constexpr double kConsensusSeconds = 2;
constexpr double kConsensusSteps = 16;
// Beyond this it is not worth 32 bits, because 8 carry the last local steps to within a hundredth.
constexpr double kExactConsensusBytesMax = 256 << 20;
// The window of a slow replica is at least this part of an owner's segments.
constexpr size_t kSlowWindowParts = 64;
// The momentum lasts this many steps, or fits this many times into the run.
constexpr double kMomentumStepsMax = 60;
constexpr double kMomentumsOfRun = 16;
// Of a datagram with one message, without tags and code.
constexpr double kUsualHeaderBytes = 38;
constexpr double kUsualTagBytes = 6;

}  // namespace

Schedule::Schedule(const Layout* layout) : layout_(*layout), queue_(layout->count()) {}

void Schedule::Restart(uint64_t step) {
  queue_ = UpdateQueue(layout_.count());
  ranked_for_.reset();
  exchange_bytes_.clear();
  inputs_.step = step;
  now_ = 0;
}

double Schedule::ExchangeBytes(uint32_t bits, const Membership& membership) {
  if (std::exchange(sized_for_, membership.generation()) != membership.generation())
    exchange_bytes_.clear();
  if (exchange_bytes_.contains(bits)) return exchange_bytes_[bits];
  const auto replicas = static_cast<double>(membership.peers().size());
  std::map<PeerId, double> owned;
  double all = 0;
  double most = 0;
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    const double bytes =
        layout_.segments[k].CodeBytes(bits) + kUsualHeaderBytes + replicas * kUsualTagBytes / 2;
    all += bytes;
    most = std::max(most, owned[membership.owners()[k]] += bytes);
  }
  return exchange_bytes_[bits] = all + (replicas - 2) * most;
}

double Schedule::RateFor(double unknown) const {
  return std::min(inputs_.link_rate > 0 ? inputs_.link_rate : unknown,
                  inputs_.rate_max > 0 ? inputs_.rate_max : INFINITY);
}

// No window holds a lone replica back, so its steps would outrun the copies of its joiner.
double Schedule::RateAllowed(const Membership& membership) const {
  const auto is_quantized = [](const auto& each) { return each.second.is_quantized; };
  if (2 * std::ranges::count_if(membership.peers(), is_quantized) >= std::ssize(membership.peers()))
    return RateFor(INFINITY) / 2;
  return inputs_.rate_max > 0 ? inputs_.rate_max : INFINITY;
}

void Schedule::BeginStep(const StepInputs& inputs, Context* context) {
  now_ += static_cast<double>(inputs.step > inputs_.step ? inputs.step - inputs_.step : 1);
  inputs_ = inputs;
  const Membership& membership = context->membership;
  const double judged = std::max(inputs.step_seconds, kStepSecondsJudged);
  const double run = inputs.run_steps != 0 ? static_cast<double>(inputs.run_steps) : INFINITY;
  const auto replicas = static_cast<double>(membership.peers().size());
  allowance_ = judged * std::clamp(kCostShareOfReplica * replicas, kCostShareMin, kCostShareMax);
  steps_max_ =
      std::clamp(std::floor(run / kRunExchangesMin) - kResultSteps, kIntervalMin, kLocalStepsMax);

  const double passes = Cost() * static_cast<double>(layout_.parameters) / allowance_;
  interval_ = std::max(std::min({passes, kIntervalOfPassesMax, std::floor(run / kRunExchanges)}),
                       kIntervalMin);
  encoding_steps_ = interval_;
  const bool has_room =
      ExchangeBytes(4, membership) <= RateFor(0) * judged * std::max(interval_, kFourBitStepsMax);
  bits_ = replicas < 2 ? 32 : inputs.bits != 0 ? inputs.bits : has_room ? 4 : 2;
  const double bytes_per_second =
      ExchangeBytes(bits_, membership) / std::max(inputs.step_seconds, 1e-6);
  cap_steps_ = inputs.rate_max > 0 ? bytes_per_second / inputs.rate_max : 0;
  interval_ = std::max(interval_, bytes_per_second / RateAllowed(membership));
  interval_ = std::min(std::ceil(interval_), steps_max_);
  if (sent_ == 0) local_steps_ = std::max(interval_, now_);
  ChooseWindow(membership);
  context->trainer = {inputs.step,  inputs.step_seconds,
                      local_steps_, std::clamp(run / kMomentumsOfRun, 1.0, kMomentumStepsMax),
                      inputs.given, inputs.is_from_scratch};
}

// A larger window would only make the steps older. It covers the wait for the end of a trainer's
// step, the round trip, and enough datagrams to keep the link busy.
void Schedule::ChooseWindow(const Membership& membership) {
  uint32_t round_trip_ms = 0;
  for (const auto& [id, peer] : membership.peers())
    round_trip_ms = std::max(round_trip_ms, peer.member.round_trip_ms);
  const double idle_steps = 1.5 + round_trip_ms / 1e3 / std::max(inputs_.step_seconds, 1e-4);
  const double owned =
      layout_.count() / static_cast<double>(std::max<size_t>(membership.peers().size(), 1));
  window_ =
      static_cast<size_t>(std::max(1.0, owned / 8) + std::ceil(owned * idle_steps / local_steps_));
}

// The median. But passes may also wait for a busy core or for the GPU's other work, which fewer
// exchanges would not spare.
double Schedule::Cost() const {
  auto sorted = costs_;
  const std::span known =
      std::span(sorted).first(std::clamp<size_t>(cost_count_, 1, sorted.size()));
  std::ranges::sort(known);
  return std::min(known[known.size() / 2], 2 * known[0]);
}

void Schedule::NoteCost(double seconds, uint64_t parameters) {
  if (parameters != 0)
    costs_[cost_count_++ % costs_.size()] = seconds / static_cast<double>(parameters);
}

// All replicas get a step at about the same time, whatever their own step is. So the interval
// counts from then, and their next updates meet.
void Schedule::Follow(Protocol& protocol, uint32_t segment) {
  const Context& context = protocol.context();
  const SegmentTiming& timing = queue_.Of(segment);
  const bool is_open = protocol.updates().Find(segment) != nullptr;
  // A slow replica meets nobody, so it only keeps its own link busy.
  const double own_order = !context.is_left_out() ? 0 : is_open ? -1 : timing.sent_at;
  queue_.PieceRef(segment, context.membership.owners()[segment],
                  {own_order, context.model.VersionOf(segment).step, segment});
  if (!timing.is_open || is_open) return;
  const double free_at = std::min(now_ - 1, timing.sent_at + steps_max_ - interval_);
  queue_.Set(segment, {timing.sent_at, std::max(timing.sent_at, free_at), false, false});
}

void Schedule::Follow(Protocol& protocol) {
  const Context& context = protocol.context();
  const std::pair order(context.membership.generation(), context.is_left_out());
  if (std::exchange(ranked_for_, order) != order) {
    for (uint32_t segment = 0; segment < layout_.count(); ++segment) Follow(protocol, segment);
  }
  for (const uint32_t segment : context.model.TakeChangedSegments()) Follow(protocol, segment);
  for (const uint32_t segment : std::exchange(taken_, {})) Follow(protocol, segment);
  const size_t slow_window = layout_.count() / kSlowWindowParts + protocol.slow_window().updates();
  const size_t owners = std::max<size_t>(context.membership.owner_count(), 1);
  queue_.Fit(context.is_left_out() ? 1 + slow_window / owners : window_);
}

std::vector<uint32_t> Schedule::TakeDue(Protocol& protocol) {
  Follow(protocol);
  for (const uint32_t segment : queue_.Due(now_, interval_)) {
    if (!protocol.IsReady(segment)) continue;
    const SegmentTiming& timing = queue_.Of(segment);
    WEIGHTMESH_INVARIANT(!timing.is_open);
    if (!timing.is_first) {
      const double steps = std::min(now_ - timing.sent_at, 8 + 4 * local_steps_);
      local_steps_ += (steps - local_steps_) / static_cast<double>(std::min<uint64_t>(
                                                   ++sent_, std::max(layout_.count(), 8U)));
    }
    queue_.Set(segment, {now_, now_, true, false});
    taken_.push_back(segment);
  }
  return taken_;
}

uint32_t Schedule::BitsOfConsensus(const Context& context) {
  const double bytes =
      RateFor(INFINITY) * std::max(kConsensusSeconds, kConsensusSteps * inputs_.step_seconds);
  for (const uint32_t bits : {32, 8, 4}) {
    const double most = bits == 32 ? std::min(bytes, kExactConsensusBytesMax) : bytes;
    if (bits <= inputs_.bits || ExchangeBytes(bits, context.membership) <= most) return bits;
  }
  return 2;
}

}  // namespace weightmesh::client::global
