// Opens libcuda.so.1 and looks its functions up.
#include "cuda/driver.h"

#include <dlfcn.h>

namespace weightmesh {
namespace {

struct Opened {
  CudaDriver driver = {};
  bool works = false;
  std::string problem;
};

const char* CureOf(CUresult error) {
  switch (error) {
    case CUDA_ERROR_SYSTEM_NOT_READY:
      return "start nvidia-fabricmanager, in the version of the driver";
    case CUDA_ERROR_SYSTEM_DRIVER_MISMATCH:
      return "restart the machine: its driver was updated, and the kernel still runs the old one";
    default:
      return "look at nvidia-smi and CUDA_VISIBLE_DEVICES";
  }
}

Opened Open() {
  Opened opened;
  CudaDriver& driver = opened.driver;
  void* const library = dlopen("libcuda.so.1", RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr) {
    opened.problem = std::string("the CUDA driver cannot be loaded (") + dlerror() +
                     "): install the GPU's driver, or start the container with its GPUs";
    return opened;
  }
  const char* missing = nullptr;
#define WEIGHTMESH_CUDA_FIND(name, symbol)                                        \
  driver.name = reinterpret_cast<decltype(driver.name)>(dlsym(library, #symbol)); \
  if (driver.name == nullptr) missing = #symbol;
  WEIGHTMESH_CUDA_FUNCTIONS(WEIGHTMESH_CUDA_FIND)
#undef WEIGHTMESH_CUDA_FIND
  if (missing != nullptr) {
    opened.problem = std::string("the CUDA driver has no ") + missing +
                     ": install a driver for CUDA " + std::to_string(CUDA_VERSION / 1000) +
                     " or newer";
    return opened;
  }
  driver.CtxGetId = reinterpret_cast<decltype(driver.CtxGetId)>(dlsym(library, "cuCtxGetId"));
  const CUresult error = driver.Init(0);
  if (error == CUDA_ERROR_NOT_INITIALIZED) {
    opened.problem =
        "the CUDA driver does not work in this process, because it is a fork of one that uses the "
        "GPU: start it by spawn, not by fork";
    return opened;
  }
  if (error != CUDA_SUCCESS) {
    opened.problem =
        "the CUDA driver does not start: " + driver.Describe(error) + "; " + CureOf(error);
    return opened;
  }
  opened.works = true;
  return opened;
}

}  // namespace

std::string CudaDriver::Describe(CUresult error) const {
  const char* name = nullptr;
  const char* text = nullptr;
  if (GetErrorName(error, &name) != CUDA_SUCCESS || name == nullptr) {
    return "CUDA error " + std::to_string(error);
  }
  if (GetErrorString(error, &text) != CUDA_SUCCESS || text == nullptr) return name;
  return std::string(name) + " (" + text + ")";
}

const CudaDriver* OpenCudaDriver(std::string* problem) {
  static const Opened* const opened = new Opened(Open());  // the driver is never closed
  if (opened->works) return &opened->driver;
  *problem = opened->problem;
  return nullptr;
}

}  // namespace weightmesh
