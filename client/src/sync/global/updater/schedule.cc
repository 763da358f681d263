// Decides when each segment sends an update, and with how many bits per value.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. One such cycle is an *exchange*.
//
// After each training step, BeginStep chooses:
// - the *interval*, the least steps between two updates of a segment. It is long enough for the
//   cost of encoding and for the user's bandwidth limit, but short enough that the run gets enough
//   exchanges.
// - the *window*, how many updates may be *open* (waiting for their outer step) with each owner. On
//   a slow link, this is what holds updates back.
// TakeDue then returns the segments that both allow. Times are in training steps.
//
// Terms:
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - A replica on a much slower link than most is *left out*: it owns no segments, and nobody waits
//   for its updates.
//
// Call order: Restart whenever the weights equal the global model. For each training step then
// BeginStep, TakeDue once or more, and NoteCost.
//
// State:
// - `now_` counts the run's steps since Restart, and `inputs_` is the trainer's last report.
// - `queue_` sorts each owner's segments, and has their timing: `sent_at` is the last update, the
//   interval counts from `free_at`, and `is_first` marks a segment that has never sent.
// - `taken_` is the last result of TakeDue. `local_steps_` is the measured mean of the steps
//   between two updates, which exceeds `interval_` on a slow link.
// - After `interval_max_` steps without an update, the trainer waits for the network (IsOverdue).
// - `encoding_steps_` and `cap_steps_` only tell operators which limit sets the interval.
// - Membership::generation rises whenever the owners change. `sized_for_` and `ranked_for_`
//   remember it, to tell when the cached sizes and the queue's order are stale.
#include "client/src/sync/global/updater/schedule.h"

#include <cmath>

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// Syncing more often than every second step does not lower the loss.
constexpr double kIntervalMin = 2;
// Slow encoding alone never makes the interval longer than this, because the loss would suffer more
// than the speed gains.
constexpr double kEncodingIntervalMax = 60;
// Beyond this many steps without an exchange the trainer waits, so that the replicas cannot drift
// apart without bound.
constexpr double kLocalStepsMax = 1000;
// A run of known length aims at the first number of exchanges, whatever the encoding costs. It
// waits for the network to get the second. With fewer, the replicas learn too little from each
// other.
constexpr double kRunExchanges = 30;
constexpr double kRunExchangesMin = 16;
// An outer step arrives about this many training steps after its update, which matters in the
// shortest runs.
constexpr double kResultSteps = 2;
// The share of a training step that encoding and waiting may take. It grows with the replicas, from
// 5 % at four to 20 % at sixteen, because many replicas gain more from frequent syncs.
constexpr double kCostShareMin = 0.05;
constexpr double kCostSharePerReplica = 0.0125;
constexpr double kCostShareMax = 0.2;
// A shorter training step counts as this long. Otherwise a tiny model would sync less often, and
// reach a worse loss, only to save a millisecond.
constexpr double kStepSecondsFloor = 0.02;
// Updates have 4 bits if the link carries them within this many steps. At longer intervals, twice
// the exchanges with 2 bits are worth more.
constexpr double kFourBitStepsMax = 4;
// A consensus uses more than 2 bits if it then takes at most the longer of these two. The trainer
// is blocked meanwhile.
constexpr double kConsensusSeconds = 2;
constexpr double kConsensusSteps = 16;
// A larger consensus is not worth 32 bits, because 8 bits carry the last local steps with an error
// of about 1 %.
constexpr double kExactConsensusBytesMax = 256 << 20;
// A replica that is left out may always have one in this many segments open, so that its link is
// never idle.
constexpr size_t kSlowWindowParts = 64;
// The outer optimizer's momentum remembers this many training steps. In a short run it remembers
// only a sixteenth of the run, or it would hardly build up before the end.
constexpr double kMomentumStepsMax = 60;
constexpr double kRunStepsPerMomentumStep = 16;
// Typical serialized sizes, for estimating the traffic: a datagram with one message, and the id
// (tag) of one update. An outer step lists the ids of all its updates.
constexpr double kUsualHeaderBytes = 38;
constexpr double kUsualTagBytes = 6;

}  // namespace

