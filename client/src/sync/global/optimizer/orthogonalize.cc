// Makes the singular values of a matrix about equal, for the Muon-like outer step of the global
// model.
//
// It takes one step of the dynamically weighted Halley iteration (Nakatsukasa, Bai and Gygi, 2010,
// doi 10.1137/090774999), which maps a singular value s to s·(a + b·s²) / (1 + c·s²).
#include "client/src/sync/global/optimizer/orthogonalize.h"

#include "client/src/kernels/code_kernels.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {
namespace {

// These take all values between 0.005 and 1 to between 0.41 and 1.
constexpr float kHalleyA = 86.2F;
constexpr float kHalleyB = (kHalleyA - 1) * (kHalleyA - 1) / 4;
constexpr float kHalleyC = kHalleyA + kHalleyB - 1;
// The products of smaller values would be subnormal, which many processors are slow at.
constexpr float kNegligibleShare = 0x1p-30F;

}  // namespace

void Orthogonalize(std::span<float> matrix, size_t rows, size_t columns, Scratch* scratch) {
  const double rms = Rms(matrix);
  if (!(rms > 0x1p-90 && rms < 0x1p90)) return;
  const CodeKernels& kernels = BestCodeKernels();
  kernels.scale(static_cast<float>(1 / rms), static_cast<float>(rms) * kNegligibleShare,
                matrix.data(), matrix.size());
  kernels.filter_spectrum({matrix.data(), rows, columns, kHalleyC,
                           kHalleyA * kHalleyC / kHalleyB - 1,
                           scratch->Take(Spectrum::RoomFor(rows, columns)).data()});
  kernels.scale(static_cast<float>(rms / Rms(matrix)), 0, matrix.data(), matrix.size());
}

}  // namespace weightmesh::client::global
