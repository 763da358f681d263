// Tests the edge cases of the arithmetic of a script's reductions (client/src/bulk/reduction.h).
// tests/python/ddp/plain_scripts.py compares all types and operations with PyTorch.
#include "client/src/bulk/reduction.h"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <limits>
#include <vector>

namespace weightmesh::bulk::reduction_test {
namespace {

using enum Element;
using enum Operation;

// Reduces one value of each rank.
template <typename Number>
Number Reduce(Element element, Operation operation, const std::vector<Number>& values,
              uint64_t expected = 0) {
  std::vector<Operand> operands;
  operands.reserve(values.size());
  for (const Number& value : values)
    operands.push_back({reinterpret_cast<const std::byte*>(&value)});
  Number result{};
  Reduction{element, operation, values.size(), expected}.Combine(
      operands, 1, /*is_partial=*/false, reinterpret_cast<std::byte*>(&result));
  return result;
}

TEST(BulkReduction, EachFloat16KeepsItsValue) {
  for (uint32_t bits = 0; bits <= 0xffff; ++bits) {
    const auto half = static_cast<uint16_t>(bits);
    const Operand operand = {reinterpret_cast<const std::byte*>(&half)};
    float wide = 0;
    Reduction{kFloat16}.Combine({&operand, 1}, 1, /*is_partial=*/true,
                                reinterpret_cast<std::byte*>(&wide));
    const auto exact = static_cast<float>(std::bit_cast<_Float16>(half));
    ASSERT_TRUE(std::isnan(exact) ? std::isnan(wide) : exact == wide) << bits;
  }
}

TEST(BulkReduction, AnAverageOfFloat16DoesNotOverflow) {
  constexpr uint16_t kLargest = 0x7bff;
  EXPECT_EQ(Reduce<uint16_t>(kFloat16, kAverage, {kLargest, kLargest, kLargest}), kLargest);
}

TEST(BulkReduction, Bfloat16RoundsTiesToEven) {
  EXPECT_EQ(Reduce<uint16_t>(kBfloat16, kSum, {0x4380, 0x3f80}), 0x4380);  // 256 + 1
  EXPECT_EQ(Reduce<uint16_t>(kBfloat16, kSum, {0x4381, 0x3f80}), 0x4382);  // 258 + 1
}

TEST(BulkReduction, NanWinsAComparisonInAnyPlace) {
  constexpr float kNan = std::numeric_limits<float>::quiet_NaN();
  for (const Operation operation : {kMin, kMax}) {
    EXPECT_TRUE(std::isnan(Reduce<float>(kFloat32, operation, {kNan, 1})));
    EXPECT_TRUE(std::isnan(Reduce<float>(kFloat32, operation, {1, kNan, 2})));
  }
}

TEST(BulkReduction, IntegersWrapAroundAndKeepTheirSign) {
  EXPECT_EQ(Reduce<int32_t>(kInt32, kSum, {INT32_MAX, 1}), INT32_MIN);
  EXPECT_EQ(Reduce<int8_t>(kInt8, kMin, {3, -4}), -4);
  EXPECT_EQ(Reduce<int64_t>(kInt64, kAverage, {-3, -4}), -3);
  EXPECT_EQ(Reduce<uint64_t>(kUint64, kMax, {1, UINT64_MAX}), UINT64_MAX);
  EXPECT_EQ(Reduce<uint8_t>(kBool, kSum, {1, 0, 1}), 1);
}

TEST(BulkReduction, OnlyASumIsScaledUpForAbsentRanks) {
  EXPECT_EQ(Reduce<int64_t>(kInt64, kSum, {10, 100}, 3), 165);
  EXPECT_EQ(Reduce<double>(kFloat64, kSum, {1, 2}, 3), 4.5);
  EXPECT_EQ(Reduce<double>(kFloat64, kAverage, {1, 2}, 3), 1.5);
  EXPECT_EQ(Reduce<double>(kFloat64, kProduct, {3, 2}, 3), 6);
}

TEST(BulkReduction, AnOperationMustSuitTheType) {
  EXPECT_TRUE((Reduction{kInt64, kXor}.IsValid()));
  EXPECT_TRUE((Reduction{kComplex64, kProduct}.IsValid()));
  EXPECT_FALSE((Reduction{kFloat16, kAnd}.IsValid()));
  EXPECT_FALSE((Reduction{kComplex128, kMin}.IsValid()));
}

}  // namespace
}  // namespace weightmesh::bulk::reduction_test
