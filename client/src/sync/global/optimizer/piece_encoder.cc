// Turns the replicas' contributions to one *piece* (a tile of one tensor) into quantized values.
// The quantization error stays in a residual, which is added to the next result. The result is one
// of:
//
// - an outer step: the clipped mean, with momentum;
// - the step of a *consensus*, an exact average that the script has asked for: the mean alone,
//   while the momentum's part goes into the residual;
// - a *sum*: the mean of the replicas behind one uplink, which another replica then reduces
//   further.
//
// A contribution's flags say what has made its change: kReset a rollback by the script, kLoaded a
// smaller load that supports other replicas' rollbacks, and kPlain anything but an optimizer.
// kExact asks for 32 bits, kTrusted forbids clipping, and kSpike marks an abnormally large update.
//
// `state_` is the outer optimizer's momentum and residual, which last from one step to the next.
// `mean_.values` is the average, and `mean_.training` sums only the changes that optimizers have
// made. A *statistic* is a buffer such as BatchNorm's running mean.
#include "client/src/sync/global/optimizer/piece_encoder.h"

#include <algorithm>
#include <span>
#include <utility>

#include "client/src/kernels/code_kernels.h"
#include "client/src/sync/global/optimizer/clipped_mean.h"
#include "client/src/sync/global/optimizer/momentum.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {
namespace {

// Keeps a sum's spread finite if its updates cancel each other.
constexpr double kSpreadMax = 1e3;

// A change that is too large to quantize, and that the script has not announced as a load.
bool IsUnannouncedEdit(const Contribution& contribution) {
  return contribution.HasAnyFlag(kExact) && !contribution.HasAnyFlag(kTrusted);
}

// 32 bits per value if any contribution needs them, and otherwise the median.
uint32_t BitsOfResult(const Contributions& contributions) {
  const auto is_exact = [](const Contribution& each) { return each.HasAnyFlag(kExact); };
  const auto bits = [](const Contribution& each) { return each.code.bits(); };
  return std::ranges::any_of(contributions, is_exact)
             ? 32
             : static_cast<uint32_t>(Median(contributions, bits));
}

// Serves one call of AppendStep or AppendSum.
class PieceEncoder {
 public:
  PieceEncoder(Reduction* reduction, size_t index, Contributions contributions, Scratch* scratch)
      : reduction_(*reduction),
        scratch_(*scratch),
        index_(index),
        contributions_(std::move(contributions)) {}

  // Appends the piece's outer step, in training or in a consensus.
  void AppendStep(Code* code) {
    const bool is_consensus = reduction_.is_consensus();
    // The mean and the votes count at least this many replicas, of which some may be missing.
    const double replicas = reduction_.replicas_min();
    // If most scripts have rolled back or overwritten the weights, the momentum is obsolete.
    const bool is_reset = IsMajority(contributions_, replicas, &Contribution::is_reset);
    if (is_reset || (!is_consensus && IsMajority(contributions_, replicas, IsUnannouncedEdit)))
      ClearState();
    // A rollback must arrive in full, so missing replicas do not dilute it.
    Average(is_reset ? 0 : replicas);
    // A statistic travels as values and not as a difference, so "no change" is its present value.
    if (piece_.is_statistic && contributions_.empty())
      std::ranges::copy(global_, mean_.values.begin());

    // Quantize sends `mean_.values`. In training `step` is that same memory, so the momentum is
    // sent, too. In a consensus it is a copy, and the momentum ends up in the residual.
    std::span<float> step = mean_.values;
    if (is_consensus) {
      step = scratch_.Take(piece_.size());
      std::ranges::copy(mean_.values, step.begin());
    }
    if (mean_.training.replicas > 1) AddMomentum(step);
    if (!piece_.is_statistic) {
      state_.minority.Apply(piece_, step);
      if (is_consensus) state_.minority.Apply(piece_, mean_.values);
    }

    const uint32_t bits = contributions_.empty() ? 2 : BitsOfResult(contributions_);
    const uint8_t flags = is_reset ? kReset : SpikeFlag();
    const size_t offset = AddPiece(piece_, bits, flags, reduction_.pieces[index_].peak, code);
    Quantize(step, &(*code)[offset]);
  }

  // Appends the piece's sum, with the flags and the mean weight decay of its contributions. Without
  // any contribution the piece has 0 bits, which means no values.
  void AppendSum(Code* code) {
    Average(reduction_.result.weight);
    uint8_t flags = SpikeFlag();
    double decay = 0;
    for (const Contribution& each : contributions_) {
      flags |= each.code.flags();
      decay += each.mass * mean_.replica_share * each.code.weight_decay();
    }
    // The sum gets momentum, and votes for a rollback, only if all of its replicas would.
    if (mean_.training.replicas < static_cast<double>(contributions_.size())) flags |= kPlain;
    if (!std::ranges::all_of(contributions_, &Contribution::is_reset)) flags &= ~kReset;
    if (!std::ranges::all_of(contributions_, &Contribution::supports_reset)) flags &= ~kLoaded;
    const uint32_t bits = contributions_.empty() ? 0 : BitsOfResult(contributions_);
    const size_t offset = AddPiece(piece_, bits, flags, static_cast<float>(decay), code);
    if (!contributions_.empty()) Quantize(mean_.values, &(*code)[offset]);
  }

