// Computes the *outer step* of one segment (slice) of the model that all replicas share, from their
// *updates*, the changes made by local training. Replicas behind one uplink (a *site*) first
// combine theirs into one *sum*, which this file computes, too. Reduction::Compute is the entry
// point. It reads `updates` and the segment's values (`global`), advances the optimizer's `state`,
// and fills `result`. outer_step.h has the full formulas.
//
// A *piece* is one tile of a tensor, and a *part* is one update's values for it. ChooseParts
// selects the parts that count. PieceStep clips them, and takes most of their weight decay out,
// which gives v. With the mean a of all v, and the momentum m, it then computes:
// - the noise r: the mean length of the v over the length of a, which is 1 if they agree;
// - the push p = √r·a + 1.5·(r - 1)·m, orthogonalized as in Muon if the run is pretraining;
// - the step: p and the decay, quantized. The error stays in `state.residual` for the next step.
//
// Flags mark a part that is no ordinary training: kReset (a rollback), kLoaded (a smaller load that
// supports one), kTrusted (never clipped), kPlain (no momentum), and kExact (needs 32 bits). A
// *statistic*, such as a running mean of BatchNorm, is only averaged. A *table* is an embedding or
// output layer. A piece's *peak* is its largest relative change in one sync, which is small in
// fine-tuning. It is measured only while the kind of run (the *regime*) is unknown, or kAdaptive. A
// *consensus* is an exact average of all replicas, which a script requests.
#include "client/src/global/optimizer/outer_step.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <span>

#include "client/src/global/optimizer/orthogonalize.h"
#include "client/src/global/optimizer/table_step.h"
#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

// This share of the weight decay bypasses the momentum, which would otherwise amplify it.
constexpr float kDecayShare = 0.75;
// An update is clipped to this many times the median norm. A lower factor would clip healthy
// updates, and a higher one lets one bad batch move the model further.
constexpr double kClipFactor = 4;
// An update is a spike if it exceeds the largest normal update of any piece by this factor, which
// healthy training hardly does. A rollback can then discard it.
constexpr double kSpikeFactor = 2;
constexpr uint64_t kNoSpike = UINT64_MAX;
// Keeps a sum's spread finite if its updates cancel each other.
constexpr double kSpreadMax = 1e3;
// One exchange replaces at most this share of the momentum, so that it still averages several
// exchanges if they are rare.
constexpr double kMomentumRateMax = 0.25;
// The factor 1.5 of the formula for p. More momentum speeds up noisy training, but overshoots at a
// high learning rate.
constexpr double kMomentumWeight = 1.5;
// That weight is halved if weight decay removes this share of a weight within the momentum's
// memory, which is the sign of a high learning rate. The largest decay of about kDecayMemorySteps
// counts, because a schedule that is too high at its peak stays too high.
constexpr double kHalvingDecay = 0.25;
constexpr double kDecayMemorySteps = 3000;
// More local steps move a matrix further. Its peak is scaled back to this many, so that a slow link
// does not make fine-tuning look like pretraining.
constexpr double kPeakSteps = 20;
// A matrix that has ever advanced by this share of its length in a step needs no gain. A GPT does
// so at about twice DDP's best rate, where the full gain raises its loss.
constexpr double kSufficientAdvance = 0.003;
constexpr double kGainMax = 3;  // the cosine is about 0.7 for a matrix, and 0.35 for a table

void Combine(double a, std::span<const float> x, double b, std::span<const float> y,
             std::span<float> sum) {
  BestCodeKernels().combine(static_cast<float>(a), x.data(), static_cast<float>(b), y.data(),
                            sum.data(), sum.size());
}

void AddScaled(double factor, std::span<const float> from, std::span<float> to) {
  Combine(1, to, factor, from, to);
}

// One piece of one update or sum. Lengths in this file are root mean squares.
struct Contribution {
  PieceCode code;
  double steps;       // the local steps that it covers
  double normal_rms;  // the length of the sender's largest normal update of any piece
  double weight;      // how many replicas it stands for
  double spread;      // of a sum: how much longer its updates were than their mean
  size_t update;      // its place in Reduction::updates
  double length = 0;
  std::vector<PieceCode> undone = {};  // of a reset: the steps that have overtaken it

