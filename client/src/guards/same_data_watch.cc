// Detects replicas that train on identical batches, which happens if a script forgets to seed its
// data by replica. At each sync of a tensor, See gets samples of its *move*, the change
// by training, and of its *pull*, the change by averaging with a peer. The pull shows their
// distance.
//
// There are two tests:
// - Distance. The *innovation* is the part of a move that does not repeat the previous one.
//   Different batches take replicas about that far apart, and equal ones do not. Each tensor casts
//   a *vote*: distance / innovation. A *check* collects votes until enough weights have moved, and
//   several checks in a row with a small ratio are a finding.
// - Noise. Dropout keeps replicas apart despite equal batches. But they still share most of their
//   gradient noise (SharedNoise). A high *share* over many syncs is a finding.
//
// To limit the cost, the tests run in *sessions* with growing pauses. The *wire* is the number
// format in which weights are sent. In *lockstep*, replicas average weights of the same step.
//
// In each sync round the caller calls See for the tensors of that round, if is_watching(), and then
// EndRound. `rounds_` counts the rounds, and each weight is synced once in `options_.fragments` of
// them. `options_.alpha` is the peer's weight in the average. A SampledSync has the same weights
// `before` the training and as `published` after it, and their `pulls`. `session_` holds all that a
// pause discards, including each tensor's sums since its last vote.
#include "client/src/guards/same_data_watch.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <optional>
#include <span>
#include <utility>

