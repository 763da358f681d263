// Detects replicas that train on identical batches, which usually means that the script has not
// seeded its data by replica.
//
// With local_steps="auto", each slice of the model (a *segment*) has one replica as its *owner*,
// which averages all replicas' weight updates to it. The inputs of one such average are a
// Reduction, and this file compares the updates in it. Two updates with equal bits are a
// finding. Otherwise samples of two updates go to a SameDataWatch, which tests whether they are
// closer than different batches would make them.
//
// Terms:
// - A *piece* is the part of one tensor that lies in one segment.
// - A *code* is a segment's values in the quantized form in which they are sent.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - A *sum* is the mean of the updates of several replicas that share an uplink.
#include "client/src/sync/global/optimizer/same_batch_detector.h"

#include <algorithm>
#include <tuple>

namespace weightmesh::client::global {
namespace {

// The values sampled from each piece. The sampling runs under the protocol's lock, so it stays
// small.
constexpr uint32_t kBatchSamplesMax = 512;
// If the watched segment has had no Reduction here for this many steps, it has moved to another
// owner, and another one is watched. That is twice the longest sync interval.
constexpr uint64_t kWatchedStepsMax = 2000;
// Different batches can give equal updates if only weight decay moves the weights, or if Adam's
// first step follows a gradient with regular signs. Chance does not repeat this many sign changes.
constexpr size_t kSignChangesMin = 48;

// Whether two updates are equal in every bit, and look like real training. This catches identical
// batches early: the first updates of a run cover the same single step on all replicas, whereas
// later ones may cover different steps.
bool HasEqualUpdates(const Reduction& reduction) {
  const auto equal = std::ranges::adjacent_find(
      reduction.updates,
      [](const UpdateMessage& a, const UpdateMessage& b) { return *a.code == *b.code; });
  if (equal == reduction.updates.end()) return false;
  const Segment& segment = *reduction.segment;
  const std::vector<PieceCode> codes = PiecesOf(segment, *equal->code);
  const std::vector<float> update = DecodeSegment(segment, *equal->code);
  size_t sign_changes = 0;
  size_t moved = 0;
  size_t growing = 0;
  float last = 0;
  for (size_t k = 0; k < codes.size(); ++k) {
    const Piece& piece = segment.pieces[k];
    if ((codes[k].flags() & kPlain) != 0) continue;  // no optimizer has made this change
    for (size_t i = piece.first; i < piece.first + piece.size(); ++i) {
      if (update[i] == 0) continue;
      ++moved;
      const bool is_positive = update[i] > 0;
      if (is_positive == (reduction.global[i] > 0)) ++growing;
      if (is_positive != (last > 0)) ++sign_changes;
      last = update[i];
    }
  }
  // Weight decay alone shrinks every weight, whereas training makes about half of them grow.
  return sign_changes >= kSignChangesMin && growing >= moved / 3;
}

// A segment with several small tensors goes by its first.
bool AreOfOneTensor(const Segment& one, const Segment& other) {
  return one.pieces[0].tensor == other.pieces[0].tensor;
}

bool IsOfTable(const Segment& segment) {
  return std::ranges::all_of(segment.pieces,
                             [](const Piece& piece) { return piece.table_columns != 0; });
}

}  // namespace

void SameBatchDetector::See(const Reduction& reduction) {
  const Segment& segment = *reduction.segment;
  if (has_found_ || reduction.is_consensus() || IsOfTable(segment)) return;
  if (first_seen_ == nullptr) first_seen_ = &segment;
  has_seen_two_tensors_ |= !AreOfOneTensor(segment, *first_seen_);
  if (suspect_ != nullptr && AreOfOneTensor(segment, *suspect_)) {
    // A whole sync has passed. If this owner has no second tensor, the first one decides alone.
    has_found_ = &segment == suspect_ && !has_seen_two_tensors_;
    return;
  }
  if (!HasEqualUpdates(reduction) && !HasSimilarUpdates(reduction)) return;
  has_found_ = suspect_ != nullptr;
  suspect_ = &segment;
  watched_ = nullptr;
}

bool SameBatchDetector::HasSimilarUpdates(const Reduction& reduction) {
  if (reduction.result.is_sum()) return false;
  if (watched_ == nullptr) monitor_.emplace(SameDataOptions{});
  if (watched_ == nullptr || reduction.result.run_step > watched_at_ + kWatchedStepsMax)
    watched_ = reduction.segment;
  if (watched_ != reduction.segment || reduction.updates.size() < 2) return false;
  watched_at_ = reduction.result.run_step;
  // Sums come first in the list, so the last two are the likeliest to be of single replicas.
  const UpdateMessage& one = reduction.updates[reduction.updates.size() - 2];
  const UpdateMessage& other = reduction.updates.back();
  // Updates of different steps differ with any batches.
  if (std::tie(one.run_step, one.local_steps) != std::tie(other.run_step, other.local_steps))
    return false;
  if (monitor_->is_watching()) {
    const std::vector<PieceCode> codes = PiecesOf(*watched_, *one.code);
    const std::vector<float> own = DecodeSegment(*watched_, *one.code);
    const std::vector<float> others = DecodeSegment(*watched_, *other.code);
    for (size_t k = 0; k < codes.size(); ++k) {
      const Piece& piece = watched_->pieces[k];
      const uint32_t count =
          (codes[k].flags() & kPlain) != 0 ? 0 : std::min(piece.size(), kBatchSamplesMax);
      // The SameDataWatch takes the weights before the training, one replica's weights after it,
      // and how far averaging with the other replica would pull those.
      std::vector<float> before, published, pulls;
      for (uint32_t sample = 0; sample < count; ++sample) {
        // The samples are evenly spaced.
        const size_t i =
            piece.first + size_t{sample} * (piece.size() - 1) / std::max(count - 1, 1U);
        before.push_back(reduction.global[i]);
        published.push_back(reduction.global[i] + own[i]);
        pulls.push_back((others[i] - own[i]) / 2);
      }
      monitor_->See(piece.number, {before, published, pulls});
    }
  }
  return monitor_->EndRound({});
}

}  // namespace weightmesh::client::global
