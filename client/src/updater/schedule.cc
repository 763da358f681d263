// Chooses the sync interval, the window of open updates and the bits per value for the global model
// (schedule.h). Three limits set the interval: the time that encoding costs the trainer, the
// bandwidth, and the length of the run, which must get enough exchanges.
#include "client/src/updater/schedule.h"

#include <cmath>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// Syncing more often than every second step does not lower the loss.
constexpr double kIntervalMin = 2;
// Slow encoding alone never makes the interval longer than this, because the loss would suffer more
// than the speed gains.
constexpr double kIntervalOfPassesMax = 60;
// Beyond this many steps without an exchange the trainer waits, so that the replicas cannot drift
// apart without bound.
constexpr double kLocalStepsMax = 1000;
// A run of known length aims at the first number of exchanges, whatever the encoding costs. It
// waits for the network to get the second. With fewer, the replicas learn too little from each
// other.
constexpr double kRunExchanges = 30;
constexpr double kRunExchangesMin = 16;
// A step arrives about this many training steps after its update, which matters in the shortest
// runs.
constexpr double kResultSteps = 2;
// The share of a training step that encoding and waiting may take. It grows with the replicas, from
// 5 % at four to 20 % at sixteen, because many replicas gain more from frequent syncs.
constexpr double kCostShareMin = 0.05;
constexpr double kCostShareOfReplica = 0.0125;
constexpr double kCostShareMax = 0.2;
// A shorter training step counts as this long, so that no loss is traded for a millisecond.
constexpr double kStepSecondsJudged = 0.02;
// Updates have 4 bits if the link carries them within this many steps. At longer intervals, twice
// the exchanges with 2 bits are worth more.
constexpr double kFourBitStepsMax = 4;
// A consensus uses more than 2 bits if it then takes at most the longer of these two. The trainer
// is blocked meanwhile.
constexpr double kConsensusSeconds = 2;
constexpr double kConsensusSteps = 16;
// A larger consensus is not worth 32 bits, because 8 carry the last local steps to within a
// hundredth.
constexpr double kExactConsensusBytesMax = 256 << 20;
// A slow replica may always have one in this many segments open, so that its link is never idle.
constexpr size_t kSlowWindowParts = 64;
// The outer momentum remembers this many steps. In a short run it remembers less, one
// kMomentumsOfRun-th of the run, or it would hardly build up before the end.
constexpr double kMomentumStepsMax = 60;
constexpr double kMomentumsOfRun = 16;
// Typical serialized sizes, for estimating the traffic: a datagram with one message, and one tag.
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

// If half of the replicas are quantized joiners, updates get only half of the link. No window holds
// back a lone owner, so its steps would otherwise outrun the copies for its joiner.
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

// The window covers the time until the trainer's step ends, the round trip, and an eighth of an
// owner's segments to keep the link busy. A larger one would only make the steps staler.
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

// The median, but at most twice the minimum. Encoding may also wait for a busy core or for the
// GPU's other work, which fewer exchanges would not save.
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

// All replicas receive a step at about the same time, whatever their own step is. The interval
// counts from then, so that their next updates arrive together.
void Schedule::Follow(Protocol& protocol, uint32_t segment) {
  const Context& context = protocol.context();
  const SegmentTiming& timing = queue_.Of(segment);
  const bool is_open = protocol.updates().Find(segment) != nullptr;
  // A slow replica is in step with nobody, so it orders its segments only to keep its own link
  // busy.
  const double own_order = !context.is_left_out() ? 0 : is_open ? -1 : timing.sent_at;
  queue_.SetRank(segment, context.membership.owners()[segment],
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
