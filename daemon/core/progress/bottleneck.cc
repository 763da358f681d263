// One rule for each kind. The first that applies gives the answer.
#include "daemon/core/progress/bottleneck.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <map>
#include <optional>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

using PacedReplicas = std::vector<PacedReplica>;
using Finding = std::optional<Bottleneck>;

// Smaller losses of time are not worth a cure: as a share of a step, and in seconds.
constexpr double kLostShareMin = 0.1;
constexpr double kLostSecondsMin = 0.002;
// A machine stands out if it needs so many times as long as the median.
constexpr double kStandsOut = 1.3;
constexpr double kLinkStandsOut = 2;
// More frequent exchanges hardly lower the loss.
constexpr double kHarmlessLocalSteps = 4;
constexpr double kBusyOwnerShare = 0.7;

double IdleShare(const Pace& pace) { return pace.wait_share + pace.collective_share; }
double OwnStepSeconds(const Pace& pace) {
  return std::max(0.0, 1 - IdleShare(pace)) / pace.steps_per_second;
}

// The lower one of two.
template <typename Measure>
double MedianOf(const PacedReplicas& replicas, Measure measure) {
  std::vector<double> values;
  values.reserve(replicas.size());
  for (const PacedReplica& each : replicas) values.push_back(std::invoke(measure, each.pace));
  const auto middle = values.begin() + (std::ssize(values) - 1) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
}

template <typename Measure>
const PacedReplica& WithMost(const PacedReplicas& replicas, Measure measure) {
  return *std::ranges::max_element(
      replicas, {}, [&](const PacedReplica& each) { return std::invoke(measure, each.pace); });
}

// Null if none stands out.
template <typename Measure>
const PacedReplica* Outlier(const PacedReplicas& replicas, Measure measure,
                            double factor = kStandsOut) {
  const PacedReplica& most = WithMost(replicas, measure);
  return std::invoke(measure, most.pace) > factor * MedianOf(replicas, measure) ? &most : nullptr;
}

bool IsWorthACure(const PacedReplicas& replicas, double share) {
  return share >= kLostShareMin &&
         share >= kLostSecondsMin * MedianOf(replicas, &Pace::steps_per_second);
}

std::string InPercent(double share) { return absl::StrCat(std::lround(100 * share), " %"); }

// "limited by the link of node-c: …" if a machine is to blame, or else "limited by the links: …".
Bottleneck Blame(Bottleneck::Kind kind, const PacedReplica* who, const char* of_one,
                 const char* of_all, const std::string& evidence, std::string cure) {
  Bottleneck found = {.kind = kind, .cure = std::move(cure)};
  if (who != nullptr) found.node = who->node;
  if (who != nullptr) found.machine = who->machine;
  found.finding =
      absl::StrCat("limited by ", who != nullptr ? of_one : of_all, found.machine, ": ", evidence);
  return found;
}

Bottleneck BlameTrainer(const PacedReplica& who, const std::string& evidence, const char* cure) {
  return Blame(Bottleneck::kSlowTrainer, &who, "a slow trainer on ", "", evidence, cure);
}

Bottleneck BlameLink(const PacedReplica* who, const std::string& evidence,
                     const char* cure_for_all) {
  return Blame(Bottleneck::kLink, who, "the link of ", "the links", evidence,
               who != nullptr ? "Give that machine a faster link, or evict it" : cure_for_all);
}

// A slow link makes all of its machine's sends slow, or the sends of most others to it.
const PacedReplica* WithSlowestLink(const PacedReplicas& replicas) {
  std::map<uint64_t, size_t> complaints;
  for (const PacedReplica& each : replicas) ++complaints[each.pace.slow_node];
  for (const PacedReplica& each : replicas) {
    if (each.node.low != 0 && 2 * complaints[each.node.low] > replicas.size()) return &each;
  }
  const auto is_measured = [](const PacedReplica& each) { return each.pace.best_link_rate > 0; };
  if (!std::ranges::all_of(replicas, is_measured)) return nullptr;
  return Outlier(
      replicas, [](const Pace& pace) { return 1 / pace.best_link_rate; }, kLinkStandsOut);
}

