// The arithmetic of an owner.
#include "client/src/global/outer_step.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <span>

#include "client/src/global/orthogonalize.h"
#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

constexpr float kDecayShare = 0.75;
constexpr double kLengthFactorMax = 4;
constexpr double kSpreadMax = 1e3;
constexpr double kMomentumRateMax = 0.25;
constexpr double kMomentumWeight = 1.5;
// That weight is halved if the decay takes this share within the momentum's memory. The largest
// decay of about so many steps counts, because a schedule that is too high at its peak stays so.
constexpr double kHalvingDecay = 0.25;
constexpr double kDecayMemorySteps = 3000;
// Fine-tuning moves a matrix by less than the first share in an exchange, and training from scratch
// by more than the second. Rarer exchanges than the third number move it further.
constexpr double kTuningPeak = 0.01;
constexpr double kTrainingPeak = 0.04;
constexpr double kPeakSteps = 20;

void AddScaled(double factor, std::span<const float> from, std::span<float> to) {
  const auto single = static_cast<float>(factor);
  for (size_t i = 0; i < to.size(); ++i) to[i] += single * from[i];
}

// One piece of one update, or of a sum.
struct Part {
  PieceCode code;
  double steps;
  double reach;
  double weight;
  double spread;
  size_t update;  // its place in Reduction::updates
  double length = 0;

  bool Is(uint8_t flag) const { return (code.flags() & flag) != 0; }
};

// Whether the parts that pass `test` are those of most replicas.
template <typename Test>
bool AreMost(const std::vector<Part>& parts, double replicas, const Test& test) {
  double all = 0;
  double passed = 0;
  for (const Part& part : parts) all += part.weight, passed += test(part) ? part.weight : 0;
  return 2 * passed > std::max(all, replicas);
}

bool IsReset(const Part& part) { return part.Is(kReset); }

// The lower one of two.
template <typename Projection>
double Median(std::vector<Part> parts, Projection of) {
  const auto middle = parts.begin() + (std::ssize(parts) - 1) / 2;
  std::ranges::nth_element(parts, middle, {}, of);
  return std::invoke(of, *middle);
}

// Replicas that never move have no say, and of two neither outvotes the other's habits.
double UsualReach(std::vector<Part> parts) {
  std::erase_if(parts, [](const Part& part) { return !(part.reach > 0); });
  return parts.empty() ? 0 : -Median(parts, [](const Part& part) { return -part.reach; });
}

class PieceStep {
 public:
  PieceStep(Reduction* reduction, size_t number, std::vector<Part> parts)
      : reduction_(*reduction),
        piece_(reduction->segment->pieces[number]),
        number_(number),
        peak_(reduction->pieces[number].peak),
        parts_(std::move(parts)) {}

  void AppendStep(Code* code) {
    const double replicas = is_final_ ? 0 : reduction_.replicas;
    const bool is_reset = AreMost(parts_, replicas, IsReset);
    // Nor may the momentum undo weights that the script has set without a word.
    const auto is_set = [](const Part& part) { return part.Is(kExact) && !part.Is(kTrusted); };
    if (is_reset || (!is_final_ && AreMost(parts_, replicas, is_set))) ClearState();
    SumParts(is_reset || is_final_ ? 0 : replicas);
    if (piece_.is_statistic && parts_.empty()) std::ranges::copy(global_, mean_.begin());
    std::vector<float> full = mean_;
    if (trained_count_ > 1)
      reduction_.given.has_value() ? AddGivenStep(*reduction_.given, full) : AddOuterStep(full);
    const size_t offset =
        AddPiece(piece_, parts_.empty() ? 2 : Bits(), is_reset ? kReset : 0, peak_, code);
    Encode(full, &(*code)[offset]);
  }

  // Returns the spread.
  float AppendSum(Code* code) {
    SumParts(reduction_.step.weight);
    uint8_t flags = trained_count_ < static_cast<double>(parts_.size()) ? kPlain : 0;
    double decay = 0;
    for (const Part& part : parts_) flags |= part.code.flags(), decay += share_ * part.code.note();
    if (!std::ranges::all_of(parts_, IsReset)) flags &= ~kReset;
    const size_t offset =
        AddPiece(piece_, parts_.empty() ? 0 : Bits(), flags, static_cast<float>(decay), code);
    if (!parts_.empty()) Encode(mean_, &(*code)[offset]);
    const double length = Length(trained_);
    return length > 0 ? static_cast<float>(std::min(trained_lengths_ / length, kSpreadMax)) : 1;
  }

 private:
  uint32_t Bits() const {
    if (std::ranges::any_of(parts_, [](const Part& part) { return part.code.flags() & kExact; }))
      return 32;
    return static_cast<uint32_t>(Median(parts_, [](const Part& part) { return part.code.bits(); }));
  }
  template <typename Value>
  std::span<Value> OwnPart(std::vector<Value>& of_segment) const {
    of_segment.resize(reduction_.segment->size);
    return std::span(of_segment).subspan(piece_.first, piece_.size());
  }
  void Decode(const PieceCode& code) {
    BestCodeKernels().decode(code.data, piece_.size(), values_.data());
  }

