// The loops for the baseline, and the choice of a CPU target.
#include "client/src/kernels/kernels.h"

#include <cstdlib>
#include <string>
#include <string_view>

#include "client/src/kernels/mix_loops.h"

namespace weightmesh::client {
namespace {

constexpr Kernels kBaseline = loops::MakeKernels("baseline");

// For benchmarks and tests: shows on one machine what the CPUs of others make of the loops.
constexpr char kCpuVariable[] = "WEIGHTMESH_CPU";

}  // namespace

std::vector<const Kernels*> RunnableKernels() {
  std::vector<const Kernels*> runnable = {&kBaseline};
#if defined(__x86_64__)
  if (__builtin_cpu_supports("avx2")) runnable.push_back(&kAvx2Kernels);
  if (__builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
      __builtin_cpu_supports("avx512vl") && __builtin_cpu_supports("avx512dq")) {
    runnable.push_back(&kAvx512Kernels);
  }
#endif
  return runnable;
}

const Kernels* FindKernels(const char* target) {
  const std::vector<const Kernels*> runnable = RunnableKernels();
  if (target == nullptr || *target == '\0') return runnable.back();
  for (const Kernels* kernels : runnable) {
    if (std::string_view(kernels->target) == target) return kernels;
  }
  return nullptr;
}

const Kernels& BestKernels() {
  static const Kernels* const wanted = FindKernels(std::getenv(kCpuVariable));
  static const Kernels* const used = wanted != nullptr ? wanted : FindKernels(nullptr);
  return *used;
}

Status CheckCpuVariable() {
  const char* const target = std::getenv(kCpuVariable);
  if (FindKernels(target) != nullptr) return {};
  std::string names;
  for (const Kernels* kernels : RunnableKernels()) {
    names += (names.empty() ? "" : ", ") + std::string(kernels->target);
  }
  return Invalid(std::string(kCpuVariable) + " is '" + target + "', and this CPU runs " + names +
                 ": set it to one of these, or unset it to use the fastest");
}

}  // namespace weightmesh::client