Schedule::Schedule(const Layout* layout) : layout_(*layout), queue_(layout->count()) {}

// The trainer's weights equal the global model, so all segments begin anew at `step`.
void Schedule::Restart(uint64_t step) {
  queue_ = UpdateQueue(layout_.count());
  ranked_for_.reset();
  exchange_bytes_.clear();
  inputs_.step = step;
  now_ = 0;
}

double Schedule::UnsyncedSteps() const {
  double oldest = now_;
  for (uint32_t segment = 0; segment < layout_.count(); ++segment)
    oldest = std::min(oldest, queue_.Of(segment).settled_at);
  return now_ - oldest;
}

// The bytes that one exchange of all segments puts on the busiest link, in each direction. That
// replica sends one update of each segment that it does not own, and an outer step to each other
// replica for each segment that it owns. The result is cached until the owners change.
double Schedule::ExchangeBytes(uint32_t bits, const Membership& membership) {
  if (sized_for_ != membership.generation()) {
    sized_for_ = membership.generation();
    exchange_bytes_.clear();
  }
  if (exchange_bytes_.contains(bits)) return exchange_bytes_[bits];
  const auto replicas = static_cast<double>(membership.peers().size());
  std::map<PeerId, double> bytes_by_owner;
  double all = 0;
  double most_owned = 0;
  for (uint32_t k = 0; k < layout_.count(); ++k) {
    const double bytes =
        layout_.segments[k].CodeBytes(bits) + kUsualHeaderBytes + replicas * kUsualTagBytes / 2;
    all += bytes;
    double& owned = bytes_by_owner[membership.owners()[k]];
    owned += bytes;
    most_owned = std::max(most_owned, owned);
  }
  // Updates are all - most_owned, and outer steps (replicas - 1) · most_owned.
  exchange_bytes_[bits] = all + (replicas - 2) * most_owned;
  return exchange_bytes_[bits];
}

// The link's bytes per second, within the user's limit. `unknown` stands in until it is measured.
double Schedule::LinkRateOr(double unknown) const {
  return std::min(inputs_.link_rate > 0 ? inputs_.link_rate : unknown,
                  inputs_.rate_max > 0 ? inputs_.rate_max : INFINITY);
}

// The bytes per second that exchanges may use, which is normally the user's limit. If half of the
// replicas are joiners that still fetch the exact model, it is half of the link. No window holds
// back a lone owner, so its outer steps would otherwise crowd out the model that its joiner
// fetches.
double Schedule::RateAllowed(const Membership& membership) const {
  const auto is_quantized = [](const auto& each) { return each.second.is_quantized; };
  if (2 * std::ranges::count_if(membership.peers(), is_quantized) >= std::ssize(membership.peers()))
    return LinkRateOr(INFINITY) / 2;
  return inputs_.rate_max > 0 ? inputs_.rate_max : INFINITY;
}

