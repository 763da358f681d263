// Detects a replica that no longer learns from the others (sync_monitor.h): outer steps fail to
// arrive, its updates are dropped, or its script overwrites the steps. The findings only cause
// warnings, so the thresholds are set to avoid false alarms.
#include "client/src/updater/sync_monitor.h"

#include <algorithm>

namespace weightmesh::client::global {
namespace {

// Steps have stopped if none arrives for both this many sync intervals and this many reply
// timeouts, each with a minimum. By then the protocol has replaced a silent owner.
constexpr double kProblemIntervals = 4;
constexpr double kProblemStepsMin = 8;
constexpr double kProblemTimeouts = 4;
constexpr double kProblemSecondsMin = 20;

// A rollback legitimately drops up to this many updates of each segment, so only more are reported.
// Each included update cancels kDropsOfEntry drops.
constexpr double kDropsOfSegmentMax = 2;
constexpr double kDropsOfEntry = 3;

// How many pieces are sampled, and their least size. Each costs the trainer a small read.
constexpr uint32_t kProbes = 4;
constexpr uint32_t kProbeValuesMin = 16;
constexpr size_t kSamplesPerCheck = 4;
// A step counts as undone if the next training step takes back the first share of it, and less than
// the second share of its squared norm remains. Training alone may take back a part by chance, so
// it must happen kUndoneTimes in a row.
constexpr double kUndoneShare = 0.8;
constexpr double kLeftShareMax = 0.7;
constexpr uint32_t kUndoneTimes = 3;
// A check costs four small reads. So a piece that has kept its step is not checked again for this
// many steps plus this many intervals.
constexpr double kRestSteps = 16;
constexpr double kRestIntervals = 2;

bool IsUndone(const std::vector<std::vector<float>>& samples) {
  double changed = 0;
  double taken_back = 0;
  double left = 0;
  for (size_t i = 0; i < samples[0].size(); ++i) {
    const double change = double{samples[1][i]} - samples[0][i];
    const double answer =
        (double{samples[2][i]} - samples[1][i]) - (double{samples[3][i]} - samples[2][i]);
    changed += change * change;
    taken_back -= change * answer;
    left += (change + answer) * (change + answer);
  }
  return taken_back > kUndoneShare * changed && left < kLeftShareMax * changed;
}

}  // namespace

void SyncMonitor::Restart() {
  followed_at_ = now_;
  for (Probe& probe : probes_) probe.samples.clear();
}

// A pause of the trainer does not count, because all may have paused.
void SyncMonitor::BeginStep(const Context& context, double interval) {
  const double gap = context.now - std::exchange(stepped_at_, context.now);
  now_ = {now_.steps + 1,
          now_.seconds + std::min(std::max(gap, 0.0), 2 * context.trainer.step_seconds)};
  interval_ = interval;
  if (context.counts.settled_updates < counts_.settled_updates) counts_ = {};  // a new session
  const auto settled =
      static_cast<double>(context.counts.settled_updates - counts_.settled_updates);
  const auto entered = static_cast<double>(context.counts.updates - counts_.updates);
  if (counts_.adoptions == 0 && context.counts.adoptions != 0) news_ = SyncProblem::kQuantized;
  counts_ = context.counts;
  const auto is_silent = [](const auto& each) { return each.second.is_silent; };
  const auto& peers = context.membership.peers();
  // A replica that finds most others silent takes steps of its own.
  const bool is_cut_off = 2 * std::ranges::count_if(peers, is_silent) > std::ssize(peers);
  if ((settled > 0 && !is_cut_off) || !context.may_update()) followed_at_ = now_;
  Report(SyncProblem::kNoSteps,
         now_.steps > followed_at_.steps + kProblemStepsMin + kProblemIntervals * interval &&
             now_.seconds > followed_at_.seconds + kProblemSecondsMin +
                                kProblemTimeouts * context.ReplyTimeout(),
         &has_reported_no_steps_);

  const double drops_max = kDropsOfSegmentMax * layout_.count();
  drops_ = std::clamp(drops_ + settled - entered - kDropsOfEntry * entered, 0.0, 2 * drops_max);
  if (drops_ == 0 || drops_ > drops_max)
    Report(SyncProblem::kDropped, drops_ > 0, &has_reported_drops_);
}

// They are spread evenly over the trained weights.
void SyncMonitor::ChooseProbes(const Weights& weights) {
  std::vector<Probe> all;
  uint64_t parameters = 0;
  for (uint32_t segment = 0; segment < layout_.count(); ++segment) {
    for (const Piece& piece : layout_.segments[segment].pieces) {
      if (!IsTrained(piece, weights) || piece.size() < kProbeValuesMin) continue;
      all.push_back({segment, &piece});
      parameters += piece.size();
    }
  }
  uint64_t passed = 0;
  for (const Probe& probe : all) {
    passed += probe.piece->size();
    if (2 * kProbes * passed > (2 * probes_.size() + 1) * parameters) probes_.push_back(probe);
  }
}

Status SyncMonitor::BeforeChanges(GlobalModel& model, const Weights& weights,
                                  const LoadTracker& loads, Passes* passes) {
  if (model.changes().empty() && !has_probes_) return {};
  if (!std::exchange(has_probes_, true)) ChooseProbes(weights);
  const auto changes = [&](const Probe& probe) {
    return model.changes().contains(probe.segment) && !loads.Holds(*probe.piece);
  };
  std::vector<Probe*> due;
  for (Probe& probe : probes_) {
    if (probe.samples.empty() ? changes(probe) && now_.steps >= probe.due_at
                              : now_.steps > probe.sampled_at)
      due.push_back(&probe);
  }
  if (Status status = Sample(due, passes); !status.ok()) return status;
  for (Probe& probe : probes_) {
    if (probe.samples.size() == kSamplesPerCheck) Judge(&probe);
    // A second outer step would spoil the check.
    if (probe.samples.size() > 1 && changes(probe)) probe.samples.clear();
  }
  return {};
}

Status SyncMonitor::AfterChanges(Passes* passes) {
  std::vector<Probe*> due;
  for (Probe& probe : probes_) {
    if (probe.samples.size() == 1) due.push_back(&probe);
  }
  return Sample(due, passes);
}

Status SyncMonitor::Sample(const std::vector<Probe*>& probes, Passes* passes) const {
  std::vector<const Piece*> pieces(probes.size());
  std::ranges::transform(probes, pieces.begin(), &Probe::piece);
  std::vector<std::vector<float>> samples;
  if (Status status = passes->Sample(pieces, &samples); !status.ok()) return status;
  for (size_t k = 0; k < probes.size(); ++k) {
    probes[k]->samples.push_back(std::move(samples[k]));
    probes[k]->sampled_at = now_.steps;
  }
  return {};
}

// Most probes must agree, because half of a model may be a copy that the script renews in each
// step.
void SyncMonitor::Judge(Probe* probe) {
  probe->undone = IsUndone(std::exchange(probe->samples, {})) ? probe->undone + 1 : 0;
  if (probe->undone == 0 || probe->undone > kUndoneTimes)
    probe->due_at = now_.steps + kRestSteps + kRestIntervals * interval_;
  const size_t count =
      std::ranges::count_if(probes_, [](const Probe& each) { return each.undone >= kUndoneTimes; });
  if (count == 0 || 2 * count > probes_.size())
    Report(SyncProblem::kUndone, count != 0, &has_reported_undoing_);
}

void SyncMonitor::Report(SyncProblem problem, bool holds, bool* is_reported) {
  if (!std::exchange(*is_reported, holds) && holds) news_ = problem;
}

}  // namespace weightmesh::client::global
