// Compiles the kernels that are shipped.
#include "tests/gpu_double/kernels.h"

#include <utility>

#include "tests/gpu_double/cuda_language.h"
//
#include "cuda/kernels/kernels.cu"

namespace weightmesh::gpu_double {
namespace {

template <typename... Parameters, size_t... i>
Kernel MakeKernel(const char* name, void (*function)(Parameters...), std::index_sequence<i...>) {
  return {name,
          {Parameter{sizeof(Parameters), std::is_pointer_v<Parameters>}...},
          [function](void** arguments) { function(*static_cast<Parameters*>(arguments[i])...); }};
}
template <typename... Parameters>
Kernel MakeKernel(const char* name, void (*function)(Parameters...)) {
  return MakeKernel(name, function, std::index_sequence_for<Parameters...>());
}

}  // namespace

const Kernel* FindKernel(const std::string& name) {
#define GPU_DOUBLE_KERNEL(name) MakeKernel(#name, gpu::name)
  static const auto* const kernels = new std::vector<Kernel>{
      GPU_DOUBLE_KERNEL(weightmesh_publish_fp32),    GPU_DOUBLE_KERNEL(weightmesh_publish_bf16),
      GPU_DOUBLE_KERNEL(weightmesh_publish_int8),    GPU_DOUBLE_KERNEL(weightmesh_mix_fp32),
      GPU_DOUBLE_KERNEL(weightmesh_mix_bf16),        GPU_DOUBLE_KERNEL(weightmesh_mix_int8),
      GPU_DOUBLE_KERNEL(weightmesh_find_non_finite), GPU_DOUBLE_KERNEL(weightmesh_stream_measure),
      GPU_DOUBLE_KERNEL(weightmesh_stream_check),    GPU_DOUBLE_KERNEL(weightmesh_stream_encode),
      GPU_DOUBLE_KERNEL(weightmesh_stream_verify),   GPU_DOUBLE_KERNEL(weightmesh_stream_apply),
      GPU_DOUBLE_KERNEL(weightmesh_stream_sample),   GPU_DOUBLE_KERNEL(weightmesh_apply_steps),
      GPU_DOUBLE_KERNEL(weightmesh_encode_updates),
  };
  for (const Kernel& kernel : *kernels) {
    if (kernel.name == name) return &kernel;
  }
  return nullptr;
}

}  // namespace weightmesh::gpu_double