  bool Is(uint8_t flag) const { return (code.flags() & flag) != 0; }
};

// Whether the parts that pass `test` are those of most replicas.
template <typename Test>
bool IsMajority(const std::vector<Contribution>& parts, double replicas, const Test& test) {
  double all = 0;
  double passed = 0;
  for (const Contribution& part : parts) {
    all += part.weight;
    if (test(part)) passed += part.weight;
  }
  return 2 * passed > std::max(all, replicas);
}

bool IsReset(const Contribution& part) { return part.Is(kReset); }
bool SupportsReset(const Contribution& part) { return part.Is(kReset | kLoaded); }

// The lower median, if the count is even.
template <typename Projection>
double Median(std::vector<Contribution> parts, Projection of) {
  const auto middle = parts.begin() + (std::ssize(parts) - 1) / 2;
  std::ranges::nth_element(parts, middle, {}, of);
  return std::invoke(of, *middle);
}

// The upper median of the replicas' UpdateMessage::normal_rms, so that of two replicas the calmer
// one cannot clip the other. Replicas that never move are ignored.
double MedianNormalRms(std::vector<Contribution> parts) {
  std::erase_if(parts, [](const Contribution& part) { return !(part.normal_rms > 0); });
  return parts.empty() ? 0
                       : -Median(parts, [](const Contribution& part) { return -part.normal_rms; });
}

// The arithmetic for one piece.
class PieceStep {
 public:
  PieceStep(Reduction* reduction, size_t number, std::vector<Contribution> parts, Scratch* scratch)
      : reduction_(*reduction),
        scratch_(*scratch),
        piece_(reduction->segment->pieces[number]),
        number_(number),
        peak_(reduction->pieces[number].peak),
        parts_(std::move(parts)) {
    std::ranges::fill(mean_, 0);
    std::ranges::fill(trained_, 0);
  }

  // Appends the piece's outer step. If most replicas have rolled back, the momentum is cleared.
  void AppendStep(Code* code) {
    const double replicas = is_consensus_ ? 0 : reduction_.replicas;
    const bool is_reset = IsMajority(parts_, replicas, IsReset);
    // The momentum is also cleared if the script has set weights without telling the library.
    const auto is_set = [](const Contribution& part) {
      return part.Is(kExact) && !part.Is(kTrusted);
    };
    if (is_reset || (!is_consensus_ && IsMajority(parts_, replicas, is_set))) ClearState();
    SumParts(is_reset || is_consensus_ ? 0 : replicas);
    if (piece_.is_statistic && parts_.empty()) std::ranges::copy(global_, mean_.begin());
    has_moved_ = Rms(mean_) > 0;
    // `full` is the step with momentum. A consensus sends only `mean_`, and owes the difference.
    const std::span<float> full = is_consensus_ ? scratch_.Take(piece_.size()) : mean_;
    if (is_consensus_) std::ranges::copy(mean_, full.begin());
    // `fixed_momentum` holds the user's own outer rate and momentum. One update alone is sent as it
    // is.
    if (trained_count_ > 1)
      reduction_.fixed_momentum.has_value() ? AddFixedMomentum(*reduction_.fixed_momentum, full)
                                            : AddOuterStep(full);
    const uint8_t flags = is_reset ? kReset : SpikeFlag();
    const size_t offset = AddPiece(piece_, parts_.empty() ? 2 : Bits(), flags, peak_, code);
    Encode(full, &(*code)[offset]);
  }

  // Appends the mean of a site's parts. Returns their *spread*, which is r within the site.
  float AppendSum(Code* code) {
    SumParts(reduction_.result.weight);
    has_moved_ = Rms(mean_) > 0;
    uint8_t flags = trained_count_ < static_cast<double>(parts_.size()) ? kPlain : 0;
    double decay = 0;
    for (const Contribution& part : parts_) {
      flags |= part.code.flags();
      decay += share_ * part.code.weight_decay();
    }
    flags |= SpikeFlag();
    if (!std::ranges::all_of(parts_, IsReset)) flags &= ~kReset;
    if (!std::ranges::all_of(parts_, SupportsReset)) flags &= ~kLoaded;
    const size_t offset =
        AddPiece(piece_, parts_.empty() ? 0 : Bits(), flags, static_cast<float>(decay), code);
    if (!parts_.empty()) Encode(mean_, &(*code)[offset]);
    const double length = Rms(trained_);
    return length > 0 ? static_cast<float>(std::min(trained_lengths_ / length, kSpreadMax)) : 1;
  }

