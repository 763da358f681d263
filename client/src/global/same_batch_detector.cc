// Detects replicas that train on identical batches, from the updates that a segment's owner
// receives. Two updates with equal bits are proof. Otherwise samples of two updates go to a
// SameDataWatch, which tests whether they are closer than different batches would make them.
#include "client/src/global/same_batch_detector.h"

#include <algorithm>
#include <tuple>

namespace weightmesh::client::global {
namespace {

// The values sampled from each piece. The sampling runs under the protocol's lock, so it stays
// small.
constexpr uint32_t kBatchSamplesMax = 512;
// If the watched segment has had no exchange here for this many steps, it has moved to another
// owner, and another one is watched. That is twice the longest sync interval.
constexpr uint64_t kWatchedStepsMax = 2000;
// Different batches can give equal updates if only weight decay moves the weights, or if Adam's
// first step follows a gradient with regular signs. Chance does not repeat this many sign changes.
constexpr size_t kSignChangesMin = 48;

// If steps are short, only the first updates of a run cover the same single step. With identical
// batches those are equal in every bit.
bool HasEqualUpdates(const Reduction& reduction) {
  const auto equal = std::ranges::adjacent_find(
      reduction.updates,
      [](const UpdateMessage& a, const UpdateMessage& b) { return *a.code == *b.code; });
  if (equal == reduction.updates.end()) return false;
  const Segment& segment = *reduction.segment;
  const std::vector<PieceCode> codes = PiecesOf(segment, *equal->code);
  const std::vector<float> moves = DecodeSegment(segment, *equal->code);
  size_t changes = 0;
  size_t moved = 0;
  size_t growing = 0;
  float last = 0;
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    if ((codes[k].flags() & kPlain) != 0) continue;
    for (size_t i = piece.first; i < piece.first + piece.size(); ++i) {
      if (moves[i] == 0) continue;
      ++moved;
      growing += (moves[i] > 0) == (reduction.global[i] > 0) ? 1 : 0;
      changes += (std::exchange(last, moves[i]) > 0) != (moves[i] > 0) ? 1 : 0;
    }
  }
  return changes >= kSignChangesMin && growing >= moved / 3;
}

}  // namespace

void SameBatchDetector::See(const Reduction& reduction) {
  if (has_found_) return;
  has_found_ = reduction.result.consensus == 0 && HasEqualUpdates(reduction);
  if (has_found_ || reduction.result.is_sum()) return;
  if (watched_ == nullptr || reduction.result.run_step > watched_at_ + kWatchedStepsMax)
    watched_ = reduction.segment;
  if (watched_ != reduction.segment || reduction.updates.size() < 2 ||
      reduction.result.consensus != 0)
    return;
  watched_at_ = reduction.result.run_step;
  const UpdateMessage& one = reduction.updates.end()[-2];
  const UpdateMessage& other = reduction.updates.back();  // sums come first
  // Updates of different steps differ with any batches.
  if (std::tie(one.run_step, one.local_steps) != std::tie(other.run_step, other.local_steps))
    return;
  if (monitor_.is_watching()) {
    const std::vector<PieceCode> codes = PiecesOf(*watched_, *one.code);
    const std::vector<float> own = DecodeSegment(*watched_, *one.code);
    const std::vector<float> others = DecodeSegment(*watched_, *other.code);
    for (size_t k = 0; k < codes.size(); ++k) {
      const Piece& piece = watched_->pieces[k];
      const uint32_t count =
          (codes[k].flags() & kPlain) != 0 ? 0 : std::min(piece.size(), kBatchSamplesMax);
      std::vector<float> before, published, pulls;
      for (uint32_t sample = 0; sample < count; ++sample) {
        const size_t i =
            piece.first + size_t{sample} * (piece.size() - 1) / std::max(count - 1, 1U);
        before.push_back(reduction.global[i]);
        published.push_back(reduction.global[i] + own[i]);
        pulls.push_back((others[i] - own[i]) / 2);
      }
      monitor_.See(piece.number, {before, published, pulls});
    }
  }
  has_found_ = monitor_.EndRound({});
}

}  // namespace weightmesh::client::global
