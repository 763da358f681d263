// Unit tests for the building blocks of the global model (client/src/sync/global): the quantization
// of values, which must give equal bits on every CPU, the validation of datagrams, the cutting of a
// model into segments, and the outer step's orthogonalization.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. A segment
// consists of *pieces*, each a part of one tensor, and a *code* is the quantized form of their
// values.
#include <gtest/gtest.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include <functional>
#include <map>
#include <numeric>
#include <random>

#include "client/src/kernels/code_kernels.h"
#include "client/src/kernels/kernels.h"
#include "client/src/sync/global/format/message.h"
#include "client/src/sync/global/optimizer/orthogonalize.h"
#include "client/src/sync/global/optimizer/outer_step.h"
#include "client/src/sync/global/optimizer/vector_math.h"
#include "client/src/sync/global/protocol/rate_cap.h"
#include "client/src/sync/global/state/global_model.h"

namespace weightmesh::client::global {
namespace {

// A *lineage* identifies the weights that descend from one initial model. It seeds the checksum.
constexpr uint64_t kDatagramLineage = 5;

std::vector<float> NormalValues(size_t count) {
  std::mt19937 random(count);
  std::vector<float> values(count);
  std::ranges::generate(values, [&] { return std::normal_distribution<float>()(random); });
  return values;
}

TEST(GlobalCode, IsNearTheBestUniformCodeWithEqualBitsOnEveryCpu) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 1000}}, /*replicas=*/1);
  const std::vector<float> values = NormalValues(1000);
  for (const auto& [bits, error] :
       std::map<uint32_t, double>{{2, 0.37}, {4, 0.13}, {8, 0.01}, {32, 0}}) {
    const SharedCode code = EncodeSegment(layout.segments[0], values, bits);
    std::vector<float> errors = DecodeSegment(layout.segments[0], *code);
    std::ranges::transform(errors, values, errors.begin(), std::minus());
    EXPECT_LE(Rms(errors), error * Rms(values)) << bits;
    for (const Kernels* cpu : RunnableKernels()) {
      Code other;
      AddPiece(layout.segments[0].pieces[0], bits, /*flags=*/0, /*scalar=*/0, &other);
      CodeKernelsFor(cpu->target).encode(values.data(), values.size(), other.data());
      EXPECT_EQ(other, *code) << cpu->target;
      std::vector<float> sums[2] = {values, values};
      kBaselineCodeKernels.add_step(other.data(), values.size(), false, sums[0].data());
      CodeKernelsFor(cpu->target).add_step(other.data(), values.size(), false, sums[1].data());
      EXPECT_EQ(sums[0], sums[1]) << cpu->target;
    }
  }
}

// Runs the encode and the apply pass over a band of 8 rows. Returns all bytes that they write.
// A *band* is tiles that lie side by side in a matrix, here one for each entry of `bits`. `x` is
// the trainer's weights, and `g` the global model.
std::vector<Code> PassOverBand(const CodeKernels& kernels, std::vector<float> x,
                               std::vector<float> g, const std::vector<uint32_t>& bits) {
  const auto count = static_cast<uint32_t>(x.size() / bits.size());
  const uint32_t columns = count / 8;
  const std::vector<float> moves = NormalValues(count);
  std::vector<Code> codes(2 * bits.size());
  std::vector<update_code::EncodePass> encodes;
  std::vector<update_code::ApplyPass> applies;
  for (size_t k = 0; k < bits.size(); ++k) {
    Code& own = codes[2 * k];
    AddPiece({.columns = count}, bits[k], /*flags=*/0, /*scalar=*/0, &own);
    Code& step = codes[2 * k + 1] = own;
    kernels.encode(moves.data(), count, step.data());
    step[sizeof(update_code::Header) + 2] = 0;  // pruned by the others
    const update_code::Tile tile = {.weights = &x[k * columns],
                                    .stride = x.size() / 8,
                                    .columns = columns,
                                    .count = count,
                                    .is_statistic = 0};
    encodes.push_back({tile, &g[k * count], own.data(), bits[k]});
    applies.push_back({.tile = tile,
                       .global = &g[k * count],
                       .moves_global = 0,
                       .step_count = 1,
                       .steps = {step.data()},
                       .own = own.data(),
                       .low = -INFINITY,
                       .high = INFINITY});
  }
  std::vector<update_code::Measure> measures(bits.size());
  const size_t band = ContinuesBand(encodes[0].tile, encodes[1].tile) ? bits.size() : 1;
  for (size_t k = 0; k < bits.size(); k += band) {
    kernels.encode_updates(std::span(encodes).subspan(k, band), &measures[k]);
    kernels.apply_steps(std::span(applies).subspan(k, band));
  }
  for (const auto bytes : {std::as_bytes(std::span(x)), std::as_bytes(std::span(measures))})
    std::memcpy(codes.emplace_back(bytes.size()).data(), bytes.data(), bytes.size());
  return codes;
}