  uint64_t spike_since() const { return spike_since_; }

 private:
  // 32 if any part needs them, and otherwise the median of the parts' bits per value.
  uint32_t Bits() const {
    if (std::ranges::any_of(parts_,
                            [](const Contribution& part) { return part.code.flags() & kExact; }))
      return 32;
    return static_cast<uint32_t>(
        Median(parts_, [](const Contribution& part) { return part.code.bits(); }));
  }
  // This piece's range of a vector that covers the segment. An empty vector is first allocated.
  template <typename Value>
  std::span<Value> OwnPart(std::vector<Value>& of_segment) const {
    of_segment.resize(reduction_.segment->size);
    return std::span(of_segment).subspan(piece_.first, piece_.size());
  }
  double RmsOf(double squares) const { return std::sqrt(squares / piece_.size()); }

  void ClearState() {
    OuterState& state = reduction_.state;
    if (!state.momentum.empty()) std::ranges::fill(OwnPart(state.momentum), 0);
    if (!state.residual.empty()) std::ranges::fill(OwnPart(state.residual), 0);
  }

  // Sets mean_, pruned_ and the sums of the trained parts. The mean is over at least `replicas`.
  void SumParts(double replicas) {
    for (Contribution& part : parts_)
      part.length = RmsOf(kernels_.squares_of_code(part.code.data, piece_.size()));
    std::erase_if(parts_, [](const Contribution& part) {
      return !std::isfinite(part.length + part.normal_rms + part.spread + part.code.weight_decay());
    });
    if (parts_.empty()) return;
    double count = 0;
    for (const Contribution& part : parts_) count += part.weight;
    share_ = 1 / (piece_.is_statistic ? count : std::max(replicas, count));
    pruned_.assign(piece_.size(), !piece_.is_statistic && count * share_ > 0.5 ? 1 : 0);
    // The limit is at least the usual normal_rms, so that a piece which only one replica has
    // trained, such as a rare expert, is not clipped to the others' zero.
    const double normal_rms = MedianNormalRms(parts_);
    const double usual_length = std::max(Median(parts_, &Contribution::length), normal_rms);
    const double usual_steps = std::max(Median(parts_, &Contribution::steps), 1.0);
    for (const Contribution& part : parts_) {
      const double duration = std::max(part.steps / usual_steps, 1.0);
      const double limit = kClipFactor * usual_length * duration;
      LookForSpike(part, normal_rms * duration);
      const bool is_clipped =
          part.length > limit && (part.code.flags() & kTrusted) == 0 && !piece_.is_statistic;
      const double factor = part.weight * (is_clipped ? limit / part.length : 1);
      // In a consensus, a weight that a replica has pruned counts as 0 in the mean.
      const bool takes_zeros = is_consensus_ && !piece_.is_statistic;
      const bool is_trained = !part.Is(kPlain) && !piece_.is_statistic && part.steps != 0;
      const float decay =
          reduction_.fixed_momentum.has_value() ? 0 : kDecayShare * part.code.weight_decay();
      const double squares = kernels_.add_summand(
          {.code = part.code.data,
           .count = piece_.size(),
           .global = global_.data(),
           .pruned = pruned_.data(),
           .mean = mean_.data(),
           .share = static_cast<float>(factor * share_),
           .zero_share = takes_zeros ? static_cast<float>(part.weight * share_) : 0,
           .trained = is_trained ? trained_.data() : nullptr,
           .factor = static_cast<float>(factor),
           .decay = decay});
      for (const PieceCode& step : part.undone) Undo(step, factor * share_);
      if (!is_trained) continue;
      trained_lengths_ += factor * part.spread * (decay != 0 ? RmsOf(squares) : part.length);
      trained_steps_ += part.weight * part.steps;
      trained_decays_ += part.weight * part.code.weight_decay();
      trained_count_ += part.weight;
    }
  }