namespace weightmesh::client {
namespace {

// A tensor votes once this many of its sampled weights have moved, and a check ends after
// kCheckMovesMin in all. With fewer, the ratios would be mostly chance.
constexpr uint32_t kVoteMovesMin = 32;
constexpr uint32_t kCheckMovesMin = 256;
// This share of the move is added to the innovation, which is 0 if all steps are the same.
constexpr double kInnovationShareMin = 1e-4;

// A ratio below this is suspicious. Different batches give ratios near 1, and very large ones 0.1
// in the first check. Equal batches give 1e-6 in float32. With half precision and a coarse wire,
// their ratio grows to this limit after about four checks.
constexpr double kSuspiciousRatio = 0.06;
constexpr uint32_t kSuspiciousChecksMin = 3;
constexpr uint32_t kLaterSuspiciousChecksMin = 8;  // a long run has many chances for a false alarm
// Without lockstep, the first check decides alone if it is below this.
constexpr double kEqualRatio = 1e-3;

// Different batches share up to about half of their noise, because each step also corrects the
// common error of the last ones. The same batches with a dropout of 0.2 share three quarters.
constexpr double kShareMin = 0.6;
constexpr double kEvidenceMin = 4;
constexpr double kLocalStepsEvidenceMin = 6;  // the common path bends more between rare syncs
constexpr double kSwingStrictness = 3;        // multiplies the unshared noise of a move that swings
constexpr double kMeanShareRate = 0.1;        // the weight of one estimate in mean_share_
constexpr uint32_t kShareMovesMin = 16;       // as kVoteMovesMin, for the test of shared noise

// A session without a suspicion ends after this many checks, or after kSyncsPerCheckMax syncs per
// check.
constexpr uint64_t kFirstSessionChecks = 64;
constexpr uint64_t kLaterSessionChecks = 8;
constexpr uint64_t kSyncsPerCheckMax = 8;
// Ends a session even with a suspicion, to bound the cost.
constexpr uint64_t kSessionSyncsMax = 512;
// A pause lasts a quarter of all syncs so far, up to the second number.
constexpr uint64_t kAgePerPause = 4;
constexpr uint64_t kPauseSyncsMax = 1024;

// Estimates the quantization step of these weights. In int8 it follows from their range, and in the
// formats mod8 and mod4, which send only the low bits, from their largest move. Otherwise it is 0.
float WireStep(WireFormat wire, const SampledSync& sync) {
  if (wire == WireFormat::kInt8) {
    const auto [low, high] = std::minmax_element(sync.before.begin(), sync.before.end());
    return std::exp2(std::ceil(std::log2((*high - *low) / 126)));
  }
  float largest = 0;
  for (size_t i = 0; IsModulo(wire) && i < sync.before.size(); ++i) {
    largest = std::max(largest, std::abs(sync.published[i] - sync.before[i]));
  }
  return largest / (wire == WireFormat::kMod4 ? 2 : 8);
}

// The least-squares factor by which this sync's moves repeat the previous ones.
float RepeatedShare(std::span<const float> last_moves, const SampledSync& sync) {
  double product = 0;
  double squared = 0;
  for (size_t i = 0; i < last_moves.size(); ++i) {
    product += double{last_moves[i]} * (sync.published[i] - sync.before[i]);
    squared += double{last_moves[i]} * last_moves[i];
  }
  return squared > 0 ? static_cast<float>(product / squared) : 0;
}

// Whether the wire would show a difference between the two values.
bool SurvivesQuantization(WireFormat wire, float step, float from, float to) {
  const auto bf16 = [](float value) { return (std::bit_cast<uint32_t>(value) + 0x8000) >> 16; };
  if (wire == WireFormat::kBf16) return bf16(from) != bf16(to);
  return step == 0 || std::round(from / step) != std::round(to / step);
}

}  // namespace

// Adds one tensor's samples to its sums, and casts its votes when there is enough data.
void SameDataWatch::See(size_t number, const SampledSync& sync) {
  if (sync.before.empty()) return;
  session_.tensors.resize(std::max(session_.tensors.size(), number + 1));
  // `first` has the weights at the start of the session, and `noise` estimates the shared noise.
  auto& [first, last_moves, sums, noise, last_round] = session_.tensors[number];
  if (first.empty()) first.assign(sync.before.begin(), sync.before.end());
  last_moves.resize(first.size());
  const float wire_step = WireStep(options_.wire, sync);
  const float repeated = RepeatedShare(last_moves, sync);
  const uint32_t moved_before = sums.moved;
  for (size_t i = 0; i < first.size(); ++i) {
    const float now = sync.published[i];
    const float move = now - sync.before[i];
    const float innovation = move - repeated * last_moves[i];
    last_moves[i] = move;
    sums.distance += std::abs(sync.pulls[i]) / options_.alpha;  // a pull is alpha · distance
    sums.move += std::abs(move);
    sums.innovation += std::abs(innovation);
    sums.size += std::abs(now);
    // A weight counts as moved only if its innovation would be visible on the wire.
    if (move == 0 || !SurvivesQuantization(options_.wire, wire_step, now - innovation, now))
      continue;
    ++sums.moved;
    if (std::abs(now) > std::abs(first[i])) ++sums.growing;
  }
  // The noise estimate compares consecutive syncs, so it starts again after a gap.
  const bool has_missed_sync = (rounds_ - last_round) / options_.fragments > 1;
  last_round = rounds_;
  if (has_missed_sync) noise.Forget();
  const std::optional<SharedNoise::Estimate> estimate = noise.See(sync, options_.alpha, &scratch_);
  if (estimate.has_value() && sums.moved - moved_before >= kShareMovesMin) VoteOnNoise(*estimate);
  if (sums.moved >= kVoteMovesMin) Vote(std::exchange(sums, {}));
}

// Casts a tensor's vote. It abstains if weight decay or a loaded checkpoint has moved it, because
// those move all replicas alike, whatever their data are.
void SameDataWatch::Vote(const Sums& sums) {
  // Training takes about half of the weights away from 0, and weight decay alone takes none.
  const bool only_decays = sums.growing < sums.moved / 4;
  const bool has_jumped = sums.move > sums.size / 2;
  const double ratio = sums.distance / (sums.innovation + kInnovationShareMin * sums.move);
  if (only_decays || has_jumped || !std::isfinite(ratio)) return;
  session_.ratios.push_back(ratio);
  session_.moved += sums.moved;
}

// Records a tensor's share of common noise. An optimizer that overshoots swings back and forth
// alike on all replicas, whatever their batches are. So a move that does not continue the previous
// ones counts only if almost all of its noise is shared, and the share has been low earlier in the
// run.
void SameDataWatch::VoteOnNoise(const SharedNoise::Estimate& estimate) {
  double share = estimate.share;
  // `mean_share_` is a moving average over the whole run.
  if (estimate.has_noise) mean_share_ += kMeanShareRate * (std::max(share, 0.0) - mean_share_);
  // Without lockstep, the uneven first steps of a run lower the share, too.
  const bool is_mean_reliable = options_.is_lockstep || !is_first_session();
  has_seen_low_share_ |= mean_share_ < kShareMin && is_mean_reliable;
  const bool swings = !estimate.keeps_direction;
  if (swings) share = has_seen_low_share_ ? 1 - kSwingStrictness * std::abs(1 - share) : 0;
  session_.shares.push_back(std::clamp(share, 0.0, 1.0));
}

// Ends a check if it has enough votes, and returns whether the distance test has a finding.
bool SameDataWatch::JudgeDistance() {
  if (session_.moved < kCheckMovesMin) return false;
  // More than two thirds of the votes are at most this ratio.
  std::ranges::sort(session_.ratios);
  const double ratio = session_.ratios[2 * session_.ratios.size() / 3];
  session_.ratios.clear();
  session_.moved = 0;
  session_.suspicious_checks = ratio < kSuspiciousRatio ? session_.suspicious_checks + 1 : 0;
  ++session_.checks;
  if (!is_first_session()) return session_.suspicious_checks >= kLaterSuspiciousChecksMin;
  // Without lockstep, replicas average weights of the same step only in their first rounds. So the
  // first check decides alone if it is very clear.
  if (session_.checks == 1 && !options_.is_lockstep && ratio < kEqualRatio) return true;
  return session_.suspicious_checks >= kSuspiciousChecksMin;
}

// Adds the amount by which the median share exceeds its limit to the evidence (a CUSUM test), and
// returns whether that is a finding. The limit is higher if the peers' weights may already contain
// some of this replica's move (`echo`).
bool SameDataWatch::JudgeNoise(const WatchedRound& round) {
  const bool syncs_every_step = round.step == judged_step_ + 1;
  judged_step_ = round.step;
  std::vector<double>& shares = session_.shares;
  // The peers had not reached this step, so they cannot have seen this batch yet.
  if (round.is_ahead) shares.clear();
  if (shares.empty()) return false;
  std::ranges::sort(shares);
  const double median = (shares[(shares.size() - 1) / 2] + shares[shares.size() / 2]) / 2;
  shares.clear();
  session_.evidence =
      std::max(session_.evidence + median - std::lerp(kShareMin, 1.0, round.echo), 0.0);
  return session_.evidence >= (syncs_every_step ? kEvidenceMin : kLocalStepsEvidenceMin);
}

// Ends the session if it has checked enough and has no suspicion, and schedules the next.
void SameDataWatch::PauseIfDue() {
  const uint64_t syncs = (rounds_ - session_.first_round) / options_.fragments;
  const uint64_t checks = is_first_session() ? kFirstSessionChecks : kLaterSessionChecks;
  const bool has_checked_enough = session_.checks >= checks || syncs >= kSyncsPerCheckMax * checks;
  // A *suspicion* is a check with a small ratio, or any evidence of shared noise.
  const bool suspects = session_.suspicious_checks > 0 || session_.evidence > 0;
  if (syncs < kSessionSyncsMax && (suspects || !has_checked_enough)) return;
  const uint64_t pause = std::min(rounds_ / options_.fragments / kAgePerPause, kPauseSyncsMax);
  session_ = {};
  session_.first_round = rounds_ + pause * options_.fragments;
}

// Counts a sync round. When all `fragments` of the model have been synced, it runs both tests,
// and returns whether one has a finding.
bool SameDataWatch::EndRound(const WatchedRound& round) {
  const bool has_watched = is_watching();
  ++rounds_;
  const bool has_synced_all_fragments = rounds_ % options_.fragments == 0;
  if (!has_synced_all_fragments || !has_watched) return false;
  has_found_ = JudgeDistance() || JudgeNoise(round);
  PauseIfDue();
  return has_found_;
}

}  // namespace weightmesh::client