// Chooses the interval, the bits and the window after a training step, and tells the protocol the
// trainer's progress.
void Schedule::BeginStep(const StepInputs& inputs, Context* context) {
  // A slow replica skips steps of the run, so the step may rise by more than 1.
  now_ += static_cast<double>(inputs.step > inputs_.step ? inputs.step - inputs_.step : 1);
  inputs_ = inputs;
  const Membership& membership = context->membership;
  const double step_seconds_floored = std::max(inputs.step_seconds, kStepSecondsFloor);
  const double run_steps = inputs.run_steps != 0 ? static_cast<double>(inputs.run_steps) : INFINITY;
  const auto replicas = static_cast<double>(membership.peers().size());
  // The seconds of each training step that encoding and waiting may take.
  allowance_ = step_seconds_floored *
               std::clamp(kCostSharePerReplica * replicas, kCostShareMin, kCostShareMax);
  // The longest interval that still gives the run kRunExchangesMin exchanges.
  interval_max_ = std::clamp(std::floor(run_steps / kRunExchangesMin) - kResultSteps, kIntervalMin,
                             kLocalStepsMax);

  // At this interval, encoding the whole model stays within the allowance.
  const double encoding_interval =
      SecondsPerParameter() * static_cast<double>(layout_.parameters) / allowance_;
  interval_ = std::max(
      std::min({encoding_interval, kEncodingIntervalMax, std::floor(run_steps / kRunExchanges)}),
      kIntervalMin);
  encoding_steps_ = interval_;
  // Updates get 4 bits if the link has room for them, and otherwise 2. An unmeasured one has none.
  const double link_bytes =
      LinkRateOr(0) * step_seconds_floored * std::max(interval_, kFourBitStepsMax);
  const bool has_room = ExchangeBytes(4, membership) <= link_bytes;
  const uint32_t automatic_bits = has_room ? 4 : 2;
  bits_ = inputs.bits != 0 ? inputs.bits : automatic_bits;
  if (replicas < 2) bits_ = 32;  // nothing crosses the network
  // The rate that one exchange in every training step would need. Divided by the rate that is
  // allowed, it gives the least interval.
  const double bytes_per_second =
      ExchangeBytes(bits_, membership) / std::max(inputs.step_seconds, 1e-6);
  cap_steps_ = inputs.rate_max > 0 ? bytes_per_second / inputs.rate_max : 0;
  interval_ = std::max(interval_, bytes_per_second / RateAllowed(membership));
  interval_ = std::min(std::ceil(interval_), interval_max_);
  // local_steps_ is the measured interval. Until there is a measurement, this is the best guess.
  if (intervals_measured_ == 0) local_steps_ = std::max(interval_, now_);
  ChooseWindow(membership);
  context->trainer = {
      .step = inputs.step,
      .step_seconds = inputs.step_seconds,
      .local_steps = local_steps_,
      .momentum_steps = std::clamp(run_steps / kRunStepsPerMomentumStep, 1.0, kMomentumStepsMax),
      .fixed_momentum = inputs.fixed_momentum,
      .is_from_scratch = inputs.is_from_scratch,
      .needs_all_updates = inputs.needs_all_updates};
}

// Makes the window just large enough to keep the link busy. It holds an eighth of an owner's
// segments, plus those that fall due during a round trip and until the trainer next looks at the
// results. A larger one would only make the outer steps staler.
void Schedule::ChooseWindow(const Membership& membership) {
  uint32_t round_trip_ms = 0;
  for (const auto& [id, peer] : membership.peers())
    round_trip_ms = std::max(round_trip_ms, peer.member.round_trip_ms);
  // The round trip in training steps, and 1.5 more, since the trainer looks only once per step.
  const double delay_steps = 1.5 + round_trip_ms / 1e3 / std::max(inputs_.step_seconds, 1e-4);
  const double owned =
      layout_.count() / static_cast<double>(std::max<size_t>(membership.peers().size(), 1));
  window_ =
      static_cast<size_t>(std::max(1.0, owned / 8) + std::ceil(owned * delay_steps / local_steps_));
}

// The seconds of encoding per parameter: the median of the recent measurements, but at most twice
// their minimum. Encoding may also wait for a busy core or for the GPU's other work, which fewer
// exchanges would not save.
double Schedule::SecondsPerParameter() const {
  auto sorted = costs_;
  const std::span known =
      std::span(sorted).first(std::clamp<size_t>(cost_count_, 1, sorted.size()));
  std::ranges::sort(known);
  return std::min(known[known.size() / 2], 2 * known[0]);
}

// Records the time that encoding has taken. `costs_` is a ring of the last measurements.
void Schedule::NoteCost(double seconds, uint64_t parameters) {
  if (parameters == 0) return;
  costs_[cost_count_ % costs_.size()] = seconds / static_cast<double>(parameters);
  ++cost_count_;
}

