// Finds out what limits a run's speed, and words the finding and the advice for the user. Each
// replica reports a Pace: its speed, and the *shares* (fractions) of its time spent waiting,
// encoding and so on. FindBottlenecks, at the end, applies one rule for each kind of bottleneck,
// such as a stalled machine, a slow trainer or a slow link. The first that applies gives the main
// finding.
//
// Replicas either *gossip*, or keep a *global model* as in DiLoCo. With a global model they sync in
// the background every few *local steps*, so a slow link shows as rare syncs instead of waits. Each
// replica there is the *owner* of a slice of the model, and computes its outer steps. A *global
// average* is an exact mean of all replicas. A daemon is *starved* if it waits long for a
// processor.
//
// The fields of a Pace that the rules read:
//
// - wait_share (for other replicas' weights), collective_share (in the script's collectives, saves
//   and global averages), encoding_share (compressing) and owner_share (outer steps).
// - local_steps: the steps between two syncs, or 0 with gossip.
// - run_step: the run's step that it has reached. idle_seconds: how long it has made no step, or 0
//   if that is not unusual. activity: what it does now, and for activity_seconds so far.
// - ranks: its processes under `weightmesh run --ddp`. Without --ddp their count is 0.
// - best_link_rate: its rate to the fastest receiver. slow_node: the low half of its slowest
//   receiver's id, or 0 if none stands out. link_load has the same two for the time in which the
//   trainer waits, and the busiest link's share of that time (awaited_share). Its busy_share is the
//   share of all time in which any link is busy.
#include "daemon/core/progress/bottleneck.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/progress/link_load_meter.h"