TEST(GlobalCode, ThePassesGiveEqualBitsOnEveryCpu) {
  const std::vector<uint32_t> bits = {2, 2, 2, 4, 4, 8};
  const std::function<float(float)> kinds[] = {
      [](float value) { return value; },
      [](float value) { return std::clamp(value, -2.5F, 2.5F); },
      [](float value) { return value > 2.7F ? 0 : value; },
      [](float value) { return value > 3.3F    ? NAN
                               : value < -3.3F ? INFINITY
                                               : value; },
      [](float value) { return std::round(value * 64) + 0.5F; },  // some updates are 0
      [](float value) { return std::pow(value, 9.0F); },
      [](float value) { return value * 0x1p-102F; },
      [](float value) { return value * 0x1p123F; }};
  for (const size_t columns : {9, 50, 128, 200, 333, 512}) {
    for (const auto& kind : kinds) {
      std::vector<float> x = NormalValues(8 * columns * bits.size());
      std::ranges::transform(x, x.begin(), kind);
      std::vector<float> g(x.rbegin(), x.rend());
      std::ranges::replace_if(
          g, [](float value) { return !std::isfinite(value); }, 1);
      EXPECT_TRUE(PassOverBand(BestCodeKernels(), x, g, bits) ==
                  PassOverBand(kBaselineCodeKernels, x, g, bits))
          << columns << " columns of kind " << &kind - kinds;
    }
  }
}

// The outer step orthogonalizes only a *matrix*, whose sides differ by a factor of at most 16. An
// embedding table is longer.
TEST(GlobalCode, AShardIsAMatrixIfTheWholeTensorIsOne) {
  const auto is_matrix = [](uint64_t rows, uint64_t columns, uint64_t shards) {
    const TensorShape shard = {
        .parameters = rows / shards * columns, .rows = rows / shards, .whole = {rows, columns}};
    return Layout({&shard, 1}, 4).segments[0].pieces[0].is_matrix;
  };
  for (const uint64_t shards : {1, 8, 256}) {
    EXPECT_TRUE(is_matrix(768, 3072, shards)) << shards;
    EXPECT_FALSE(is_matrix(50'257, 768, shards)) << shards;
  }
}

TEST(GlobalCode, ADatagramThatIsDamagedOrOfAnotherLineageIsDropped) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 200}}, /*replicas=*/1);
  const StepMessage step = {
      .parent = {.training = 7, .id = 8, .step = 9},
      .tags = {{.sender = 1, .number = 2}, {.sender = 3, .number = 400, .count = 0}},
      .local_steps = 300,
      .code = EncodeSegment(layout.segments[0], NormalValues(200), 2)};
  std::vector<uint8_t> bytes(DatagramBytesMax(layout));
  bytes.resize(WriteDatagram({.messages = {step}}, kDatagramLineage, bytes));
  EXPECT_EQ(After(std::get<StepMessage>(
                ReadDatagram(bytes, kDatagramLineage, layout).value_or(Datagram{}).messages.at(0))),
            After(step));
  EXPECT_FALSE(ReadDatagram(bytes, kDatagramLineage + 1, layout));
  EXPECT_FALSE(ReadDatagram(bytes, kDatagramLineage,
                            Layout(std::vector<TensorShape>{{.parameters = 900}}, /*replicas=*/1)));
  // Each truncated datagram gets a correct checksum, so that the parser itself must refuse it.
  for (size_t size = kDatagramHeaderBytes + 1; size < bytes.size(); ++size) {
    const uint64_t checksum = XXH3_64bits_withSeed(&bytes[8], size - 8, kDatagramLineage);
    std::memcpy(bytes.data(), &checksum, sizeof checksum);
    EXPECT_FALSE(ReadDatagram(std::span(bytes).first(size), kDatagramLineage, layout)) << size;
  }
}

// A *copy* sends a whole segment, with the *record* of which senders' updates it contains.
TEST(GlobalCode, ACopyCarriesTheFullestRecordInOneDatagram) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 200}, {.parameters = 7}},
                      /*replicas=*/1);
  const Segment& segment = layout.segments[0];
  Record record = {.version = {.training = UINT64_MAX, .id = 8, .step = UINT64_MAX},
                   .origin = 1,
                   .consensus = UINT64_MAX,
                   .fullest_step = kTagsMax,
                   .forgotten_at = UINT64_MAX};
  record.pieces.assign(segment.pieces.size(), {.peak = 0.5F, .reset_at = UINT64_MAX});
  for (uint32_t id = 0; id < Record::kSendersMax; ++id)
    record.senders.push_back(
        {.id = id, .last = UINT32_MAX, .included = UINT32_MAX, .seen_at = UINT64_MAX});
  const CopyMessage copy = {.record = std::make_shared<Record>(record),
                            .code = EncodeSegment(segment, NormalValues(segment.size), 32)};
  std::vector<uint8_t> bytes(DatagramBytesMax(layout));
  ASSERT_LE(kDatagramHeaderBytes + BytesMax(copy), bytes.size());
  bytes.resize(WriteDatagram({.messages = {copy}}, kDatagramLineage, bytes));
  EXPECT_LE(bytes.size(), kDatagramHeaderBytes + BytesMax(copy));
  const Datagram read = ReadDatagram(bytes, kDatagramLineage, layout).value_or(Datagram{});
  EXPECT_TRUE(*std::get<CopyMessage>(read.messages.at(0)).record == record);
}