// Brings one segment's entry in the queue up to date: its *rank* (lower ones send first), and
// whether its update is still open.
void Schedule::RefreshEntry(Protocol& protocol, uint32_t segment) {
  const Context& context = protocol.context();
  const SegmentTiming& timing = queue_.Of(segment);
  // `is_open` is the present state, and `timing.is_open` the one that the queue has seen last.
  const bool is_open = protocol.updates().Find(segment) != nullptr;
  // Normally the segment with the oldest outer step goes first, so all replicas send in the same
  // order. A replica that is left out is in step with nobody. It keeps its open segments in the
  // window, and then takes the one that it has not sent for the longest time.
  double left_out_rank = 0;
  if (context.is_left_out()) left_out_rank = is_open ? -1 : timing.sent_at;  // -1 precedes all
  queue_.SetRank(segment, context.membership.owners()[segment],
                 {left_out_rank, context.model.VersionOf(segment).step, segment});
  const bool has_just_closed = timing.is_open && !is_open;
  if (!has_just_closed) return;
  // The outer step has arrived during the last training step (now_ - 1), at about the same time on
  // all replicas. The interval counts from then, so that their next updates arrive together. It
  // counts from earlier if the segment would otherwise exceed interval_max_.
  const double free_at = std::min(now_ - 1, timing.sent_at + interval_max_ - interval_);
  queue_.Set(segment, {.sent_at = timing.sent_at,
                       .free_at = std::max(timing.sent_at, free_at),
                       .settled_at = timing.sent_at,
                       .is_open = false,
                       .is_first = false});
}

// Brings the queue up to date. It visits all segments only if the owners have changed, or whether
// this replica is left out. Otherwise it visits those that were sent or have got an outer step.
void Schedule::RefreshQueue(Protocol& protocol) {
  const Context& context = protocol.context();
  const std::pair order(context.membership.generation(), context.is_left_out());
  if (ranked_for_ != order) {
    ranked_for_ = order;
    for (uint32_t segment = 0; segment < layout_.count(); ++segment)
      RefreshEntry(protocol, segment);
  }
  for (const uint32_t segment : context.model.TakeChangedSegments())
    RefreshEntry(protocol, segment);
  for (const uint32_t segment : std::exchange(taken_, {})) RefreshEntry(protocol, segment);
  // A replica that is left out uses a window of its own, which grows while its link has room.
  const size_t slow_window = layout_.count() / kSlowWindowParts + protocol.slow_window().updates();
  const size_t owners = std::max<size_t>(context.membership.owner_count(), 1);
  queue_.Fit(context.is_left_out() ? 1 + slow_window / owners : window_);
}

// Returns the segments that must send an update now, and marks them as open.
std::vector<uint32_t> Schedule::TakeDue(Protocol& protocol) {
  RefreshQueue(protocol);
  for (const uint32_t segment : queue_.Due(now_, interval_)) {
    // A segment is not ready while its copy of the global model lacks outer steps or values.
    if (!protocol.IsReady(segment)) continue;
    const SegmentTiming& timing = queue_.Of(segment);
    WEIGHTMESH_INVARIANT(!timing.is_open);
    if (!timing.is_first) {
      // local_steps_ is a moving average over about one exchange of the model. Each sample is
      // capped, so that one long pause does not dominate it.
      const double steps = std::min(now_ - timing.sent_at, 8 + 4 * local_steps_);
      ++intervals_measured_;
      const uint64_t samples =
          std::min<uint64_t>(intervals_measured_, std::max(layout_.count(), 8U));
      local_steps_ += (steps - local_steps_) / static_cast<double>(samples);
    }
    queue_.Set(segment, {.sent_at = now_,
                         .free_at = now_,
                         .settled_at = timing.settled_at,
                         .is_open = true,
                         .is_first = false});
    taken_.push_back(segment);
  }
  return taken_;
}

// The most bits per value with which a consensus is still quick, but no fewer than the user has
// asked for.
uint32_t Schedule::BitsOfConsensus(const Context& context) {
  const double bytes =
      LinkRateOr(INFINITY) * std::max(kConsensusSeconds, kConsensusSteps * inputs_.step_seconds);
  for (const uint32_t bits : {32, 8, 4}) {
    const double bytes_max = bits == 32 ? std::min(bytes, kExactConsensusBytesMax) : bytes;
    if (bits <= inputs_.bits || ExchangeBytes(bits, context.membership) <= bytes_max) return bits;
  }
  return 2;
}

}  // namespace weightmesh::client::global
