// Modules: loads the image that is shipped, and launches its kernels.
#include <cstring>
#include <memory>
#include <vector>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/kernel_run.h"
#include "tests/gpu_double/kernels.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/report.h"
#include "tests/gpu_double/streams.h"

struct CUfunc_st {
  const weightmesh::gpu_double::Kernel* kernel;
  CUmodule module;
};

struct CUmod_st {
  CUcontext context;
  std::vector<std::unique_ptr<CUfunc_st>> functions;
  bool unloaded = false;
};

namespace weightmesh::gpu_double {
namespace {

// nvcc's container of machine code and PTX for several architectures.
struct ImageHeader {
  uint32_t magic;
  uint16_t version;
  uint16_t header_bytes;
  uint64_t bytes;  // behind the header
};
struct ImageEntry {
  uint16_t kind;  // 1: PTX, 2: machine code
  uint16_t version;
  uint32_t header_bytes;
  uint64_t bytes;
  uint32_t unused[2];
  uint16_t minor;  // of PTX: 8.7 is that of CUDA 12.8
  uint16_t major;
  uint32_t architecture;  // 90 for sm_90
};
constexpr uint32_t kImageMagic = 0xba55ed50;

// The first CUDA that knows the PTX of `entry`, as cuDriverGetVersion writes it. PTX 7 is CUDA 11.
int CudaOfPtx(const ImageEntry& entry) {
  const int skipped = entry.major == 8 && entry.minor >= 6 ? 1 : 0;  // CUDA 12.6 has PTX 8.5
  return (entry.major + 4) * 1000 + (entry.minor + skipped) * 10;
}

// Whether a GPU of this compute capability, with this driver, runs one of the image's kernels.
// Machine code needs a driver of the Toolkit's major release, and PTX one of its minor release. The
// PTX tells which Toolkit has made the image, which need not be that of the double.
CUresult CheckImage(const char* image, int capability, int driver) {
  ImageHeader header;
  std::memcpy(&header, image, sizeof header);
  if (header.magic != kImageMagic) return Misuse(CUDA_ERROR_INVALID_IMAGE, "not made by nvcc");
  const char* next = image + header.header_bytes;
  const char* const end = next + header.bytes;
  bool has_code = false;
  bool has_ptx = false;
  int toolkit = CUDA_VERSION;
  while (next < end) {
    ImageEntry entry;
    std::memcpy(&entry, next, sizeof entry);
    const int built_for = static_cast<int>(entry.architecture);
    has_code |= entry.kind == 2 && built_for / 10 == capability / 10 && built_for <= capability;
    has_ptx |= entry.kind == 1 && built_for <= capability;
    if (entry.kind == 1) toolkit = CudaOfPtx(entry);
    next += entry.header_bytes + entry.bytes;
  }
  if (has_code) return driver / 1000 < toolkit / 1000 ? CUDA_ERROR_INVALID_IMAGE : CUDA_SUCCESS;
  if (!has_ptx) return CUDA_ERROR_NO_BINARY_FOR_GPU;
  return driver < toolkit ? CUDA_ERROR_UNSUPPORTED_PTX_VERSION : CUDA_SUCCESS;
}

std::vector<std::unique_ptr<CUmod_st>>& Modules() {
  static auto* const modules = new std::vector<std::unique_ptr<CUmod_st>>;
  return *modules;
}

CUmodule FindModule(CUmodule module) {
  for (const auto& known : Modules()) {
    if (known.get() == module && !known->unloaded) return module;
  }
  Misuse(CUDA_ERROR_INVALID_HANDLE, "unknown or unloaded module");
  return nullptr;
}

using Arguments = std::vector<std::vector<char>>;

// Replaces the addresses in the parameters by those that the host can use.
CUresult TranslatePointers(int gpu, const Kernel& kernel, Arguments* arguments) {
  for (size_t i = 0; i < arguments->size(); ++i) {
    uintptr_t address = 0;
    if (!kernel.parameters[i].is_pointer) continue;
    std::memcpy(&address, (*arguments)[i].data(), sizeof address);
    if (address == 0) continue;
    const Access access = AccessOf(gpu, address, 1, false);
    if (access.host == 0) {
      return Misuse(CUDA_ERROR_ILLEGAL_ADDRESS,
                    "parameter " + std::to_string(i) + " points to " + access.why);
    }
    std::memcpy((*arguments)[i].data(), &access.host, sizeof access.host);
  }
  return CUDA_SUCCESS;
}

CUresult Launch(int gpu, const Kernel& kernel, const Grid& grid, Arguments arguments) {
  if (const CUresult error = TranslatePointers(gpu, kernel, &arguments); error != CUDA_SUCCESS) {
    return error;
  }
  std::vector<void*> pointers;
  for (std::vector<char>& argument : arguments) pointers.push_back(argument.data());
  return RunKernel(gpu, grid, [&] { kernel.thread(pointers.data()); });
}

}  // namespace

extern "C" {

CUresult cuModuleLoadData(CUmodule* module, const void* image) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  const int capability = static_cast<int>(NumberSetting("CAPABILITY", 90));
  const int driver = static_cast<int>(NumberSetting("DRIVER", CUDA_VERSION));
  const CUresult error = CheckImage(static_cast<const char*>(image), capability, driver);
  if (error != CUDA_SUCCESS) return error;
  Modules().push_back(std::make_unique<CUmod_st>());
  *module = Modules().back().get();
  (*module)->context = CurrentContext();
  CountCreated("modules (cuModuleUnload is missing)");
  return CUDA_SUCCESS;
}

CUresult cuModuleUnload(CUmodule handle) {
  GPU_DOUBLE_UNSAFE_CALL(kContext)
  const CUmodule module = FindModule(handle);
  if (module == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  module->unloaded = true;
  CountDestroyed("modules (cuModuleUnload is missing)");
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule handle, const char* name) {
  GPU_DOUBLE_CALL(kContext)
  const CUmodule module = FindModule(handle);
  if (module == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  const Kernel* const kernel = FindKernel(name);
  if (kernel == nullptr) return CUDA_ERROR_NOT_FOUND;
  module->functions.push_back(std::make_unique<CUfunc_st>(CUfunc_st{kernel, module}));
  *function = module->functions.back().get();
  return CUDA_SUCCESS;
}

// One dimension only.
CUresult cuLaunchKernel(CUfunction function, unsigned blocks, unsigned grid_y, unsigned grid_z,
                        unsigned threads, unsigned block_y, unsigned block_z, unsigned shared_bytes,
                        CUstream stream, void** parameters, void** extra) {
  GPU_DOUBLE_CALL(kContext)
  if (blocks == 0 || threads == 0 || threads > kFibersMax || grid_y != 1 || grid_z != 1 ||
      block_y != 1 || block_z != 1 || shared_bytes != 0 || parameters == nullptr ||
      extra != nullptr) {
    return Misuse(CUDA_ERROR_INVALID_VALUE, "wrong dimensions or parameters");
  }
  if (FindModule(function->module) == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  if (function->module->context != CurrentContext()) {
    return Misuse(CUDA_ERROR_INVALID_HANDLE, "the module belongs to another context");
  }
  const Kernel& kernel = *function->kernel;
  Arguments arguments;  // copied now, as the driver does
  for (size_t i = 0; i < kernel.parameters.size(); ++i) {
    const char* const from = static_cast<const char*>(parameters[i]);
    arguments.emplace_back(from, from + kernel.parameters[i].bytes);
  }
  const int gpu = CurrentContext()->gpu;
  const Grid grid = {blocks, TextSetting("BROKEN") == kernel.name ? threads / 2 : threads};
  return Queue(stream, {kernel.name, [gpu, &kernel, grid, arguments] {
                          return Launch(gpu, kernel, grid, arguments);
                        }});
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