// Each outer step has two updates: one of sender 0, and one of a new sender. A record keeps twice
// as many senders as its fullest step had, plus kSpareSenders. HasSettled says whether an update
// must be ignored. Its second argument is the `training` at which that update began.
TEST(GlobalCode, ARecordForgetsSendersThatHaveGoneAndNeverTakesTheirUpdatesAgain) {
  Record record;
  for (uint32_t session = 1; session <= 1000; ++session) {
    record.version.training = session;
    record.Add(
        std::vector<Tag>{{.sender = 0, .number = session}, {.sender = session, .number = 1}});
  }
  EXPECT_EQ(record.senders.size(), 4 + Record::kSpareSenders);
  EXPECT_EQ(record.Find(0)->included, 1000);
  for (uint32_t session = 1; session <= 1000; ++session)
    EXPECT_TRUE(record.HasSettled({.sender = session, .number = 1}, session - 1)) << session;
  EXPECT_FALSE(record.HasSettled({.sender = 1000, .number = 2}, 1000));
  EXPECT_FALSE(record.HasSettled({.sender = 1001, .number = 1}, 1000));
}

TEST(GlobalCode, ACapPassesItsRateAndSavesUpOneSecond) {
  RateCap cap;
  double passed = 0;
  for (int tick = 1000; tick <= 2000; ++tick) {
    for (cap.SetTime(tick / 100.0, 1e6); cap.is_open(); cap.Spend(25e3)) passed += 25e3;
  }
  // Ten seconds at 1e6 bytes a second, plus the one that was saved up.
  EXPECT_NEAR(passed, 11e6, 25e3);
}

TEST(GlobalCode, SegmentsCoverTheModelOnceAndOwnersGetEqualShares) {
  const Layout layout(
      std::vector<TensorShape>{{.parameters = 701'000, .rows = 701},
                               {.parameters = 1},
                               {.parameters = 0},
                               {.parameters = 90'009, .rows = 9},
                               {.parameters = 77, .rows = 77, .is_statistic = true}},
      /*replicas=*/8);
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

TEST(GlobalCode, AnyRangeOfTheFlattenedModelCanBeRead) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 3},
                                               {.parameters = 70'100, .rows = 701},
                                               {.parameters = 0},
                                               {.parameters = 5},
                                               {.parameters = 9009, .rows = 9}},
                      /*replicas=*/8);
  GlobalModel model(&layout);
  for (uint32_t k = 0; k < layout.count(); ++k) {
    for (const Piece& piece : layout.segments[k].pieces) {
      for (uint32_t i = 0; i < piece.size(); ++i) {
        const uint64_t place =
            piece.flat_first + i / piece.columns * piece.stride + i % piece.columns;
        model.ValuesOf(k)[piece.first + i] = static_cast<float>(place);
      }
    }
  }
  for (const uint64_t size : {37, 10'000, 100'000}) {
    for (uint64_t first = 0; first < layout.parameters; first += size) {
      std::vector<float> read(std::min(size, layout.parameters - first));
      std::vector<float> right = read;
      std::iota(right.begin(), right.end(), static_cast<float>(first));
      for (const Layout::PieceRef place : layout.PiecesIn(first, read.size()))
        model.Read(place, first, read);
      ASSERT_EQ(read, right);
    }
  }
}

TEST(GlobalCode, NoOwnerOfASmallModelGetsTwiceItsShare) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 2048, .rows = 128},
                                               {.parameters = 16384, .rows = 128},
                                               {.parameters = 128},
                                               {.parameters = 16384, .rows = 128}},
                      /*replicas=*/16);
  EXPECT_LE(layout.count(), 16);
  for (const Segment& segment : layout.segments) EXPECT_LT(segment.size, layout.parameters / 12);
}

