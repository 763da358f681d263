// The loops that reduce the tensors of a script's collectives. They work in blocks that stay in the
// first cache, and are simple enough for the compiler to vectorize.
#include "client/src/bulk/reduction.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <complex>
#include <concepts>
#include <cstring>
#include <functional>
#include <type_traits>
#include <utility>

namespace weightmesh::bulk {
namespace {

constexpr size_t kReducedBlockElements = 512;

// A format says how an element is `Stored` in a tensor, and in which `Wide` type it is accumulated.
template <typename Number>
struct PlainFormat {
  using Stored = Number;
  using Wide = Number;
  static Wide Widen(Stored value) { return value; }
  static Stored Narrow(Wide value) { return value; }
};

struct Float16Format {
  using Stored = uint16_t;
  using Wide = float;
  // The factor corrects the exponent's bias, also for subnormal numbers. A cast would call a
  // function for each element on processors without an instruction for it.
  static float Widen(uint16_t bits) {
    const uint32_t magnitude = (bits & 0x7fffU) << 13;
    const uint32_t finite = std::bit_cast<uint32_t>(std::bit_cast<float>(magnitude) * 0x1p112F);
    const uint32_t exponent = (bits & 0x7c00U) == 0x7c00U ? 0x7f800000U : 0;
    return std::bit_cast<float>((bits & 0x8000U) << 16 | exponent | finite);
  }
  static uint16_t Narrow(float value) {
    return std::bit_cast<uint16_t>(static_cast<_Float16>(value));
  }
};

struct Bfloat16Format {
  using Stored = uint16_t;
  using Wide = float;
  static float Widen(uint16_t bits) { return std::bit_cast<float>(uint32_t{bits} << 16); }
  // Rounds to the nearest, and ties to even.
  static uint16_t Narrow(float value) {
    const auto bits = std::bit_cast<uint32_t>(value);
    return static_cast<uint16_t>(std::isnan(value) ? 0x7fc0
                                                   : (bits + 0x7fff + (bits >> 16 & 1)) >> 16);
  }
};

// Calls `act` with the element's format. Booleans are bytes of 0 or 1.
template <typename Act>
auto WithFormat(Element element, const Act& act) {
  switch (element) {
    case Element::kBool:
    case Element::kUint8:
      return act(PlainFormat<uint8_t>{});
    case Element::kUint16:
      return act(PlainFormat<uint16_t>{});
    case Element::kUint32:
      return act(PlainFormat<uint32_t>{});
    case Element::kUint64:
      return act(PlainFormat<uint64_t>{});
    case Element::kInt8:
      return act(PlainFormat<int8_t>{});
    case Element::kInt16:
      return act(PlainFormat<int16_t>{});
    case Element::kInt32:
      return act(PlainFormat<int32_t>{});
    case Element::kInt64:
      return act(PlainFormat<int64_t>{});
    case Element::kFloat16:
      return act(Float16Format{});
    case Element::kBfloat16:
      return act(Bfloat16Format{});
    case Element::kFloat32:
      return act(PlainFormat<float>{});
    case Element::kFloat64:
      return act(PlainFormat<double>{});
    case Element::kComplex64:
      return act(PlainFormat<std::complex<float>>{});
    case Element::kComplex128:
      return act(PlainFormat<std::complex<double>>{});
  }
  std::unreachable();
}

template <typename Number>
Number ElementAt(const std::byte* data, size_t index) {
  Number value;
  std::memcpy(&value, data + index * sizeof(Number), sizeof(Number));
  return value;
}

template <typename Format>
void WidenBlock(const Operand& operand, size_t first, std::span<typename Format::Wide> block) {
  if (operand.is_partial) {
    std::memcpy(block.data(), operand.data + first * sizeof(block[0]), block.size_bytes());
    return;
  }
  for (size_t k = 0; k < block.size(); ++k)
    block[k] = Format::Widen(ElementAt<typename Format::Stored>(operand.data, first + k));
}

template <typename Number>
void FoldBlock(Operation operation, std::span<Number> total, const Number* next) {
  const auto fold = [&](auto combine) {
    // Unsigned arithmetic wraps around.
    using Computed = std::conditional_t<std::integral<Number>, uint64_t, Number>;
    for (size_t k = 0; k < total.size(); ++k) {
      total[k] = static_cast<Number>(
          combine(static_cast<Computed>(total[k]), static_cast<Computed>(next[k])));
    }
  };
  if (operation <= Operation::kAverage) return fold(std::plus());
  if (operation == Operation::kProduct) return fold(std::multiplies());
  if constexpr (std::integral<Number>) {
    if (operation == Operation::kAnd) return fold(std::bit_and());
    if (operation == Operation::kOr) return fold(std::bit_or());
    if (operation == Operation::kXor) return fold(std::bit_xor());
  }
  if constexpr (std::is_arithmetic_v<Number>) {
    const auto keep = [&](auto precedes) {
      for (size_t k = 0; k < total.size(); ++k)
        total[k] = precedes(next[k], total[k]) || std::isnan(next[k]) ? next[k] : total[k];
    };
    operation == Operation::kMin ? keep(std::less()) : keep(std::greater());
  }
}

// Turns a sum into an average, or into an estimate for the expected ranks.
template <typename Number>
void ScaleBlock(const Reduction& reduction, std::span<Number> total) {
  const bool is_average = reduction.operation == Operation::kAverage;
  const bool is_estimate =
      reduction.operation == Operation::kSum && reduction.present < reduction.expected;
  if (!is_average && !is_estimate) return;
  const uint64_t present = reduction.present;
  const double factor = static_cast<double>(reduction.expected) / static_cast<double>(present);
  for (Number& value : total) {
    if constexpr (std::integral<Number>) {
      using Whole = std::conditional_t<std::is_signed_v<Number>, int64_t, uint64_t>;
      value = is_average ? static_cast<Number>(value / static_cast<Whole>(present))
                         : static_cast<Number>(std::llrint(static_cast<double>(value) * factor));
    } else {
      using Real = decltype(std::real(value));
      value = is_average ? value / static_cast<Real>(present) : value * static_cast<Real>(factor);
    }
  }
}

template <typename Format>
void CombineAs(const Reduction& reduction, std::span<const Operand> operands, size_t count,
               bool is_partial, std::byte* result) {
  std::array<typename Format::Wide, kReducedBlockElements> totals;
  std::array<typename Format::Wide, kReducedBlockElements> next;
  for (size_t first = 0; first < count; first += kReducedBlockElements) {
    const std::span total(totals.data(), std::min(kReducedBlockElements, count - first));
    WidenBlock<Format>(operands[0], first, total);
    for (const Operand& operand : operands.subspan(1)) {
      WidenBlock<Format>(operand, first, std::span(next.data(), total.size()));
      FoldBlock(reduction.operation, total, next.data());
    }
    if (is_partial) {
      std::memcpy(result + first * sizeof(total[0]), total.data(), total.size_bytes());
      continue;
    }
    ScaleBlock(reduction, total);
    for (size_t k = 0; k < total.size(); ++k) {
      const auto stored = Format::Narrow(total[k]);
      std::memcpy(result + (first + k) * sizeof stored, &stored, sizeof stored);
    }
  }
}

}  // namespace

bool Reduction::IsValid() const {
  const Operation last = element <= Element::kInt64     ? Operation::kXor
                         : element <= Element::kFloat64 ? Operation::kMax
                                                        : Operation::kProduct;
  return element <= Element::kComplex128 && operation <= last && present >= 1;
}

uint32_t Reduction::element_bytes() const {
  return WithFormat(
      element, []<typename Format>(Format) -> uint32_t { return sizeof(typename Format::Stored); });
}

uint32_t Reduction::partial_bytes() const {
  return WithFormat(
      element, []<typename Format>(Format) -> uint32_t { return sizeof(typename Format::Wide); });
}

void Reduction::Combine(std::span<const Operand> operands, size_t count, bool is_partial,
                        std::byte* result) const {
  Reduction used = *this;
  // As in PyTorch, a sum of booleans is true if any of them is.
  if (element == Element::kBool && operation <= Operation::kAverage)
    used.operation = Operation::kOr;
  WithFormat(element, [&]<typename Format>(Format) {
    CombineAs<Format>(used, operands, count, is_partial, result);
  });
}

}  // namespace weightmesh::bulk