  void ClearState() {
    OuterState& state = reduction_.state;
    if (!state.momentum.empty()) std::ranges::fill(OwnPart(state.momentum), 0);
    if (!state.owed.empty()) std::ranges::fill(OwnPart(state.owed), 0);
  }

  // Sets mean_, pruned_ and the sums of the trained parts. The mean is over at least `replicas`.
  void SumParts(double replicas) {
    for (Part& part : parts_) {
      Decode(part.code);
      part.length = Length(values_);
    }
    std::erase_if(parts_, [](const Part& part) {
      return !std::isfinite(part.length + part.reach + part.spread + part.code.note());
    });
    if (parts_.empty()) return;
    double count = 0;
    for (const Part& part : parts_) count += part.weight;
    share_ = 1 / (piece_.is_statistic ? count : std::max(replicas, count));
    pruned_.assign(piece_.size(), !piece_.is_statistic && count * share_ > 0.5 ? 1 : 0);
    // A piece that only one replica has trained, such as a rare expert, is within the others'
    // reach.
    const double usual_length = std::max(Median(parts_, &Part::length), UsualReach(parts_));
    const double usual_steps = std::max(Median(parts_, &Part::steps), 1.0);
    for (const Part& part : parts_) {
      Decode(part.code);
      const bool takes_zeros = is_final_ && !piece_.is_statistic;
      for (size_t i = 0; i < values_.size(); ++i) {
        const bool is_zero = Fp32Bits(values_[i]) == update_code::kPruned;
        pruned_[i] &= is_zero ? 1 : 0;
        if (takes_zeros && is_zero)
          mean_[i] -= static_cast<float>(part.weight * share_) * global_[i];
      }
      const double limit =
          kLengthFactorMax * usual_length * std::max(part.steps / usual_steps, 1.0);
      const bool is_cut =
          part.length > limit && (part.code.flags() & kTrusted) == 0 && !piece_.is_statistic;
      const double factor = part.weight * (is_cut ? limit / part.length : 1);
      AddScaled(factor * share_, values_, mean_);
      if ((part.code.flags() & kPlain) != 0 || piece_.is_statistic || part.steps == 0) continue;
      if (part.code.note() != 0 && !reduction_.given.has_value())
        AddScaled(kDecayShare * part.code.note(), global_, values_);
      AddScaled(factor, values_, trained_);
      trained_lengths_ +=
          factor * part.spread * (part.code.note() != 0 ? Length(values_) : part.length);
      trained_steps_ += part.weight * part.steps;
      trained_decays_ += part.weight * part.code.note();
      trained_count_ += part.weight;
    }
  }

  std::span<float> FadeMomentum(float kept) {
    const std::span<float> momentum = OwnPart(reduction_.state.momentum);
    for (float& value : momentum) value = std::abs(value) > 0x1p-100F ? kept * value : 0;
    return momentum;
  }

  void AddGivenStep(const GivenStep& given, std::span<float> full) {
    if (given.lead == 0) return;
    const std::span<float> momentum = FadeMomentum(given.momentum);
    AddScaled(share_, trained_, momentum);
    AddScaled(given.lead, momentum, full);
  }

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
    const double length = Length(trained_);
    const double noise =
        length > 0 ? std::clamp(trained_lengths_ / length, 1.0, std::sqrt(trained_count_)) : 1;
    const double rate =
        std::min(steps / reduction_.momentum_steps, kMomentumRateMax) * trained_count_ * share_;
    const std::span<float> momentum = FadeMomentum(static_cast<float>(1 - rate));
    AddScaled(rate / trained_steps_, trained_, momentum);

