// Finds out what limits a run's speed. FindBottlenecks, at the end, first looks for a stall. It
// then applies the rules of this file in the order of their harm, and the first one that matches
// gives the main finding.
//
// Each replica reports a Pace: its speed, and the shares (fractions) of its time that go to waiting
// for weights, to the script's collectives, to encoding updates, and to its work as an owner.
//
// Replicas either gossip, and then report 0 local steps, or keep a global model as in DiLoCo. With
// a global model they sync in the background, so a slow link shows as many local steps instead of
// waits. Each replica there *owns* a slice of the model, and runs the outer optimizer for it.
//
// A rule returns a Finding, which is empty if it does not match. The Blame functions word one.
// Outlier returns the replica that stands out from the median by kOutlierFactor, or null. A replica
// *is starved* if its machine lacks processor time.
#include "daemon/core/progress/bottleneck.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/progress/blame.h"
#include "daemon/core/progress/pace_statistics.h"
#include "daemon/core/progress/slow_links.h"
#include "daemon/core/progress/stalls.h"

namespace weightmesh {
namespace bottleneck {
namespace {

// A loss of time is reported only above both this share of a step and these seconds per step.
// Smaller ones are not worth the user's attention.
constexpr double kLostShareMin = 0.1;
constexpr double kLostSecondsMin = 0.002;
// Syncing more often than this hardly lowers the loss, so such an interval is no bottleneck.
constexpr double kHarmlessLocalSteps = 4;
// An owner whose reducer threads are busy for this share of the time limits the syncs.
constexpr double kBusyOwnerShare = 0.7;

bool RunsUnderDdp(const PacedReplica& replica) { return replica.pace.ranks.count != 0; }
double IdleShare(const Pace& pace) { return pace.wait_share + pace.collective_share; }
// The time of a step without its waits for other machines.
double OwnStepSeconds(const Pace& pace) {
  return std::max(0.0, 1 - IdleShare(pace)) / pace.steps_per_second;
}

// Whether losing that share of the time is worth reporting.
bool IsWorthReporting(const PacedReplicas& replicas, double share) {
  return share >= kLostShareMin &&
         share >= kLostSecondsMin * MedianOf(replicas, &Pace::steps_per_second);
}

std::string InPercent(double share) { return absl::StrCat(std::lround(100 * share), " %"); }

Bottleneck BlameTrainer(const PacedReplica& culprit, const std::string& evidence,
                        const char* advice) {
  return BlameMachine(Bottleneck::kSlowTrainer, culprit, "a slow trainer on ", evidence, advice);
}

// Null if no trainer's own work takes more than `factor` times the median.
const PacedReplica* SlowestTrainer(const PacedReplicas& replicas, double factor = kOutlierFactor) {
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

// The share of the time for which the typical trainer waits. It is the upper median, because the
// slowest trainer waits least, and must not be taken as typical.
double UsualIdleShare(const PacedReplicas& replicas) {
  return 1 - MedianOf(replicas, [](const Pace& pace) { return 1 - IdleShare(pace); });
}

// Rule: the others wait for one slow trainer. Time that this trainer waits, too, has another cause.
// It is not blamed if its processor is busy with outer steps.
Finding AwaitedTrainer(const PacedReplicas& replicas) {
  // On overloaded machines step times vary more, so a trainer must stand out further.
  const bool is_noisy = MedianOf(replicas, &Pace::is_starved) > 0;
  const PacedReplica* slowest =
      SlowestTrainer(replicas, is_noisy ? kOutlierFactor : 1 + kLostShareMin);
  if (slowest == nullptr || slowest->pace.owner_share >= kBusyOwnerShare) return std::nullopt;
  // The others must wait clearly longer than the slowest trainer, and at least twice as long.
  const double others = UsualIdleShare(replicas);
  const double extra_wait = others - IdleShare(slowest->pace);
  if (extra_wait < std::max(kLostShareMin, others / 2)) return std::nullopt;
  // Its slowness must explain at least half of that. After a pause of all, one machine may only
  // seem to wait less, because its figures no longer include that pause.
  const double explained = 1 - MedianOf(replicas, OwnStepSeconds) / OwnStepSeconds(slowest->pace);
  if (2 * explained < extra_wait) return std::nullopt;
  return MarkAwaited(BlameTrainer(
      *slowest,
      absl::StrCat(CompareSteps(replicas, *slowest), ", and the others wait ", InPercent(others),
                   " of the time"),
      RunsUnderDdp(*slowest) ? "Look at its GPUs and its data loaders, or replace it"
                             : "Speed it up or evict it. With local steps, a loop over "
                               "mesh.until lets it skip steps"));
}

// Rule: the script's collectives and global averages take a large share of the time.
Finding CostlyCollectives(const PacedReplicas& replicas) {
  // If the others wait for a slow trainer, only its own waits are the cost of the collectives.
  const double share = AwaitedTrainer(replicas).has_value()
                           ? WithHighest(replicas, OwnStepSeconds).pace.collective_share
                           : MedianOf(replicas, &Pace::collective_share);
  // If the waits for weights are larger, a later rule explains those.
  if (!IsWorthReporting(replicas, share) || share < MedianOf(replicas, &Pace::wait_share))
    return std::nullopt;
  const std::string time = InPercent(share) + " of the time";
  if (Finding link = AwaitedLink(
          replicas, "all machines wait for it in collectives and global averages, " + time))
    return link;
  return BlameRun(Bottleneck::kCollectives, "the script's collectives", "they take " + time,
                  kCollectivesAdvice);
}

// The run's sync interval. A replica's figure grows until its first sync is over, and in a large
// run most reports may still date from then. The newest one is used in that case.
double LocalStepsOf(const PacedReplicas& replicas) {
  const Pace& newest = WithHighest(replicas, &Pace::run_step).pace;
  const auto step = [](const Pace& pace) { return static_cast<double>(pace.run_step); };
  const bool are_outdated = 2 * MedianOf(replicas, step) < step(newest);
  return are_outdated ? newest.local_steps : MedianOf(replicas, &Pace::local_steps);
}

// Rule: replicas with a global model sync rarely. The cause is the user's bandwidth limit, the
// encoding, an owner's processor or a link, checked in this order.
Finding RareSyncs(const PacedReplicas& replicas) {
  const double steps = LocalStepsOf(replicas);
  const double wait = MedianOf(replicas, &Pace::wait_share);
  const bool waits = IsWorthReporting(replicas, wait);
  if (steps == 0 || (steps <= kHarmlessLocalSteps && !waits)) return std::nullopt;
  std::string evidence = absl::StrCat("a weight syncs every ", std::lround(steps), " steps");
  if (waits)
    absl::StrAppend(&evidence, ", and the trainers wait ", InPercent(wait), " of the time");

  // The least intervals that the bandwidth limit and the encoding allow.
  const double cap = WithHighest(replicas, &Pace::cap_steps).pace.cap_steps;
  const double encoding = WithHighest(replicas, &Pace::encoding_steps).pace.encoding_steps;
  // Whether a cause that demands at least `least` steps between syncs explains the interval. The
  // result of an update needs a step or two on top of that.
  const auto explains = [steps](double least) {
    return least > 2 && kOutlierFactor * least + 2 >= steps;
  };
  if (cap >= encoding && explains(cap)) {
    return Blame(Bottleneck::kBandwidthCap, Outlier(replicas, &Pace::cap_steps),
                 "bandwidth_mbit on ", "bandwidth_mbit", evidence, "Raise it, or leave it out");
  }
  if (explains(encoding) && !waits) {
    return Blame(Bottleneck::kEncoding, Outlier(replicas, &Pace::encoding_steps), "encoding on ",
                 "encoding", evidence, "Take larger batches, or move a CPU model to a GPU");
  }
  const PacedReplica& owner = WithHighest(replicas, &Pace::owner_share);
  if (owner.pace.owner_share >= kBusyOwnerShare) {
    return BlameMachine(Bottleneck::kOwner, owner, "the processor of ", evidence,
                        "Leave more cores free there, or add machines, so that each owns less");
  }
  // An owner also waits for the update of a slow trainer. If two steps of that trainer explain the
  // interval, Straggler reports it instead.
  if (const PacedReplica* slowest = SlowestTrainer(replicas); slowest != nullptr && !waits) {
    const double usual_steps_per_slow_step =
        OwnStepSeconds(slowest->pace) * MedianOf(replicas, &Pace::steps_per_second);
    if (explains(2 * usual_steps_per_slow_step)) return std::nullopt;
  }
  // What is left is a starved machine or a busy link. If a daemon has reported no link_load yet,
  // its links may be the cause.
  const auto may_delay = [](const PacedReplica& each) {
    const std::optional<LinkLoad>& load = each.pace.link_load;
    return each.pace.is_starved || !load.has_value() || load->busy_share >= kBusyLinkShare;
  };
  if (std::ranges::any_of(replicas, may_delay))
    return BlameTransport(replicas, evidence, "Take larger batches, or use faster links");
  if (!waits) return std::nullopt;
  return Bottleneck{.finding = evidence + ", though no link or processor is busy"};
}

// Rule: without a global model, waiting for weights or mixing them takes a large share of the time.
Finding CostlyGossip(const PacedReplicas& replicas) {
  const double wait = MedianOf(replicas, &Pace::wait_share);
  const double encoding_share = MedianOf(replicas, &Pace::encoding_share);
  if (MedianOf(replicas, &Pace::local_steps) != 0 ||
      !IsWorthReporting(replicas, std::max(wait, encoding_share)))
    return std::nullopt;
  constexpr char kAdvice[] = R"(Exchange less often, with local_steps="auto")";
  if (wait >= encoding_share)
    return BlameTransport(
        replicas, absl::StrCat("the trainers wait ", InPercent(wait), " of the time"), kAdvice);
  return Blame(
      Bottleneck::kEncoding, Outlier(replicas, &Pace::encoding_share), "encoding on ", "encoding",
      absl::StrCat("passes over the weights take ", InPercent(encoding_share), " of the time"),
      kAdvice);
}

// Rule: one trainer is slower than the rest, although nobody may wait for it.
Finding Straggler(const PacedReplicas& replicas) {
  const PacedReplica* slowest = SlowestTrainer(replicas);
  if (slowest == nullptr) return std::nullopt;
  const char* effect = UsualIdleShare(replicas) < kLostShareMin ? ", so it trains less" : "";
  if (RunsUnderDdp(*slowest)) effect = ", so it sets the pace";
  return BlameTrainer(*slowest, CompareSteps(replicas, *slowest) + effect,
                      "Look at its GPU and its data loader");
}

// Rule: a replica is left out of most exchanges for its slow link.
Finding LeftOutReplica(const PacedReplicas& replicas) {
  const auto left_out = std::ranges::find_if(replicas, &PacedReplica::is_left_out);
  if (left_out == replicas.end()) return std::nullopt;
  return BlameLink(&*left_out, "it misses most exchanges, and global averages wait for it", "");
}

// The findings for a run in which all trainers make steps.
std::vector<Bottleneck> ApplySpeedRules(const PacedReplicas& replicas) {
  std::vector<Bottleneck> all;
  for (const auto rule :
       {AwaitedTrainer, CostlyCollectives, RareSyncs, CostlyGossip, Straggler, LeftOutReplica}) {
    Finding found = replicas.size() > 1 ? rule(replicas) : std::nullopt;
    if (!found.has_value()) continue;
    // A later rule is added only if it names another machine. RareSyncs and CostlyGossip would
    // claim any wait as theirs, so they count only if nothing else explains it.
    const bool claims_any_wait = rule == RareSyncs || rule == CostlyGossip;
    const bool names_another_machine =
        !found->machine.empty() && !std::ranges::contains(all, found->node, &Bottleneck::node);
    if (all.empty() || (names_another_machine && !claims_any_wait))
      all.push_back(*std::move(found));
  }
  if (!all.empty()) return all;
  return {{.kind = Bottleneck::kNone, .finding = "limited only by the trainers' own speed"}};
}

}  // namespace
}  // namespace bottleneck

std::vector<Bottleneck> FindBottlenecks(std::vector<PacedReplica> replicas) {
  // The others have given up waiting for these. They are reported as lost machines instead.
  std::erase_if(replicas, [](const PacedReplica& each) { return each.pace.ranks.have_timed_out; });
  std::vector<Bottleneck> stalls = bottleneck::ExplainLongWait(replicas);
  if (!stalls.empty()) return stalls;
  // These have not been measured yet.
  std::erase_if(replicas, [](const PacedReplica& each) {
    return each.pace.steps_per_second == 0 && each.pace.idle_seconds == 0;
  });
  if (replicas.empty()) return {{.finding = "too few steps were measured to name a bottleneck"}};
  if (auto idle = bottleneck::IdleTrainer(replicas)) return {*std::move(idle)};
  return bottleneck::ApplySpeedRules(replicas);
}

std::string NameWithRanks(const std::string& machine, const DdpRanks& ranks) {
  if (ranks.count == 0) return machine;
  if (ranks.count == 1) return absl::StrCat(machine, " (rank ", ranks.first, ")");
  return absl::StrCat(machine, " (ranks ", ranks.first, " to ", ranks.first + ranks.count - 1, ")");
}

}  // namespace weightmesh