namespace weightmesh {
namespace {

using PacedReplicas = std::vector<PacedReplica>;
using Finding = std::optional<Bottleneck>;

// A loss of time is reported only above both this share of a step and these seconds per step.
// Smaller ones are not worth the user's attention.
constexpr double kLostShareMin = 0.1;
constexpr double kLostSecondsMin = 0.002;
// A machine is blamed if it needs this many times as long as the median. Measured link rates vary
// more than step times, so they have a higher factor.
constexpr double kStandsOut = 1.3;
constexpr double kLinkStandsOut = 2;
// Syncing more often than this hardly lowers the loss, so such an interval is no bottleneck.
constexpr double kHarmlessLocalSteps = 4;
// An owner whose reducer threads are busy for this share of the time limits the syncs.
constexpr double kBusyOwnerShare = 0.7;
// Links that are busy for less of the time do not explain rare syncs.
constexpr double kBusyLinkShare = 0.25;
// A wait is reported as a stall after the longer of these. Shorter waits show later, in the shares
// of the next steps.
constexpr double kStallSecondsMin = 10;
constexpr double kStallStepsMin = 3;

constexpr char kStallCure[] = "If it does not evaluate or save, it hangs: read its log";
constexpr char kCollectivesCure[] = "Log, evaluate or save less often";

LinkLoad LinkLoadOf(const Pace& pace) { return pace.link_load.value_or(LinkLoad{}); }
double IdleShare(const Pace& pace) { return pace.wait_share + pace.collective_share; }
// The time of a step without its waits for other machines.
double OwnStepSeconds(const Pace& pace) {
  return std::max(0.0, 1 - IdleShare(pace)) / pace.steps_per_second;
}

// The median of `measure`, a function or a field of Pace. Of an even count it is the lower one.
template <typename Measure>
double MedianOf(const PacedReplicas& replicas, Measure measure) {
  std::vector<double> values;
  values.reserve(replicas.size());
  for (const PacedReplica& each : replicas) values.push_back(std::invoke(measure, each.pace));
  const auto middle = values.begin() + (std::ssize(values) - 1) / 2;
  std::ranges::nth_element(values, middle);
  return *middle;
}

// The replica with the highest `measure`.
template <typename Measure>
const PacedReplica& WithMost(const PacedReplicas& replicas, Measure measure) {
  return *std::ranges::max_element(
      replicas, {}, [&](const PacedReplica& each) { return std::invoke(measure, each.pace); });
}

// The replica whose `measure` exceeds `factor` times the median, or null.
template <typename Measure>
const PacedReplica* Outlier(const PacedReplicas& replicas, Measure measure,
                            double factor = kStandsOut) {
  const PacedReplica& most = WithMost(replicas, measure);
  return std::invoke(measure, most.pace) > factor * MedianOf(replicas, measure) ? &most : nullptr;
}

// Whether losing that share of the time is worth reporting.
bool IsWorthACure(const PacedReplicas& replicas, double share) {
  return share >= kLostShareMin &&
         share >= kLostSecondsMin * MedianOf(replicas, &Pace::steps_per_second);
}

std::string InPercent(double share) { return absl::StrCat(std::lround(100 * share), " %"); }

// Builds a finding. If `who` is to blame, it reads "limited by <of_one><machine>: <evidence>", and
// otherwise "limited by <of_all>: <evidence>".
Bottleneck Blame(Bottleneck::Kind kind, const PacedReplica* who, const char* of_one,
                 const char* of_all, const std::string& evidence, std::string cure) {
  Bottleneck found = {.kind = kind, .cure = std::move(cure)};
  if (who != nullptr) found.node = who->node;
  if (who != nullptr) found.machine = who->machine;
  const std::string culprit =
      who != nullptr ? of_one + NameWithRanks(who->machine, who->pace.ranks) : of_all;
  found.finding = absl::StrCat("limited by ", culprit, ": ", evidence);
  return found;
}

// Notes that the other machines were seen to wait for the culprit.
Bottleneck MarkAwaited(Bottleneck found) {
  found.is_awaited = true;
  return found;
}

Bottleneck BlameStall(const PacedReplica& who, const std::string& evidence) {
  Bottleneck found =
      Blame(Bottleneck::kSlowTrainer, &who, "a stalled trainer on ", "", evidence, kStallCure);
  found.is_stall = true;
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

// The replica whose link is clearly the slowest, or null. Either most replicas name its daemon as
// their slowest receiver, or even its own fastest link is much slower than the others'.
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

// Like WithSlowestLink, but from what was measured while the trainers waited: the machine whose
// link is both busy and slow then, or null. REQUIRES: one replica of each machine, and at least
// three.
const PacedReplica* WithAwaitedLink(const PacedReplicas& machines) {
  std::map<uint64_t, size_t> complaints;
  for (const PacedReplica& each : machines) ++complaints[LinkLoadOf(each.pace).slow_node];
  for (const PacedReplica& each : machines) {
    if (each.node.low != 0 && 2 * complaints[each.node.low] >= machines.size()) return &each;
  }
  const auto best_rate = [](const Pace& pace) { return LinkLoadOf(pace).best_rate; };
  double rate_max = MedianOf(machines, best_rate) / kAwaitedLinkSlowdown;
  const PacedReplica* slowest = nullptr;
  for (const PacedReplica& each : machines) {
    const LinkLoad load = LinkLoadOf(each.pace);
    // A link explains a wait only if it is busy for enough of it, and several times slower than the
    // median.
    if (load.awaited_share < kAwaitedLinkShareMin || load.best_rate >= rate_max) continue;
    slowest = &each;
    rate_max = load.best_rate;
  }
  return slowest;
}

// Finds the one link that explains the waits in collectives and global averages.
Finding AwaitedLink(PacedReplicas replicas, const std::string& evidence) {
  // Keep one replica of each machine.
  std::set<NodeId> seen;
  std::erase_if(replicas,
                [&seen](const PacedReplica& each) { return !seen.insert(each.node).second; });
  if (replicas.size() < 2) return std::nullopt;
  if (replicas.size() == 2) {  // nothing shows which end is slow
    const Pace& one = replicas[0].pace;
    const Pace& other = replicas[1].pace;
    const double busy = std::max(LinkLoadOf(one).awaited_share, LinkLoadOf(other).awaited_share);
    if (busy < kAwaitedLinkShareMin || one.is_starved || other.is_starved) return std::nullopt;
    const auto [first, second] = std::minmax(replicas[0].machine, replicas[1].machine);
    const std::string link = absl::StrCat("the link between ", first, " and ", second);
    return MarkAwaited(Blame(Bottleneck::kCollectives, nullptr, "", link.c_str(), evidence,
                             absl::StrCat(kCollectivesCure, ", or use a faster link")));
  }
  const PacedReplica* who = WithAwaitedLink(replicas);
  if (who == nullptr) return std::nullopt;
  // If only this daemon is starved, its processor is the cause, though it looks like a slow link.
  // The median of the flags is 0 if at least half of the daemons are not starved.
  if (who->pace.is_starved && MedianOf(replicas, &Pace::is_starved) == 0) {
    return MarkAwaited(Blame(Bottleneck::kOwner, who, "the processor of ", "", evidence,
                             "Leave a core free for the daemon"));
  }
  return MarkAwaited(
      Blame(Bottleneck::kLink, who, "the link of ", "", evidence,
            "Give that machine a faster link, or log, evaluate and save less often"));
}

// Blames the delay of messages on starved daemons if there are any, and otherwise on the links.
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
  const PacedReplica* slowest = SlowestTrainer(replicas, is_noisy ? kStandsOut : 1 + kLostShareMin);
  if (slowest == nullptr || slowest->pace.owner_share >= kBusyOwnerShare) return std::nullopt;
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
      slowest->pace.ranks.count != 0 ? "Look at its GPUs and its data loaders, or replace it"
                                     : "Speed it up or evict it. With local steps, a loop over "
                                       "mesh.until lets it skip steps"));
}

