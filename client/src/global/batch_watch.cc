// Takes samples of two updates.
#include "client/src/global/batch_watch.h"

#include <tuple>

namespace weightmesh::client::global {
namespace {

constexpr uint32_t kBatchSamplesMax = 512;
// A segment that has had no exchange here for so many steps has another owner.
constexpr uint64_t kWatchedStepsMax = 2000;

}  // namespace

void BatchWatch::See(const Reduction& reduction) {
  if (reduction.step.is_sum()) return;
  if (watched_ == nullptr || reduction.step.step > watched_at_ + kWatchedStepsMax)
    watched_ = reduction.segment;
  if (watched_ != reduction.segment || reduction.updates.size() < 2 || reduction.step.meeting != 0)
    return;
  watched_at_ = reduction.step.step;
  const Message& one = reduction.updates.end()[-2];
  const Message& other = reduction.updates.back();  // sums come first
  // Updates of different steps differ with any batches.
  if (std::tie(one.step, one.steps) != std::tie(other.step, other.steps)) return;
  if (watch_.is_watching()) {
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
      watch_.See(piece.number, {before, published, pulls});
    }
  }
  has_finding_ |= watch_.EndRound({});
}

}  // namespace weightmesh::client::global