  // Notes when the oldest abnormally large update began. A sum already carries that with kSpike.
  void LookForSpike(const Contribution& part, double normal_rms) {
    const bool is_far =
        normal_rms > 0 && part.length > kSpikeFactor * normal_rms && !piece_.is_statistic;
    if (is_consensus_ || (!part.Is(kSpike) && (!is_far || part.Is(kTrusted)))) return;
    const UpdateMessage& update = reduction_.updates[part.update];
    spike_since_ =
        std::min(spike_since_, part.Is(kSpike) ? update.spike_began_at : update.began_at);
  }
  uint8_t SpikeFlag() const { return spike_since_ != kNoSpike ? kSpike : 0; }

  // A rollback is relative to its sender's version, so this takes back a step made since then.
  void Undo(const PieceCode& step, double share) {
    std::vector<float> values(piece_.size());
    kernels_.decode(step.data, values.size(), values.data());
    AddScaled(-share, values, mean_);
  }

  // Multiplies the momentum by `kept`, and returns it.
  std::span<float> FadeMomentum(float kept) {
    const std::span<float> momentum = OwnPart(reduction_.state.momentum);
    kernels_.scale(kept, 0x1p-100F, momentum.data(), momentum.size());
    return momentum;
  }

  // The user's rule: m = momentum·m + a, and the step is a + lead·m.
  void AddFixedMomentum(const FixedMomentum& given, std::span<float> full) {
    if (given.lead == 0) return;
    const std::span<float> momentum = FadeMomentum(given.momentum);
    AddScaled(share_, trained_, momentum);
    AddScaled(given.lead, momentum, full);
  }

  // The momentum's factor in p, which falls at a high learning rate (see kHalvingDecay).
  double MomentumWeight(double steps) {
    reduction_.state.decays.resize(reduction_.segment->pieces.size());
    double& decay = reduction_.state.decays[number_];
    decay =
        std::max(decay * std::exp(-steps / kDecayMemorySteps), trained_decays_ / trained_steps_);
    return kMomentumWeight / (1 + std::pow(decay * reduction_.momentum_steps / kHalvingDecay, 2));
  }

  // Adds p - a, with the weight of the trained parts.
  void AddOuterStep(std::span<float> full) {
    const double steps = trained_steps_ / trained_count_;
    const double length = Rms(trained_);
    const double noise =
        length > 0 ? std::clamp(trained_lengths_ / length, 1.0, std::sqrt(trained_count_)) : 1;
    const double rate =
        std::min(steps / reduction_.momentum_steps, kMomentumRateMax) * trained_count_ * share_;
    const std::span<float> momentum = FadeMomentum(static_cast<float>(1 - rate));
    AddScaled(rate / trained_steps_, trained_, momentum);

    const double move = length / trained_count_ * std::sqrt(std::min(kPeakSteps / steps, 1.0));
    if (RegimeOf(peak_) == Regime::kAdaptive)
      peak_ = std::max(peak_, static_cast<float>(std::min(move / (Rms(global_) + 1e-30), 1.0)));
    // The weight w of the orthogonalized step. It rises from 0 to 1 as the noise r rises from 1 to
    // 1.1.
    const double orthogonal_share = std::min(10 * (noise - 1), 1.0) * PretrainingWeight();
    const bool preconditions_table = orthogonal_share > 1e-3 && !piece_.is_matrix;
    const std::vector<size_t> rows = preconditions_table
                                         ? FindTrainedRows(mean_, global_, piece_.Grid())
                                         : std::vector<size_t>();

    AddScaled(-share_, trained_, full);
    const std::span<float> push = trained_;
    Combine(std::sqrt(noise), trained_, MomentumWeight(steps) * (noise - 1) * trained_steps_,
            momentum, push);
    if (orthogonal_share < 1) AddScaled(share_ * (1 - orthogonal_share), push, full);
    if (orthogonal_share > 1e-3) Precondition(push, rows, length / trained_steps_);
    if (orthogonal_share > 0) AddScaled(share_ * orthogonal_share, push, full);
  }