// Rule: the script's collectives and global averages take a large share of the time.
Finding CostlyCollectives(const PacedReplicas& replicas) {
  // If the others wait for a slow trainer, only its own waits are the cost of the collectives.
  const double share = AwaitedTrainer(replicas).has_value()
                           ? WithMost(replicas, OwnStepSeconds).pace.collective_share
                           : MedianOf(replicas, &Pace::collective_share);
  // If the waits for weights are larger, a later rule explains those.
  if (!IsWorthACure(replicas, share) || share < MedianOf(replicas, &Pace::wait_share))
    return std::nullopt;
  const std::string time = InPercent(share) + " of the time";
  if (Finding link = AwaitedLink(
          replicas, "all machines wait for it in collectives and global averages, " + time))
    return link;
  return Blame(Bottleneck::kCollectives, nullptr, "", "the script's collectives",
               "they take " + time, kCollectivesCure);
}

// The run's sync interval. A replica's figure grows until its first sync is over, and in a large
// run most reports may still date from then. The newest one is used in that case.
double LocalStepsOf(const PacedReplicas& replicas) {
  const Pace& newest = WithMost(replicas, &Pace::run_step).pace;
  const auto step = [](const Pace& pace) { return static_cast<double>(pace.run_step); };
  const bool are_outdated = 2 * MedianOf(replicas, step) < step(newest);
  return are_outdated ? newest.local_steps : MedianOf(replicas, &Pace::local_steps);
}

// Rule: replicas with a global model sync rarely. The cause is the user's bandwidth limit, the
// encoding, an owner's processor or a link, checked in this order.
Finding RareSyncs(const PacedReplicas& replicas) {
  const double steps = LocalStepsOf(replicas);
  const double wait = MedianOf(replicas, &Pace::wait_share);
  const bool waits = IsWorthACure(replicas, wait);
  if (steps == 0 || (steps <= kHarmlessLocalSteps && !waits)) return std::nullopt;
  std::string evidence = absl::StrCat("a weight syncs every ", std::lround(steps), " steps");
  if (waits)
    absl::StrAppend(&evidence, ", and the trainers wait ", InPercent(wait), " of the time");

  // The least intervals that the bandwidth limit and the encoding allow.
  const double cap = WithMost(replicas, &Pace::cap_steps).pace.cap_steps;
  const double encoding = WithMost(replicas, &Pace::encoding_steps).pace.encoding_steps;
  // Whether a cause that demands at least `least` steps between syncs explains the interval. The
  // result of an update needs a step or two on top of that.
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
  // An owner also waits for the update of a slow trainer. WeakTrainer reports that case.
  const PacedReplica* slowest = SlowestTrainer(replicas);
  // The test is whether two of its steps, counted in usual steps, explain the interval.
  if (slowest != nullptr && !waits &&
      explains(2 * OwnStepSeconds(slowest->pace) * MedianOf(replicas, &Pace::steps_per_second)))
    return std::nullopt;
  // An older daemon does not tell whether its links are busy, so they may be the cause.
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
      !IsWorthACure(replicas, std::max(wait, encoding_share)))
    return std::nullopt;
  constexpr char kCure[] = R"(Exchange less often, with local_steps="auto")";
  if (wait >= encoding_share)
    return BlameTransport(
        replicas, absl::StrCat("the trainers wait ", InPercent(wait), " of the time"), kCure);
  return Blame(
      Bottleneck::kEncoding, Outlier(replicas, &Pace::encoding_share), "encoding on ", "encoding",
      absl::StrCat("passes over the weights take ", InPercent(encoding_share), " of the time"),
      kCure);
}

