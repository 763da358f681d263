// Operations on float vectors for the outer optimizer. Most run the fastest kernels that this CPU
// supports. The spans of one call have the same size, and an output may be one of the inputs.
#pragma once

#include <cmath>
#include <numeric>
#include <span>

#include "client/src/kernels/code_kernels.h"

namespace weightmesh::client::global {

// The root mean square.
inline double Rms(std::span<const float> values) {
  return std::sqrt(BestCodeKernels().sum_of_squares(values.data(), values.size()) /
                   static_cast<double>(values.size()));
}

// The dot product, divided by the size.
inline double MeanProduct(std::span<const float> x, std::span<const float> y) {
  return std::transform_reduce(x.begin(), x.end(), y.begin(), 0.0F) / static_cast<double>(x.size());
}

// sum = a·x + b·y
inline void Combine(double a, std::span<const float> x, double b, std::span<const float> y,
                    std::span<float> sum) {
  BestCodeKernels().combine(static_cast<float>(a), x.data(), static_cast<float>(b), y.data(),
                            sum.data(), sum.size());
}

// to += factor·from
inline void AddScaled(double factor, std::span<const float> from, std::span<float> to) {
  Combine(1, to, factor, from, to);
}

}  // namespace weightmesh::client::global
