// Finds out how much outer momentum one tensor can bear. With fixed local steps, an outer optimizer
// adds momentum to the replicas' average at each sync, which multiplies steady progress. Too much
// of that ruins the model.
//
// At each sync, Observe gets samples of the tensor as the previous sync has `left` them, and as
// they are `published` after the local steps. A *move* is their whole change over a *window* of
// about 30 steps, including the outer steps. Two signs are averaged over the windows:
// - *opposition*: the local steps point against the previous move, which has passed the minimum.
// - a long *run*: the moves keep their direction for a distance that is large beside the weights.
// Each gives a *strength* between 0 and 1, and the lower one scales the momentum.
#include "client/src/sync/outer/overshoot_watch.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

// With a window of fixed length the limits below hold for any number of local steps.
constexpr uint64_t kWindowSteps = 30;
// The weight of the newest window in the moving averages.
constexpr double kNewestWindowShare = 0.5;

// Between `harmless` and `harmful` the strength falls from 1 to 0.
struct Fade {
  double harmless;
  double harmful;

  double StrengthAt(double value) const {
    return std::clamp((harmful - value) / (harmful - harmless), 0.0, 1.0);
  }
};
// Opposition is minus the cosine between the local steps and the previous move.
constexpr Fade kOpposition = {.harmless = 0.08, .harmful = 0.25};
// A run is measured as a share of the weights' norm. The GPT of the examples has runs of 0.25 at
// its best learning rate. Sparse embeddings at their limit have 0.45, even without any outer
// momentum.
constexpr Fade kRun = {.harmless = 0.25, .harmful = 0.4};
// *Persistence* is the cosine between two successive moves. With this cap, moves along a straight
// line count as a run of about six moves.
constexpr double kPersistenceMax = 0.7;

double Cosine(std::span<const float> a, std::span<const float> b) {
  double both = 0;
  double aa = 0;
  double bb = 0;
  for (size_t i = 0; i < a.size(); ++i) {
    both += double{a[i]} * b[i];
    aa += double{a[i]} * a[i];
    bb += double{b[i]} * b[i];
  }
  return aa > 0 && bb > 0 ? both / (std::sqrt(aa) * std::sqrt(bb)) : 0;
}

// Moves `*mean` towards a value that is finite.
void Learn(double value, double* mean) {
  if (std::isfinite(value)) *mean += kNewestWindowShare * (value - *mean);
}

}  // namespace

// Measures the move of the window that has ended, and starts the next. Only weights that the local
// steps have changed count for its length, so the unused rows of an embedding do not hide the
// others.
void OvershootWatch::BeginWindow(std::span<const float> left) {
  if (window_start_.empty()) {
    window_start_.assign(left.begin(), left.end());
    local_change_.resize(left.size());
    last_move_.resize(left.size());
    return;
  }
  std::vector<float>& move = window_start_;  // reuses that memory
  double moves = 0;
  double weights = 0;
  for (size_t i = 0; i < left.size(); ++i) {
    move[i] = left[i] - window_start_[i];
    if (local_change_[i] == 0) continue;
    moves += double{move[i]} * move[i];
    weights += double{left[i]} * left[i];
  }
  Learn(Cosine(move, last_move_), &persistence_);
  Learn(moves > 0 ? std::sqrt(moves / std::max(weights, moves)) : 0, &length_);
  last_move_.swap(move);
  std::ranges::copy(left, window_start_.begin());
  std::ranges::fill(local_change_, 0.0f);
}

// Returns whether a window has ended, so that the strength is new. A `local_steps` of 0 counts as
// a whole window.
bool OvershootWatch::Observe(std::span<const float> left, std::span<const float> published,
                             uint64_t local_steps) {
  if (steps_ == 0) BeginWindow(left);
  for (size_t i = 0; i < left.size(); ++i) local_change_[i] += published[i] - left[i];
  steps_ += local_steps == 0 ? kWindowSteps : std::min(local_steps, kWindowSteps);
  if (steps_ < kWindowSteps) return false;
  steps_ = 0;
  Learn(-Cosine(local_change_, last_move_), &opposition_);
  // The cosine of unrelated samples is about this large.
  const double chance = 1 / std::sqrt(static_cast<double>(left.size()));
  const double kept = std::clamp(persistence_ - chance, 0.0, kPersistenceMax);
  // A random walk whose steps have the correlation `kept` goes about this far in one direction.
  const double run = length_ * (1 + kept) / (1 - kept);
  const double unopposed = kOpposition.StrengthAt(opposition_ - chance);
  strength_ = std::min(unopposed, kRun.StrengthAt(run));
  return true;
}

}  // namespace weightmesh::client