// Whether the others have clearly trained on since `idle` stopped. In a large run their reported
// speeds may be from before a pause of all, so the steps are compared: the leader must have gained
// a quarter of what its speed would give.
bool HasRunGoneOn(const PacedReplicas& replicas, const Pace& idle) {
  if (idle.run_step == 0) return true;  // it has reported no step to compare
  const Pace& lead = WithMost(replicas, &Pace::run_step).pace;
  const auto steps_gained = static_cast<double>(lead.run_step - idle.run_step);
  const double steps_expected = double{lead.steps_per_second} * idle.idle_seconds;
  return lead.idle_seconds == 0 && steps_gained > steps_expected / 4;
}

// Rule: one trainer is slower than the rest, although nobody may wait for it.
Finding WeakTrainer(const PacedReplicas& replicas) {
  const PacedReplica* slowest = SlowestTrainer(replicas);
  if (slowest == nullptr) return std::nullopt;
  const char* effect = UsualIdleShare(replicas) < kLostShareMin ? ", so it trains less" : "";
  if (slowest->pace.ranks.count != 0) effect = ", so it sets the pace";
  return BlameTrainer(*slowest, CompareSteps(replicas, *slowest) + effect,
                      "Look at its GPU and its data loader");
}

// Rule: a replica is left out of most exchanges for its slow link.
Finding WeakLink(const PacedReplicas& replicas) {
  const auto left_out = std::ranges::find_if(replicas, &PacedReplica::is_left_out);
  if (left_out == replicas.end()) return std::nullopt;
  return BlameLink(&*left_out, "it misses most exchanges, and global averages wait for it", "");
}

// The replicas that have been in `activity` for unusually long, the longest first.
PacedReplicas StuckIn(const PacedReplicas& replicas, TrainerActivity activity) {
  PacedReplicas stuck;
  for (const PacedReplica& each : replicas) {
    const Pace& pace = each.pace;
    // A working trainer is measured against its own usual step. A wait has no usual length.
    const double usual = activity == TrainerActivity::kWorking ? pace.ranks.step_seconds : 0;
    if (pace.activity == activity &&
        pace.activity_seconds >= std::max(kStallSecondsMin, kStallStepsMin * usual))
      stuck.push_back(each);
  }
  std::ranges::stable_sort(stuck, std::greater(),
                           [](const PacedReplica& each) { return each.pace.activity_seconds; });
  return stuck;
}