  // How much the updates in a sum disagree: their mean norm over the norm of their mean.
  float Spread() const {
    const double rms = Rms(mean_.training.values);
    return rms > 0 ? static_cast<float>(std::min(mean_.training.rms / rms, kSpreadMax)) : 1;
  }
  uint64_t spike_began_at() const { return mean_.spike_began_at; }

 private:
  // This piece's range of a vector that covers the segment. An empty vector is first allocated.
  template <typename Value>
  std::span<Value> SliceOf(std::vector<Value>& of_segment) const {
    of_segment.resize(reduction_.segment->size);
    return std::span(of_segment).subspan(piece_.first, piece_.size());
  }

  uint8_t SpikeFlag() const { return spike_began_at() != kNoSpike ? kSpike : 0; }

  void ClearState() {
    if (!state_.momentum.empty()) std::ranges::fill(SliceOf(state_.momentum), 0);
    if (!state_.residual.empty()) std::ranges::fill(SliceOf(state_.residual), 0);
  }

  // Drops the contributions that are not finite, and sets `mean_` and `has_moved_` from the rest.
  void Average(double replicas_min) {
    DropNonFinite(piece_.size(), &contributions_);
    const MeanOptions options = {.replicas_min = replicas_min,
                                 .is_statistic = piece_.is_statistic,
                                 .is_consensus = reduction_.is_consensus(),
                                 .separates_decay = !reduction_.fixed_momentum.has_value()};
    mean_ = ComputeClippedMean(contributions_, global_, options, &scratch_);
    has_moved_ = Rms(mean_.values) > 0;
  }

  // Adds the momentum to `step`, by the user's rule if there is one, and otherwise adaptively.
  void AddMomentum(std::span<float> step) {
    if (const std::optional<FixedMomentum>& rule = reduction_.fixed_momentum) {
      if (rule->lead != 0) AddFixedMomentum(*rule, mean_, SliceOf(state_.momentum), step);
      return;
    }
    state_.signs.resize(reduction_.segment->pieces.size());
    const PieceState piece = {.shape = piece_,
                              .weights = global_,
                              .momentum = SliceOf(state_.momentum),
                              .signs = state_.signs[index_],
                              .peak = reduction_.pieces[index_].peak,
                              .run_step = reduction_.result.run_step};
    AddAdaptiveMomentum(piece, reduction_.momentum_steps, &mean_, step, &scratch_);
  }

  // Encodes `mean_.values` behind the header at `code`. The residual keeps what that lacks of
  // `target`. If the result is not finite, it encodes no change, and clears the optimizer's state.
  void Quantize(std::span<const float> target, uint8_t* code) {
    const CodeKernels& kernels = BestCodeKernels();
    const bool is_exact = PieceCode{code}.bits() == 32;
    // Weights that no replica has changed must stay as they are, and one replica's exact update
    // leaves no error.
    const bool is_one_exact_update = is_exact && mean_.replica_share >= 1;
    const bool uses_residual = !piece_.is_statistic && has_moved_ && !is_one_exact_update;
    const auto residual = uses_residual ? SliceOf(state_.residual) : std::span<uint16_t>();
    // Weights that the scripts have set must arrive without the error of earlier training.
    if (is_exact && mean_.training.replicas == 0) std::ranges::fill(residual, 0);
    const bool is_finite = kernels.encode_result({.code = code,
                                                  .count = piece_.size(),
                                                  .sent = mean_.values.data(),
                                                  .pruned = mean_.pruned.data(),
                                                  .full = target.data(),
                                                  .residual = residual.data()});
    if (is_finite) return;
    std::ranges::fill(mean_.values, 0);
    kernels.encode(piece_.is_statistic ? global_.data() : mean_.values.data(), piece_.size(), code);
    state_ = {};
  }

  Reduction& reduction_;
  Scratch& scratch_;
  const size_t index_;
  OuterState& state_ = reduction_.state;
  const Piece& piece_ = reduction_.segment->pieces[index_];
  const std::span<const float> global_ = SliceOf(reduction_.global);  // the weights before the step
  Contributions contributions_;
  ClippedMean mean_;
  bool has_moved_ = false;  // the mean was not zero before any momentum was added
};

}  // namespace

uint64_t AppendReducedPiece(Reduction* reduction, size_t index, Contributions contributions,
                            Scratch* scratch, Code* code) {
  PieceEncoder encoder(reduction, index, std::move(contributions), scratch);
  if (reduction->result.is_sum()) {
    encoder.AppendSum(code);
    reduction->result.spreads.push_back(encoder.Spread());
  } else {
    encoder.AppendStep(code);
  }
  return encoder.spike_began_at();
}

}  // namespace weightmesh::client::global