  // Orthogonalizes the step. In a table it changes only `rows`.
  void Precondition(std::span<float> step, std::span<const size_t> rows, double move_per_step) {
    if (!IsPretraining(RegimeOf(peak_)))
      return Orthogonalize(step, piece_.rows, piece_.columns, &scratch_);
    const std::span<float> plain = scratch_.Take(step.size());
    std::ranges::copy(step, plain.begin());
    piece_.is_matrix ? Orthogonalize(step, piece_.rows, piece_.columns, &scratch_)
                     : PreconditionRows(step, rows, piece_.table_columns, &scratch_);
    const auto gain = static_cast<float>(Gain(plain, step, move_per_step));
    if (piece_.is_matrix) kernels_.scale(gain, 0, step.data(), step.size());
    for (const size_t row : rows) kernels_.scale(gain, 0, &step[row], piece_.table_columns);
  }

  // An orthogonalized step advances less along the plain step, by their cosine. That helps at a
  // high learning rate, but a low one needs the progress back. Returns the factor, and overwrites
  // `plain`.
  double Gain(std::span<float> plain, std::span<const float> orthogonal, double move_per_step) {
    AddScaled(-1, orthogonal, plain);
    const double cosine = 1 - std::pow(Rms(plain) / Rms(orthogonal), 2) / 2;
    if (!(cosine > 0)) return 1;
    reduction_.state.paces.resize(reduction_.segment->pieces.size());
    double& pace = reduction_.state.paces[number_];
    pace = std::max(pace, cosine * move_per_step / (Rms(global_) + 1e-30));
    return std::clamp(kSufficientAdvance / pace, 1.0, std::min(1 / cosine, kGainMax));
  }

  // The peak of a table says little, because a new output layer moves far in fine-tuning, too.
  // So the result, 0 for fine-tuning and 1 for pretraining, follows the peak only for a matrix.
  double PretrainingWeight() const {
    if (piece_.table_columns != 0) return IsPretraining(RegimeOf(peak_)) ? 1 : 0;
    if (!piece_.is_matrix) return 0;
    return std::clamp((peak_ - kTuningPeak) / (kTrainingPeak - kTuningPeak), 0.0, 1.0);
  }

  // Quantizes the step with error feedback. Weights that no replica has changed stay as they are.
  // If the result is not finite, it sends a step that changes nothing, and clears the state.
  void Encode(std::span<const float> full, uint8_t* code) {
    // code[0] is the bits per value. One replica's exact update leaves no error to carry over.
    const bool carries = !piece_.is_statistic && has_moved_ && (share_ < 1 || code[0] != 32);
    const auto residual = carries ? OwnPart(reduction_.state.residual) : std::span<uint16_t>();
    if (carries && trained_count_ == 0 && code[0] == 32) std::ranges::fill(residual, 0);
    if (kernels_.encode_result(
            {code, piece_.size(), mean_.data(), pruned_.data(), full.data(), residual.data()}))
      return;
    std::ranges::fill(mean_, 0);
    kernels_.encode(piece_.is_statistic ? global_.data() : mean_.data(), piece_.size(), code);
    reduction_.state = {};
  }

  const CodeKernels& kernels_ = BestCodeKernels();
  Reduction& reduction_;
  Scratch& scratch_;
  const Piece& piece_;
  const size_t number_;
  float& peak_;
  std::vector<Contribution> parts_;
  // Whether this is a consensus. It sends the plain mean, and owes the rest to later steps.
  const bool is_consensus_ = reduction_.result.consensus != 0;
  const std::span<const float> global_ = OwnPart(reduction_.global);

  double share_ = 1;  // of one part
  // What is sent. Outside a consensus the outer step is added to it.
  const std::span<float> mean_ = scratch_.Take(piece_.size());
  bool has_moved_ = false;
  uint64_t spike_since_ = kNoSpike;
  // By weight: 1 if most replicas take part, and all have pruned it to 0.
  std::vector<uint8_t> pruned_ = std::vector<uint8_t>(piece_.size());
  // Sums over the parts that an optimizer has made: of v, and of its lengths, steps and decays.
  const std::span<float> trained_ = scratch_.Take(piece_.size());
  double trained_lengths_ = 0;
  double trained_steps_ = 0;
  double trained_decays_ = 0;
  double trained_count_ = 0;
};