// Messages wait in the network, or in daemons that get no processor.
Bottleneck BlameTransport(const PacedReplicas& replicas, const std::string& evidence,
                          const char* cure_for_links) {
  const auto starved = std::ranges::count_if(replicas, &Pace::is_starved, &PacedReplica::pace);
  if (starved == 0) return BlameLink(WithSlowestLink(replicas), evidence, cure_for_links);
  const bool are_most = 2 * starved > std::ssize(replicas);
  return Blame(Bottleneck::kOwner, are_most ? nullptr : &WithMost(replicas, &Pace::is_starved),
               "the processor of ", "the processors", evidence, "Leave a core free for the daemon");
}

// Null if no trainer's own work takes clearly longer than the others'.
const PacedReplica* SlowestTrainer(const PacedReplicas& replicas, double factor = kStandsOut) {
  const PacedReplica* slowest = Outlier(replicas, OwnStepSeconds, factor);
  const bool matters =
      slowest != nullptr &&
      OwnStepSeconds(slowest->pace) > MedianOf(replicas, OwnStepSeconds) + kLostSecondsMin;
  return matters ? slowest : nullptr;
}

std::string CompareSteps(const PacedReplicas& replicas, const PacedReplica& slowest) {
  return absl::StrCat("its step takes ", std::lround(1e3 * OwnStepSeconds(slowest.pace)),
                      " ms instead of ", std::lround(1e3 * MedianOf(replicas, OwnStepSeconds)));
}

// What the slowest trainer waits as well has another cause. A busy owner holds its trainer up.
Finding AwaitedTrainer(const PacedReplicas& replicas) {
  const bool is_noisy = MedianOf(replicas, &Pace::is_starved) > 0;
  const PacedReplica* slowest = SlowestTrainer(replicas, is_noisy ? kStandsOut : 1 + kLostShareMin);
  if (slowest == nullptr || slowest->pace.owner_share >= kBusyOwnerShare) return std::nullopt;
  const double others =
      1 - MedianOf(replicas, [](const Pace& pace) { return 1 - IdleShare(pace); });
  if (others - IdleShare(slowest->pace) < std::max(kLostShareMin, others / 2)) return std::nullopt;
  return BlameTrainer(
      *slowest,
      absl::StrCat(CompareSteps(replicas, *slowest), ", and the others wait ", InPercent(others),
                   " of the time"),
      "Speed it up or evict it. With local steps, a loop over mesh.until lets it skip steps");
}

Finding CostlyCollectives(const PacedReplicas& replicas) {
  const double share = MedianOf(replicas, &Pace::collective_share);
  if (!IsWorthACure(replicas, share) || share < MedianOf(replicas, &Pace::wait_share))
    return std::nullopt;
  return Blame(Bottleneck::kCollectives, nullptr, "", "the script's collectives",
               absl::StrCat("they take ", InPercent(share), " of the time"),
               "Log, evaluate or save less often");
}

// The figure grows with the steps until the first sync is over. In a large run most replicas may
// not have told theirs since its beginning.
double LocalStepsOf(const PacedReplicas& replicas) {
  const Pace& newest = WithMost(replicas, &Pace::run_step).pace;
  const auto step = [](const Pace& pace) { return static_cast<double>(pace.run_step); };
  const bool are_outdated = 2 * MedianOf(replicas, step) < step(newest);
  return are_outdated ? newest.local_steps : MedianOf(replicas, &Pace::local_steps);
}