// Explains a long wait that still goes on, or returns nothing. Step times cannot show its cause,
// because nobody makes a step. So it looks at what each trainer is doing now.
std::vector<Bottleneck> ExplainLongWait(const PacedReplicas& replicas) {
  const PacedReplicas waiting = StuckIn(replicas, TrainerActivity::kWaiting);
  const PacedReplicas averaging = StuckIn(replicas, TrainerActivity::kAveraging);
  if (waiting.empty() && averaging.empty()) return {};
  std::vector<Bottleneck> stalls;
  const auto blame = [&stalls](const PacedReplicas& stuck, const char* what) {
    for (const PacedReplica& each : stuck) {
      stalls.push_back(
          MarkAwaited(BlameStall(each, absl::StrCat(what, " for ", each.pace.activity_seconds,
                                                    " s, and the others wait for it"))));
    }
  };
  // If some wait in a collective, those that are still working hold them up. That does not hold for
  // an average: a machine that has ended its part may evaluate while the others still receive.
  if (!waiting.empty()) blame(StuckIn(replicas, TrainerActivity::kWorking), "it has made no step");
  const auto may_work = [](const PacedReplica& each) {
    const TrainerActivity activity = each.pace.activity;
    return activity == TrainerActivity::kUnknown || activity == TrainerActivity::kWorking;
  };
  if (!stalls.empty() || std::ranges::any_of(replicas, may_work)) return stalls;

  // All machines wait. The cause is a slow link, a machine that hangs in an average, or else the
  // collectives themselves.
  const char* const place = averaging.empty() ? "a collective" : "a global average";
  const uint32_t seconds = (averaging.empty() ? waiting : averaging).front().pace.activity_seconds;
  const std::string wait = absl::StrCat(place, " has taken ", seconds, " s");
  if (Finding link = AwaitedLink(replicas, "all machines wait for it, and " + wait))
    return {*std::move(link)};
  const auto is_sending = [](const PacedReplica& each) {
    return LinkLoadOf(each.pace).busy_share >= kBusyLinkShare;
  };
  if (!waiting.empty() && std::ranges::none_of(replicas, is_sending))
    blame(averaging, "it has been in a global average");
  if (!stalls.empty()) return stalls;
  return {Blame(Bottleneck::kCollectives, nullptr, "", "the script's collectives", wait,
                kCollectivesCure)};
}

// Rule: a trainer has stopped making steps.
Finding IdleTrainer(const PacedReplicas& replicas) {
  const PacedReplica& idle = WithMost(replicas, &Pace::idle_seconds);
  if (idle.pace.idle_seconds == 0) return std::nullopt;
  const std::string pause = absl::StrCat(" for ", idle.pace.idle_seconds, " s");
  if (MedianOf(replicas, &Pace::idle_seconds) != 0 || !HasRunGoneOn(replicas, idle.pace))
    return Bottleneck{.finding = "most trainers have made no step" + pause,
                      .cure = "If they do not evaluate or save, read their logs"};
  if (idle.pace.activity > TrainerActivity::kWorking)  // it waits or averages
    return Bottleneck{.finding = "some trainers have waited for the others" + pause};
  return BlameStall(idle, "it has made no step" + pause);
}

}  // namespace

std::vector<Bottleneck> FindBottlenecks(std::vector<PacedReplica> replicas) {
  // The others have given up waiting for these. They are reported as lost machines instead.
  std::erase_if(replicas, [](const PacedReplica& each) { return each.pace.ranks.have_timed_out; });
  std::vector<Bottleneck> all = ExplainLongWait(replicas);
  if (!all.empty()) return all;
  // These have not been measured yet.
  std::erase_if(replicas, [](const PacedReplica& each) {
    return each.pace.steps_per_second == 0 && each.pace.idle_seconds == 0;
  });
  if (replicas.empty()) return {{.finding = "too few steps were measured to name a bottleneck"}};
  if (Finding idle = IdleTrainer(replicas)) return {*std::move(idle)};
  for (const auto rule :
       {AwaitedTrainer, CostlyCollectives, RareSyncs, CostlyGossip, WeakTrainer, WeakLink}) {
    Finding found = replicas.size() > 1 ? rule(replicas) : std::nullopt;
    if (!found.has_value()) continue;
    // A later rule is added only if it names another machine. RareSyncs and CostlyGossip would
    // claim any wait as theirs, so they count only if nothing else explains it.
    const bool names_another_machine = rule != RareSyncs && rule != CostlyGossip &&
                                       !found->machine.empty() &&
                                       std::ranges::count(all, found->node, &Bottleneck::node) == 0;
    if (all.empty() || names_another_machine) all.push_back(*std::move(found));
  }
  if (!all.empty()) return all;
  return {{.kind = Bottleneck::kNone, .finding = "limited only by the trainers' own speed"}};
}

std::string NameWithRanks(const std::string& machine, const DdpRanks& ranks) {
  if (ranks.count == 0) return machine;
  if (ranks.count == 1) return absl::StrCat(machine, " (rank ", ranks.first, ")");
  return absl::StrCat(machine, " (ranks ", ranks.first, " to ", ranks.first + ranks.count - 1, ")");
}

}  // namespace weightmesh
