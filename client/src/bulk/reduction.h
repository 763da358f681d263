// Reduction: the arithmetic of a script's all_reduce, reduce and reduce_scatter under `weightmesh
// run --ddp`. Pure functions, whose results depend only on the operands and their order.
//
// Half precision is accumulated in float32, and rounded once. So a *partial* result, which further
// operands are still to join, may have wider elements than the tensor.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace weightmesh::bulk {

// _native/bulk.py mirrors these two lists.
enum class Element : uint64_t {
  kBool,
  kUint8,
  kUint16,
  kUint32,
  kUint64,
  kInt8,
  kInt16,
  kInt32,
  kInt64,
  kFloat16,
  kBfloat16,
  kFloat32,
  kFloat64,
  kComplex64,
  kComplex128,
};
enum class Operation : uint64_t { kSum, kAverage, kProduct, kMin, kMax, kAnd, kOr, kXor };

struct Operand {
  const std::byte* data = nullptr;  // need not be aligned
  bool is_partial = false;
};

struct Reduction {
  // False for bitwise operations on floating point, and for an order of complex numbers. All other
  // methods require it.
  bool IsValid() const;
  uint32_t element_bytes() const;
  uint32_t partial_bytes() const;  // of one element of a partial result

  // Combines `count` elements of each operand, from the first to the last, into `result`. That is
  // partial, or else has the tensor's type. Integers wrap around, and NaN wins a comparison.
  // REQUIRES: there is an operand, and none overlaps `result`.
  void Combine(std::span<const Operand> operands, size_t count, bool is_partial,
               std::byte* result) const;

  Element element = Element::kFloat32;
  Operation operation = Operation::kSum;
  uint64_t present = 1;   // the ranks that contribute, by which an average is divided
  uint64_t expected = 1;  // if these are more, a sum is scaled up to estimate theirs
};

}  // namespace weightmesh::bulk
