// Detects a replica that no longer learns from the others. The findings only cause warnings, so the
// thresholds are set to avoid false alarms.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// BeginStep reads the protocol's counters to find out that outer steps fail to arrive, or that the
// owners drop this replica's updates. The rest of the file detects a script that overwrites what
// the outer steps add to its weights. It watches a few *probes*, each a part of one tensor. One
// *check* samples a probe four times:
//
//   0  before an outer step is applied      2  after the next training step
//   1  right after that                     3  after one more training step
//
// For each training step the caller calls BeginStep. It then calls BeforeChanges and AfterChanges
// around each application of outer steps, and fetches a finding from `new_problem_` with
// TakeProblem. `now_` is the monitor's clock in steps and seconds, and `answered_at_` is when an
// outer step last answered an update. `last_counts_` holds the protocol's counters as of the
// previous step. `drop_score_` rises with each dropped update, and falls with each included one.
#include "client/src/sync/global/updater/sync_monitor.h"

#include <algorithm>

namespace weightmesh::client::global {
namespace {

// Outer steps count as stopped if none arrives for both this many sync intervals and this many
// reply timeouts, each plus a minimum. By then the protocol has replaced an owner that does not
// reply.
constexpr double kProblemIntervals = 4;
constexpr double kProblemStepsMin = 8;
constexpr double kProblemTimeouts = 4;
constexpr double kProblemSecondsMin = 20;

// A rollback legitimately drops up to this many updates of each segment, so only more are reported.
// Each included update cancels kDropsCancelledPerUpdate drops.
constexpr double kDropsPerSegmentMax = 2;
constexpr double kDropsCancelledPerUpdate = 3;

// The number of probes, and their least size. Each sample costs the trainer a small read.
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

// Judges the four samples of a check. The second training step estimates ordinary training, so what
// the first has done beyond that is the script's reaction to the outer step.
bool IsUndone(const std::vector<std::vector<float>>& samples) {
  double changed = 0;     // the squared norm of the outer step
  double taken_back = 0;  // the reaction's dot product with the opposite of that step
  double left = 0;        // the squared norm of the step and the reaction together
  for (size_t i = 0; i < samples[0].size(); ++i) {
    const double change = double{samples[1][i]} - samples[0][i];
    const double reaction =
        (double{samples[2][i]} - samples[1][i]) - (double{samples[3][i]} - samples[2][i]);
    changed += change * change;
    taken_back -= change * reaction;
    left += (change + reaction) * (change + reaction);
  }
  return taken_back > kUndoneShare * changed && left < kLeftShareMax * changed;
}

}  // namespace

// The weights have been overwritten on purpose, so the checks under way would mislead.
void SyncMonitor::Restart() {
  answered_at_ = now_;
  for (Probe& probe : probes_) probe.samples.clear();
}

// Advances the monitor's clock, and checks for missing outer steps and for dropped updates.
void SyncMonitor::BeginStep(const Context& context, double interval) {
  // A pause of the trainer counts as at most two steps, because all replicas may have paused.
  const double gap = context.now - stepped_at_;
  stepped_at_ = context.now;
  now_ = {now_.steps + 1,
          now_.seconds + std::min(std::max(gap, 0.0), 2 * context.trainer.step_seconds)};
  interval_ = interval;
  // The counters restart when the replica reconnects.
  if (context.counts.settled_updates < last_counts_.settled_updates) last_counts_ = {};
  // An update is *settled* when an outer step includes or drops it.
  const auto settled =
      static_cast<double>(context.counts.settled_updates - last_counts_.settled_updates);
  const auto included = static_cast<double>(context.counts.updates - last_counts_.updates);
  // An *adoption* makes the 8-bit copy of a segment final, because the exact values are lost.
  if (last_counts_.adoptions == 0 && context.counts.adoptions != 0)
    new_problem_ = SyncProblem::kQuantized;
  last_counts_ = context.counts;
  const auto is_silent = [](const auto& each) { return each.second.is_silent; };
  const auto& peers = context.membership.peers();
  // If most others do not reply, this replica owns their segments. Its outer steps then contain
  // only its own training, and so do not count.
  const bool is_cut_off = 2 * std::ranges::count_if(peers, is_silent) > std::ssize(peers);
  // A replica that may not send updates, as while it joins, expects no outer steps.
  if ((settled > 0 && !is_cut_off) || !context.may_update()) answered_at_ = now_;
  const bool is_late_in_steps =
      now_.steps > answered_at_.steps + kProblemStepsMin + kProblemIntervals * interval;
  const bool is_late_in_time = now_.seconds > answered_at_.seconds + kProblemSecondsMin +
                                                  kProblemTimeouts * context.ReplyTimeout();
  Report(SyncProblem::kNoSteps, is_late_in_steps && is_late_in_time, &has_reported_no_steps_);

  const double drops_max = kDropsPerSegmentMax * layout_.count();
  // settled - included updates were dropped. The upper limit lets the score recover soon.
  drop_score_ = std::clamp(drop_score_ + settled - included - kDropsCancelledPerUpdate * included,
                           0.0, 2 * drops_max);
  // The problem begins above the limit, and ends only at 0, so that the warning does not repeat.
  if (drop_score_ == 0 || drop_score_ > drops_max)
    Report(SyncProblem::kDropped, drop_score_ > 0, &has_reported_drops_);
}

// Picks kProbes pieces of tensors that are evenly spaced among the trained weights.
void SyncMonitor::ChooseProbes(const Weights& weights) {
  std::vector<Probe> all;
  uint64_t parameters = 0;
  for (uint32_t segment = 0; segment < layout_.count(); ++segment) {
    for (const Piece& piece : layout_.segments[segment].pieces) {
      // IsTrained is false for buffers and frozen tensors.
      if (!IsTrained(piece, weights) || piece.size() < kProbeValuesMin) continue;
      all.push_back({segment, &piece});
      parameters += piece.size();
    }
  }
  uint64_t passed = 0;
  for (const Probe& probe : all) {
    passed += probe.piece->size();
    // Probe k is at the fraction (k + 1/2) / kProbes of the weights.
    const bool has_next_position = 2 * kProbes * passed > (2 * probes_.size() + 1) * parameters;
    if (has_next_position) probes_.push_back(probe);
  }
}

// Takes sample 0 of the probes that are about to get an outer step, and samples 2 and 3 of the
// checks under way. Then it judges the complete checks.
Status SyncMonitor::BeforeChanges(GlobalModel& model, const Weights& weights,
                                  const LoadTracker& loads, Passes* passes) {
  // The probes are chosen when the first outer step arrives.
  if (model.changes().empty() && !has_probes_) return {};
  if (!has_probes_) ChooseProbes(weights);
  has_probes_ = true;
  // changes() has the outer steps that are about to be applied. A piece that the script has just
  // rolled back is held, and gets none.
  const auto gets_step = [&](const Probe& probe) {
    return model.changes().contains(probe.segment) && !loads.Holds(*probe.piece);
  };
  std::vector<Probe*> due;
  for (Probe& probe : probes_) {
    const bool begins = probe.samples.empty() && gets_step(probe) && now_.steps >= probe.due_at;
    const bool continues = !probe.samples.empty() && now_.steps > probe.sampled_at;
    if (begins || continues) due.push_back(&probe);
  }
  if (Status status = Sample(due, passes); !status.ok()) return status;
  for (Probe& probe : probes_) {
    if (probe.samples.size() == kSamplesPerCheck) FinishCheck(&probe);
    // A second outer step would spoil the check.
    if (probe.samples.size() > 1 && gets_step(probe)) probe.samples.clear();
  }
  return {};
}

// Takes sample 1 of the checks that have just begun.
Status SyncMonitor::AfterChanges(Passes* passes) {
  std::vector<Probe*> due;
  for (Probe& probe : probes_) {
    if (probe.samples.size() == 1) due.push_back(&probe);
  }
  return Sample(due, passes);
}

// Appends one sample, the first few weights of its piece, to each of these probes.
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

// Ends a probe's check. A suspicious probe is checked again at once, until it is confirmed, and any
// other after a rest. Most probes must agree before the problem is reported, because half of a
// model may be a copy that the script renews in each step.
void SyncMonitor::FinishCheck(Probe* probe) {
  // `undone` counts the checks in a row that have found the step undone.
  probe->undone = IsUndone(probe->samples) ? probe->undone + 1 : 0;
  probe->samples.clear();
  if (probe->undone == 0 || probe->undone > kUndoneTimes)
    probe->due_at = now_.steps + kRestSteps + kRestIntervals * interval_;
  const size_t count =
      std::ranges::count_if(probes_, [](const Probe& each) { return each.undone >= kUndoneTimes; });
  // The problem begins when most probes show it, and ends only when none does.
  if (count == 0 || 2 * count > probes_.size())
    Report(SyncProblem::kUndone, count != 0, &has_reported_undoing_);
}

// Reports a problem when it begins to hold, and not again until it has ended in between.
void SyncMonitor::Report(SyncProblem problem, bool holds, bool* is_reported) {
  if (holds && !*is_reported) new_problem_ = problem;
  *is_reported = holds;
}

}  // namespace weightmesh::client::global