    std::vector<float> push(full.size());
    AddScaled(std::sqrt(noise), trained_, push);
    AddScaled(MomentumWeight(steps) * (noise - 1) * trained_steps_, momentum, push);
    const double move = length / trained_count_ * std::sqrt(std::min(kPeakSteps / steps, 1.0));
    peak_ = std::max(peak_, static_cast<float>(std::min(move / (Length(global_) + 1e-30), 1.0)));
    const double turned =
        !piece_.is_matrix
            ? 0
            : std::min(10 * (noise - 1), 1.0) *
                  std::clamp((peak_ - kTuningPeak) / (kTrainingPeak - kTuningPeak), 0.0, 1.0);
    AddScaled(-share_, trained_, full);
    AddScaled(share_ * (1 - turned), push, full);
    if (turned > 1e-3) Orthogonalize(push, piece_.rows, piece_.columns);
    AddScaled(share_ * turned, push, full);
  }

  // Weights that no replica has moved stay as they are, whatever is owed.
  void Encode(std::span<const float> full, uint8_t* code) {
    std::vector<float> sent(is_final_ ? mean_ : std::vector(full.begin(), full.end()));
    const bool carries = !piece_.is_statistic && Length(mean_) > 0 && (share_ < 1 || code[0] != 32);
    const auto owed = carries ? OwnPart(reduction_.state.owed) : std::span<uint16_t>();
    if (carries && trained_count_ == 0 && code[0] == 32) std::ranges::fill(owed, 0);
    for (size_t i = 0; i < owed.size(); ++i) sent[i] += Fp32FromBits(uint32_t{owed[i]} << 16);
    for (size_t i = 0; i < pruned_.size(); ++i) sent[i] = pruned_[i] != 0 ? -0.0F : sent[i] + 0.0F;
    if (!BestCodeKernels().encode(sent.data(), piece_.size(), code)) {
      for (size_t i = 0; i < sent.size(); ++i) sent[i] = piece_.is_statistic ? global_[i] : 0;
      BestCodeKernels().encode(sent.data(), piece_.size(), code);
      reduction_.state = {};
      return;
    }
    Decode({code});
    for (size_t i = 0; i < owed.size(); ++i) {
      const float rest = Fp32FromBits(uint32_t{owed[i]} << 16) + full[i] - values_[i];
      owed[i] = static_cast<uint16_t>(pruned_[i] != 0 ? 0 : (Fp32Bits(rest) + 0x8000) >> 16);
    }
  }

  Reduction& reduction_;
  const Piece& piece_;
  const size_t number_;
  float& peak_;
  std::vector<Part> parts_;
  const bool is_final_ = reduction_.step.meeting != 0;
  const std::span<const float> global_ = OwnPart(reduction_.global);

  double share_ = 1;  // of one part
  std::vector<float> values_ = std::vector<float>(piece_.size());
  std::vector<float> mean_ = values_;
  std::vector<uint32_t> pruned_;
  // Sums over the parts that an optimizer has made: of v, and of its lengths, steps and decays.
  std::vector<float> trained_ = values_;
  double trained_lengths_ = 0;
  double trained_steps_ = 0;
  double trained_decays_ = 0;
  double trained_count_ = 0;
};

// By piece: the parts that count.
std::vector<std::vector<Part>> ChooseParts(const Reduction& reduction) {
  std::vector<std::vector<Part>> parts(reduction.pieces.size());
  for (size_t place = 0; place < reduction.updates.size(); ++place) {
    const Message& update = reduction.updates[place];
    const std::vector<PieceCode> codes = PiecesOf(*reduction.segment, *update.code);
    const double steps =
        static_cast<double>(update.steps) / static_cast<double>(update.tags.size());
    for (size_t k = 0; k < codes.size(); ++k) {
      const bool is_outdated = update.since < reduction.pieces[k].reset_at;
      if (codes[k].bits() == 0 || update.weight == 0 || is_outdated) continue;
      parts[k].push_back({codes[k], steps, update.reach, static_cast<double>(update.weight),
                          update.is_sum() ? update.spreads[k] : 1, place});
    }
  }
  const double replicas = reduction.step.meeting != 0 ? 0 : reduction.replicas;
  for (std::vector<Part>& each : parts) {
    if (!reduction.step.is_sum() && AreMost(each, replicas, IsReset))
      std::erase_if(each, std::not_fn(IsReset));
  }
  return parts;
}

}  // namespace

bool IsFromScratch(const GlobalModel& model) {
  int64_t surplus = 0;
  for (uint32_t k = 0; k < model.layout().count(); ++k) {
    const Record::Piece* books = model.RecordOf(k).pieces.data();
    for (const Piece& piece : model.layout().segments[k].pieces) {
      const int sign = books++->peak >= kTrainingPeak ? 1 : -1;
      if (piece.is_matrix) surplus += sign * int64_t{piece.size()};
    }
  }
  return surplus > 0;
}

void Reduction::Compute() {
  std::vector<std::vector<Part>> parts = ChooseParts(*this);
  std::vector<bool> is_used(updates.size());
  for (const std::vector<Part>& each : parts) {
    for (const Part& part : each) is_used[part.update] = true;
  }
  step.tags.clear();
  for (size_t place = 0; place < updates.size(); ++place) {
    for (const Tag& tag : updates[place].tags)
      step.tags.push_back({tag.sender, tag.number, is_used[place] ? tag.count : 0});
  }
  if (step.is_sum()) {
    step.weight = std::ranges::count(is_used, true);
    step.reach = static_cast<float>(UsualReach(parts[0]));
  }
  auto code = std::make_shared<Code>();
  for (size_t k = 0; k < parts.size(); ++k) {
    PieceStep piece(this, k, std::move(parts[k]));
    step.is_sum() ? step.spreads.push_back(piece.AppendSum(code.get()))
                  : piece.AppendStep(code.get());
  }
  step.code = std::move(code);
}

}  // namespace weightmesh::client::global