// Makes all parts of piece `k` resets that lead from the present version to the loaded weights.
// The newest reset stands in for a part that only supports it, or whose later steps are forgotten.
// REQUIRES: one part is a reset.
void AlignResets(const Reduction& reduction, size_t k, std::vector<Contribution>* parts) {
  std::erase_if(*parts, std::not_fn(SupportsReset));
  const auto since = [&](const Contribution& part) {
    return IsReset(part) ? reduction.updates[part.update].began_at : 0;
  };
  const Contribution newest = std::ranges::max(
      *parts, {}, [&](const Contribution& part) { return std::pair(IsReset(part), since(part)); });
  const std::vector<StepMessage>& steps = reduction.last_steps;
  const uint64_t known_from =
      (steps.empty() ? reduction.result.version : steps.front().parent).training;
  for (Contribution& part : *parts) {
    uint64_t from = since(part);
    if (!IsReset(part) || from < std::min(known_from, since(newest))) {
      part.code = newest.code;
      from = since(newest);
    }
    if (reduction.segment->pieces[k].is_statistic) continue;  // its codes are no differences
    for (const StepMessage& step : steps) {
      if (step.parent.training >= from)
        part.undone.push_back(PiecesOf(*reduction.segment, *step.code)[k]);
    }
  }
}

// By piece: the parts that count.
std::vector<std::vector<Contribution>> ChooseParts(const Reduction& reduction) {
  std::vector<std::vector<Contribution>> parts(reduction.pieces.size());
  for (size_t place = 0; place < reduction.updates.size(); ++place) {
    const UpdateMessage& update = reduction.updates[place];
    const std::vector<PieceCode> codes = PiecesOf(*reduction.segment, *update.code);
    const double steps =
        static_cast<double>(update.local_steps) / static_cast<double>(update.tags.size());
    for (size_t k = 0; k < codes.size(); ++k) {
      // An update that began before the last rollback holds discarded training.
      const bool is_outdated = update.began_at < reduction.pieces[k].reset_at;
      if (codes[k].bits() == 0 || update.weight == 0 || is_outdated) continue;
      parts[k].push_back({codes[k], steps, update.normal_rms, static_cast<double>(update.weight),
                          update.is_sum() ? update.spreads[k] : 1, place});
    }
  }
  const double replicas = reduction.result.consensus != 0 ? 0 : reduction.replicas;
  for (size_t k = 0; k < parts.size(); ++k) {
    // A rollback wins in a step if most replicas support it, and in a sum only if all do.
    const bool is_supported = reduction.result.is_sum()
                                  ? std::ranges::all_of(parts[k], SupportsReset)
                                  : IsMajority(parts[k], replicas, SupportsReset);
    if (is_supported && std::ranges::any_of(parts[k], IsReset))
      AlignResets(reduction, k, &parts[k]);
  }
  return parts;
}

}  // namespace

void Reduction::Compute(Scratch* scratch) {
  std::vector<std::vector<Contribution>> parts = ChooseParts(*this);
  // The result's tags name all updates. One without a part that counts is dropped (count 0).
  std::vector<bool> is_used(updates.size());
  for (const std::vector<Contribution>& each : parts) {
    for (const Contribution& part : each) is_used[part.update] = true;
  }
  result.tags.clear();
  for (size_t place = 0; place < updates.size(); ++place) {
    for (const Tag& tag : updates[place].tags)
      result.tags.push_back({tag.sender, tag.number, is_used[place] ? tag.count : 0});
  }
  if (result.is_sum()) {
    result.weight = std::ranges::count(is_used, true);
    result.normal_rms = static_cast<float>(MedianNormalRms(parts[0]));
  }
  uint64_t spike_since = kNoSpike;
  auto code = std::make_shared<Code>();
  for (size_t k = 0; k < parts.size(); ++k) {
    scratch->Reset();
    PieceStep piece(this, k, std::move(parts[k]), scratch);
    result.is_sum() ? result.spreads.push_back(piece.AppendSum(code.get()))
                    : piece.AppendStep(code.get());
    spike_since = std::min(spike_since, piece.spike_since());
  }
  if (spike_since != kNoSpike) result.spike_began_at = spike_since;
  result.code = std::move(code);
}

StepMessage Reduction::ToStep() const {
  return {.segment = result.segment,
          .parent = result.version,
          .tags = result.tags,
          .run_step = result.run_step,
          .local_steps = result.local_steps,
          .consensus = result.consensus,
          .spike_began_at = result.spike_began_at,
          .code = result.code};
}

}  // namespace weightmesh::client::global
