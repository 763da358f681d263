// Functions of CUDA's driver that trainers call and the product does not, so cuda/driver.h lacks
// them.
#pragma once

#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>

namespace weightmesh {

// DriverFunction<decltype(::cuGraphDestroy)>("cuGraphDestroy")(graph). The name is that of the
// symbol, with its version.
template <typename Function>
Function* DriverFunction(const char* name) {
  void* const found = ::dlsym(::dlopen("libcuda.so.1", RTLD_NOW), name);
  if (found != nullptr) return reinterpret_cast<Function*>(found);
  std::fprintf(stderr, "the CUDA driver has no %s\n", name);
  std::abort();
}

// Whether the driver is the mock, which alone has faults and settings.
inline bool IsGpuDouble() {
  return ::dlsym(::dlopen("libcuda.so.1", RTLD_NOW), "cuDoubleCounts") != nullptr;
}

}  // namespace weightmesh