// A global model syncs more rarely instead of waiting, unless the run is short.
Finding RareSyncs(const PacedReplicas& replicas) {
  const double steps = LocalStepsOf(replicas);
  const double wait = MedianOf(replicas, &Pace::wait_share);
  const bool waits = IsWorthACure(replicas, wait);
  if (steps == 0 || (steps <= kHarmlessLocalSteps && !waits)) return std::nullopt;
  std::string evidence = absl::StrCat("a weight syncs every ", std::lround(steps), " steps");
  if (waits)
    absl::StrAppend(&evidence, ", and the trainers wait ", InPercent(wait), " of the time");

  const double cap = WithMost(replicas, &Pace::cap_steps).pace.cap_steps;
  const double encoding = WithMost(replicas, &Pace::encoding_steps).pace.encoding_steps;
  // The result of an update needs a step or two on top of the least interval.
  const auto explains = [steps](double least) {
    return least > 2 && kStandsOut * least + 2 >= steps;
  };
  if (cap >= encoding && explains(cap)) {
    return Blame(Bottleneck::kBandwidthCap, Outlier(replicas, &Pace::cap_steps),
                 "bandwidth_mbit on ", "bandwidth_mbit", evidence, "Raise it, or leave it out");
  }
  if (explains(encoding) && !waits) {
    return Blame(Bottleneck::kEncoding, Outlier(replicas, &Pace::encoding_steps), "encoding on ",
                 "encoding", evidence, "Take larger batches, or keep the model on a CUDA device");
  }
  const PacedReplica& owner = WithMost(replicas, &Pace::owner_share);
  if (owner.pace.owner_share >= kBusyOwnerShare) {
    return Blame(Bottleneck::kOwner, &owner, "the processor of ", "", evidence,
                 "Leave more cores free there, or add machines, so that each owns less");
  }
  // An owner waits for the update of a slow trainer, too.
  const PacedReplica* slowest = SlowestTrainer(replicas);
  if (slowest != nullptr && !waits &&
      explains(2 * OwnStepSeconds(slowest->pace) * MedianOf(replicas, &Pace::steps_per_second)))
    return std::nullopt;
  return BlameTransport(replicas, evidence, "Take larger batches, or use faster links");
}

Finding CostlyGossip(const PacedReplicas& replicas) {
  const double wait = MedianOf(replicas, &Pace::wait_share);
  const double passes = MedianOf(replicas, &Pace::encoding_share);
  if (MedianOf(replicas, &Pace::local_steps) != 0 ||
      !IsWorthACure(replicas, std::max(wait, passes)))
    return std::nullopt;
  constexpr char kCure[] = R"(Exchange less often, with local_steps="auto")";
  if (wait >= passes)
    return BlameTransport(
        replicas, absl::StrCat("the trainers wait ", InPercent(wait), " of the time"), kCure);
  return Blame(
      Bottleneck::kEncoding, Outlier(replicas, &Pace::encoding_share), "encoding on ", "encoding",
      absl::StrCat("passes over the weights take ", InPercent(passes), " of the time"), kCure);
}

// In a large run the others' figures may be from before a pause of all.
bool HasRunGoneOn(const PacedReplicas& replicas, const Pace& idle) {
  const Pace& lead = WithMost(replicas, &Pace::run_step).pace;
  return idle.run_step == 0 ||
         (lead.idle_seconds == 0 && static_cast<double>(lead.run_step - idle.run_step) >
                                        double{lead.steps_per_second} * idle.idle_seconds / 4);
}

Finding WeakMachine(const PacedReplicas& replicas) {
  if (const PacedReplica* slowest = SlowestTrainer(replicas)) {
    return BlameTrainer(
        *slowest, CompareSteps(replicas, *slowest) + ", so it trains less. Nobody waits for it",
        "Look at its GPU and its data loader");
  }
  const auto left_out = std::ranges::find_if(replicas, &PacedReplica::is_left_out);
  if (left_out == replicas.end()) return std::nullopt;
  return BlameLink(&*left_out, "it misses most exchanges, and nobody waits for it", "");
}

}  // namespace

Bottleneck FindBottleneck(std::vector<PacedReplica> replicas) {
  std::erase_if(replicas, [](const PacedReplica& each) {
    return each.pace.steps_per_second == 0 && each.pace.idle_seconds == 0;
  });
  if (replicas.empty()) return {.finding = "too few steps were measured to name a bottleneck"};
  if (const PacedReplica& idle = WithMost(replicas, &Pace::idle_seconds);
      idle.pace.idle_seconds != 0) {
    const std::string pause = absl::StrCat(" for ", idle.pace.idle_seconds, " s");
    if (MedianOf(replicas, &Pace::idle_seconds) != 0 || !HasRunGoneOn(replicas, idle.pace))
      return {.finding = "most trainers have made no step" + pause,
              .cure = "If they do not evaluate or save, read their logs"};
    return BlameTrainer(idle, "it has made no step" + pause,
                        "If it does not evaluate or save, read its log");
  }
  for (const auto rule :
       {AwaitedTrainer, CostlyCollectives, RareSyncs, CostlyGossip, WeakMachine}) {
    if (Finding found = replicas.size() > 1 ? rule(replicas) : std::nullopt)
      return *std::move(found);
  }
  return {.kind = Bottleneck::kNone, .finding = "limited only by the trainers' own speed"};
}

}  // namespace weightmesh
