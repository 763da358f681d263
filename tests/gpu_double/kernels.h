// The kernels of cuda/kernels/kernels.cu, compiled for the host.
#pragma once

#include <cstddef>
#include <functional>
#include <string>
#include <vector>

namespace weightmesh::gpu_double {

struct Parameter {
  size_t bytes;
  bool is_pointer;
};

struct Kernel {
  const char* name;
  std::vector<Parameter> parameters;
  // Runs one thread. `arguments[i]` points to parameter i.
  std::function<void(void** arguments)> thread;
};

// Null if there is none of that name.
const Kernel* FindKernel(const std::string& name);

}  // namespace weightmesh::gpu_double
