// Tells a trainer that hangs from those that only wait for it, for `weightmesh status`.
//
// Each replica reports its present activity and how long that has lasted: it runs the script's own
// code (kWorking), waits for other machines (kWaiting), or takes part in an exact average of all
// replicas (kAveraging). Its idle_seconds are the time since its last step, or 0 if that is normal.
#include "daemon/core/progress/stalls.h"

#include <algorithm>
#include <functional>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/progress/slow_links.h"

namespace weightmesh::bottleneck {
namespace {

// A wait is reported as a stall after the longer of these. Shorter waits show later, in the shares
// of the next steps.
constexpr double kStallSecondsMin = 10;
constexpr double kStallStepsMin = 3;

constexpr char kStallAdvice[] = "If it does not evaluate or save, it hangs: read its log";

Bottleneck BlameStall(const PacedReplica& culprit, const std::string& evidence) {
  Bottleneck found = BlameMachine(Bottleneck::kSlowTrainer, culprit, "a stalled trainer on ",
                                  evidence, kStallAdvice);
  found.is_stall = true;
  return found;
}

// Whether the others have clearly trained on since `idle` stopped. In a large run their reported
// speeds may be from before a pause of all, so the steps are compared: the leader must have gained
// a quarter of what its speed would give.
bool HasRunGoneOn(const PacedReplicas& replicas, const Pace& idle) {
  if (idle.run_step == 0) return true;  // it has reported no step to compare
  const Pace& lead = WithHighest(replicas, &Pace::run_step).pace;
  const auto steps_gained = static_cast<double>(lead.run_step - idle.run_step);
  const double steps_expected = double{lead.steps_per_second} * idle.idle_seconds;
  return lead.idle_seconds == 0 && steps_gained > steps_expected / 4;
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

}  // namespace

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
  return {BlameRun(Bottleneck::kCollectives, "the script's collectives", wait, kCollectivesAdvice)};
}

Finding IdleTrainer(const PacedReplicas& replicas) {
  const PacedReplica& idle = WithHighest(replicas, &Pace::idle_seconds);
  if (idle.pace.idle_seconds == 0) return std::nullopt;
  const std::string pause = absl::StrCat(" for ", idle.pace.idle_seconds, " s");
  if (MedianOf(replicas, &Pace::idle_seconds) != 0 || !HasRunGoneOn(replicas, idle.pace))
    return Bottleneck{.finding = "most trainers have made no step" + pause,
                      .cure = "If they do not evaluate or save, read their logs"};
  if (idle.pace.activity > TrainerActivity::kWorking)  // it waits or averages
    return Bottleneck{.finding = "some trainers have waited for the others" + pause};
  return BlameStall(idle, "it has made no step" + pause);
}

}  // namespace weightmesh::bottleneck