TEST(GlobalCode, TheMomentumBacksOffWhereTheDecayOutrunsIt) {
  const Layout layout(std::vector<TensorShape>{{.parameters = 128}}, /*replicas=*/1);
  const auto gain = [&](float decay) {
    Reduction reduction;
    reduction.segment = layout.segments.data();
    reduction.pieces.resize(1);
    for (const float move : {9.0F, -7.0F, 9.0F, -7.0F}) {
      auto code = std::make_shared<Code>();
      AddPiece(reduction.segment->pieces[0], 32, 0, decay, code.get());
      BestCodeKernels().encode(std::vector<float>(128, move).data(), 128, code->data());
      reduction.updates.push_back({.tags = {Tag{}}, .local_steps = 10, .code = code});
    }
    Scratch scratch;
    for (int k = 0; k < 50; ++k) reduction.Compute(&scratch);
    return DecodeSegment(*reduction.segment, *reduction.result.code)[0];
  };
  // The updates have the mean 1, so the momentum m tends to 1. They disagree so much that the noise
  // ratio r is at its limit, √4. The step is √r + 1.5 · (r - 1) · m. The 1.5 halves if weight decay
  // removes 0.25 of a weight within the momentum's memory of 60 steps, which is 6 of these updates.
  EXPECT_NEAR(gain(0.001F), std::sqrt(2) + 1.5, 0.01);
  EXPECT_NEAR(gain(0.25F / 6), std::sqrt(2) + 0.75, 0.01);
}

// Returns a matrix with the given singular values. Its singular vectors are those of the cosine
// transform.
std::vector<float> WithSingularValues(size_t rows, size_t columns,
                                      const std::vector<double>& values) {
  const auto wave = [](size_t k, size_t size) {
    const auto count = static_cast<double>(size);
    std::vector<double> vector(size);
    for (size_t i = 0; i < size; ++i)
      vector[i] = std::sqrt(2 / count) *
                  std::cos(M_PI * static_cast<double>((2 * i + 1) * (2 * k + 1)) / 4 / count);
    return vector;
  };
  std::vector<double> sums(rows * columns);
  for (size_t k = 0; k < values.size(); ++k) {
    const std::vector<double> right = wave(k, columns);
    double* sum = sums.data();
    for (const double left : wave(k, rows)) {
      for (const double value : right) *sum++ += values[k] * left * value;
    }
  }
  return {sums.begin(), sums.end()};
}

double RelativeError(std::vector<float> found, const std::vector<float>& right) {
  std::ranges::transform(found, right, found.begin(), std::minus());
  return Rms(found) / Rms(right);
}

TEST(GlobalCode, TheSpectrumsFilterIsRightForAnyShapeOnEveryCpu) {
  for (const auto& [rows, columns] :
       {std::pair<size_t, size_t>(1, 50), {8, 8}, {9, 131}, {131, 37}, {64, 64}, {75, 70}}) {
    for (const size_t rank : {size_t{1}, std::min(rows, columns)}) {
      std::vector<double> values(rank);
      double norm = 0;
      for (size_t k = 0; k < rank; ++k) {
        values[k] = 30 * std::pow(0.9, k);
        norm = std::hypot(norm, std::pow(values[k], 2));
      }
      const std::vector<float> before = WithSingularValues(rows, columns, values);
      // What the filter does to each singular value, with the gain 90 and the damping 1900.
      for (double& value : values) value += 90 * value / (1 + 1900 * value * value / norm);
      for (const Kernels* cpu : RunnableKernels()) {
        std::vector<float> matrix = before;
        std::vector<float> room(Spectrum::RoomFor(rows, columns), NAN);
        CodeKernelsFor(cpu->target)
            .filter_spectrum({matrix.data(), rows, columns, 1900, 90, room.data()});
        EXPECT_LT(RelativeError(matrix, WithSingularValues(rows, columns, values)), 1e-3)
            << rows << " by " << columns << " on " << cpu->target;
      }
    }
  }
}

TEST(GlobalCode, OrthogonalizationLevelsTheSingularValuesAndKeepsTheLengthAndTheZeros) {
  // The matrix has the singular values 1 + k². `levels` has what one step of the weighted Halley
  // iteration (orthogonalize.cc) makes of each, relative to the last.
  const float levels[] = {1.047, 0.983, 0.589, 0.448, 0.476, 0.593, 0.772, 1.000};
  for (const size_t columns : {8, 24}) {
    std::vector<float> matrix(192);
    for (size_t k = 0; k < 8; ++k)
      matrix[k * columns + (k + 1) % 8] = static_cast<float>(1 + k * k);
    const double length = Rms(matrix);
    Scratch scratch;
    Orthogonalize(matrix, matrix.size() / columns, columns, &scratch);
    EXPECT_NEAR(Rms(matrix), length, 1e-4);
    EXPECT_EQ(std::ranges::count(matrix, 0), 192 - 8);
    for (size_t k = 0; k < 8; ++k)
      EXPECT_NEAR(matrix[k * columns + (k + 1) % 8] / matrix[7 * columns], levels[k], 2e-3);
  }
}

}  // namespace
}  // namespace weightmesh::client::global
