// The code, the parcels, the layout and the orthogonalization of a global model.
#include <gtest/gtest.h>

#include <map>
#include <numeric>
#include <random>

#include "client/src/global/message.h"
#include "client/src/global/orthogonalize.h"
#include "client/src/weights/code_kernels.h"

namespace weightmesh::client::global {
namespace {

std::vector<float> NormalValues(size_t count) {
  std::mt19937 random(count);
  std::vector<float> values(count);
  std::ranges::generate(values, [&] { return std::normal_distribution<float>()(random); });
  return values;
}

TEST(GlobalCode, IsNearTheBestUniformCodeWithEqualBitsOnEveryCpu) {
  const Layout layout(std::vector<TensorShape>{{1000}}, 1);
  const std::vector<float> values = NormalValues(1000);
  for (const auto& [bits, error] :
       std::map<uint32_t, double>{{2, 0.37}, {4, 0.13}, {8, 0.01}, {32, 0}}) {
    const SharedCode code = EncodeSegment(layout.segments[0], values, bits);
    std::vector<float> errors = DecodeSegment(layout.segments[0], *code);
    std::ranges::transform(errors, values, errors.begin(), std::minus());
    EXPECT_LE(Length(errors), error * Length(values)) << bits;
    Code baseline;
    AddPiece(layout.segments[0].pieces[0], bits, 0, 0, &baseline);
    kBaselineCodeKernels.encode(values.data(), values.size(), baseline.data());
    EXPECT_EQ(baseline, *code);
  }
}

TEST(GlobalCode, AParcelThatIsDamagedOrOfAnotherLineageIsDropped) {
  const Layout layout(std::vector<TensorShape>{{200}}, 1);
  const Message step = {.kind = Message::Kind::kStep,
                        .version = {7, 8, 9},
                        .tags = {1, 2},
                        .steps = 300,
                        .code = EncodeSegment(layout.segments[0], NormalValues(200), 2)};
  std::vector<uint8_t> bytes(ParcelBytesMax(layout));
  bytes.resize(WriteParcel({false, {step}}, 5, bytes));
  EXPECT_EQ(After(ReadParcel(bytes, 5, layout).value_or(Parcel{}).messages.at(0)), After(step));
  EXPECT_FALSE(ReadParcel(bytes, 6, layout));
  EXPECT_FALSE(ReadParcel(bytes, 5, Layout(std::vector<TensorShape>{{900}}, 1)));
  for (size_t size = 0; size < bytes.size(); ++size)
    EXPECT_FALSE(ReadParcel(std::span(bytes).first(size), 5, layout));
}

TEST(GlobalCode, SegmentsCoverTheModelOnceAndOwnersGetEqualShares) {
  const Layout layout(
      std::vector<TensorShape>{{701'000, 701}, {1}, {0}, {90'009, 9}, {77, 77, true}}, 8);
  const std::vector<uint64_t> owners =
      AssignOwners(layout, std::vector<uint64_t>{1, 2, 3, 4, 5, 6, 7, 8});
  std::vector<int> covered(layout.parameters);
  std::map<uint64_t, uint64_t> shares;
  for (uint32_t k = 0; k < layout.count(); ++k) {
    shares[owners[k]] += layout.segments[k].size;
    for (const Piece& piece : layout.segments[k].pieces) {
      for (uint32_t i = 0; i < piece.size(); ++i)
        ++covered.at(piece.flat_first + i / piece.columns * piece.stride + i % piece.columns);
    }
  }
  EXPECT_EQ(std::ranges::count(covered, 1), layout.parameters);
  for (const auto& [owner, share] : shares) EXPECT_LT(share, layout.parameters / 8 * 5 / 4);
}

TEST(GlobalCode, OrthogonalizationLevelsTheSingularValuesAndKeepsTheLength) {
  for (const size_t columns : {8, 24}) {
    std::vector<float> matrix(192);
    for (size_t k = 0; k < 8; ++k)
      matrix[k * columns + (k + 1) % 8] = static_cast<float>(1 + k * k);
    const double length = Length(matrix);
    Orthogonalize(matrix, matrix.size() / columns, columns);
    EXPECT_NEAR(Length(matrix), length, 1e-4);
    for (size_t k = 0; k < 8; ++k)
      EXPECT_GT(matrix[k * columns + (k + 1) % 8], std::ranges::max(matrix) / 2);
  }
}

}  // namespace
}  // namespace weightmesh::client::global
