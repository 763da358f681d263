// Runs a trainer that was written for host memory with its weights on a GPU.
//
// A target links the library weightmesh_weights_on_gpu. The linker then sends the trainer's calls
// of weightmesh.h here (--wrap). Each call copies the weights to a GPU, runs with options.memory =
// WEIGHTMESH_CUDA, and copies them back. So all tests of the library also test its work on a GPU.
#include <sys/types.h>
#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <memory>
#include <mutex>
#include <vector>

#include "client/include/weightmesh/course.h"
#include "client/include/weightmesh/weightmesh.h"
#include "cuda/driver.h"

// Declares __real_weightmesh_NAME, the library's function, and begins the definition of its
// stand-in.
#define WEIGHTMESH_WRAP(name, ...)                                    \
  extern "C" weightmesh_status __real_weightmesh_##name(__VA_ARGS__); \
  extern "C" weightmesh_status __wrap_weightmesh_##name(__VA_ARGS__)

namespace {

const pid_t first_process = getpid();

const weightmesh::CudaDriver& Cuda() {
  std::string problem;
  const weightmesh::CudaDriver* const cuda = weightmesh::OpenCudaDriver(&problem);
  if (cuda != nullptr) return *cuda;
  std::fprintf(stderr, "weights_on_gpu: %s\n", problem.c_str());
  std::abort();
}

// A failure is ignored: the call of the library that follows meets it, too.
void Ignore(CUresult) {}

// The tensors of one replica on the GPU. Tensors that overlap on the host overlap there, too.
class GpuCopy {
 public:
  explicit GpuCopy(std::vector<uint64_t> bytes) : bytes_(std::move(bytes)) {
    Ignore(Cuda().DevicePrimaryCtxRetain(&context_, 0));
    const Current current(context_);
    Ignore(Cuda().StreamCreate(&stream_, CU_STREAM_NON_BLOCKING));
  }
  ~GpuCopy() {
    if (getpid() != first_process) return;
    {
      const Current current(context_);
      for (const Part& part : parts_) Ignore(Cuda().MemFree(part.on_gpu));
      Ignore(Cuda().StreamDestroy(stream_));
    }
    Ignore(Cuda().DevicePrimaryCtxRelease(0));
  }

  // Copies the weights to the GPU, without waiting, and returns those that the library gets.
  weightmesh_weights Write(const weightmesh_weights& weights) {
    const Current current(context_);
    Allocate(weights);
    for (const Part& part : parts_) {
      Ignore(Cuda().MemcpyAsync(part.on_gpu, part.on_host, part.bytes, stream_));
    }
    data_.assign(weights.data, weights.data + weights.count);
    for (void*& data : data_) data = OnGpu(data);
    weightmesh_weights result = weights;
    result.data = data_.data();
    result.stream = stream_;
    return result;
  }

  void Read() {
    const Current current(context_);
    for (const Part& part : parts_) {
      Ignore(Cuda().MemcpyAsync(part.on_host, part.on_gpu, part.bytes, stream_));
    }
    Ignore(Cuda().StreamSynchronize(stream_));
  }

 private:
  struct Current {
    explicit Current(CUcontext context) { Ignore(Cuda().CtxPushCurrent(context)); }
    ~Current() { Ignore(Cuda().CtxPopCurrent(nullptr)); }
  };
  // Host memory without gaps, and its copy.
  struct Part {
    CUdeviceptr on_host;
    CUdeviceptr bytes;
    CUdeviceptr on_gpu;
  };

  void Allocate(const weightmesh_weights& weights) {
    std::vector<Part> wanted;
    for (size_t i = 0; i < std::min(weights.count, bytes_.size()); ++i) {
      if (weights.data[i] == nullptr) continue;
      wanted.push_back({reinterpret_cast<CUdeviceptr>(weights.data[i]), bytes_[i], 0});
    }
    std::sort(wanted.begin(), wanted.end(),
              [](const Part& a, const Part& b) { return a.on_host < b.on_host; });
    std::vector<Part> parts;
    for (const Part& part : wanted) {
      if (parts.empty() || part.on_host >= parts.back().on_host + parts.back().bytes) {
        parts.push_back(part);
        continue;
      }
      const CUdeviceptr end = part.on_host + part.bytes;
      parts.back().bytes = std::max(parts.back().bytes, end - parts.back().on_host);
    }
    const auto same = [](const Part& a, const Part& b) {
      return a.on_host == b.on_host && a.bytes == b.bytes;
    };
    if (std::equal(parts.begin(), parts.end(), parts_.begin(), parts_.end(), same)) return;
    for (const Part& part : parts_) Ignore(Cuda().MemFree(part.on_gpu));
    parts_ = std::move(parts);
    for (Part& part : parts_) Ignore(Cuda().MemAlloc(&part.on_gpu, part.bytes));
  }

  void* OnGpu(void* data) const {
    const auto address = reinterpret_cast<CUdeviceptr>(data);
    for (const Part& part : parts_) {
      if (address < part.on_host || address >= part.on_host + part.bytes) continue;
      return reinterpret_cast<void*>(part.on_gpu + (address - part.on_host));
    }
    return data;
  }

  const std::vector<uint64_t> bytes_;  // of each tensor
  CUcontext context_ = nullptr;
  CUstream stream_ = nullptr;
  std::vector<Part> parts_;
  std::vector<void*> data_;
};

std::mutex mutex;
std::map<weightmesh_handle*, std::shared_ptr<GpuCopy>> copies;  // guarded by mutex

// Null in a fork, whose parent may have held the mutex for ever.
std::shared_ptr<GpuCopy> CopyOf(weightmesh_handle* handle) {
  if (getpid() != first_process) return nullptr;
  const std::lock_guard lock(mutex);
  const auto found = copies.find(handle);
  return found == copies.end() ? nullptr : found->second;
}

// Whether the library can read the arguments. It refuses others, which go to it as they are. A fork
// cannot use the GPU of its parent, so its own replica is on the host.
bool CanCopy(const weightmesh_options* options, const weightmesh_tensor* tensors,
             const weightmesh_weights* weights) {
  return getpid() == first_process && options != nullptr &&
         options->struct_size == sizeof *options && tensors != nullptr && weights != nullptr &&
         weights->struct_size == sizeof *weights && weights->data != nullptr &&
         weights->stream == nullptr && weights->count <= 1000;
}

// Runs `call`, an attach or a join, with the weights on the GPU.
template <typename Call>
weightmesh_status Open(const weightmesh_options* options, const weightmesh_tensor* tensors,
                       const weightmesh_weights* weights, weightmesh_handle** handle,
                       const Call& call) {
  if (!CanCopy(options, tensors, weights)) return call(options, weights);
  std::vector<uint64_t> bytes(weights->count, sizeof(float));
  for (size_t i = 0; i < bytes.size(); ++i) {
    for (size_t axis = 0; axis < tensors[i].rank && tensors[i].shape != nullptr; ++axis) {
      bytes[i] *= tensors[i].shape[axis];
    }
    // The library refuses such a shape. Nothing must be copied for it.
    if (bytes[i] == 0 || bytes[i] > uint64_t{1} << 32) return call(options, weights);
  }
  auto copy = std::make_shared<GpuCopy>(bytes);
  weightmesh_options on_gpu = *options;
  if (on_gpu.memory <= WEIGHTMESH_HOST) on_gpu.memory = WEIGHTMESH_CUDA;
  const weightmesh_weights copied = copy->Write(*weights);
  const weightmesh_status status = call(&on_gpu, &copied);
  copy->Read();
  if (handle == nullptr || *handle == nullptr) return status;
  const std::lock_guard lock(mutex);
  copies[*handle] = std::move(copy);
  return status;
}

template <typename Call>
weightmesh_status Use(weightmesh_handle* handle, const weightmesh_weights* weights,
                      const Call& call) {
  const std::shared_ptr<GpuCopy> copy = CopyOf(handle);
  if (copy == nullptr || getpid() != first_process || weights == nullptr ||
      weights->struct_size != sizeof *weights || weights->data == nullptr) {
    return call(weights);
  }
  const weightmesh_weights copied = copy->Write(*weights);
  const weightmesh_status status = call(&copied);
  copy->Read();
  return status;
}

}  // namespace

WEIGHTMESH_WRAP(attach, const weightmesh_options* options, const weightmesh_tensor* tensors,
                const weightmesh_weights* weights, weightmesh_handle** handle) {
  return Open(options, tensors, weights, handle, [&](auto* with_options, auto* with_weights) {
    return __real_weightmesh_attach(with_options, tensors, with_weights, handle);
  });
}

WEIGHTMESH_WRAP(join, const weightmesh_options* options, const weightmesh_tensor* tensors,
                const weightmesh_weights* weights, weightmesh_joined* joined,
                weightmesh_handle** handle) {
  return Open(options, tensors, weights, handle, [&](auto* with_options, auto* with_weights) {
    return __real_weightmesh_join(with_options, tensors, with_weights, joined, handle);
  });
}

WEIGHTMESH_WRAP(enter, const weightmesh_options* options, const weightmesh_tensor* tensors,
                const weightmesh_weights* weights, weightmesh_joined* joined,
                weightmesh_handle** handle) {
  return Open(options, tensors, weights, handle, [&](auto* with_options, auto* with_weights) {
    return __real_weightmesh_enter(with_options, tensors, with_weights, joined, handle);
  });
}

WEIGHTMESH_WRAP(course_enter, const weightmesh_course_options* course,
                const weightmesh_options* options, const weightmesh_tensor* tensors,
                const weightmesh_weights* weights, weightmesh_joined* joined,
                weightmesh_handle** handle) {
  return Open(options, tensors, weights, handle, [&](auto* on_gpu, auto* copied) {
    return __real_weightmesh_course_enter(course, on_gpu, tensors, copied, joined, handle);
  });
}

WEIGHTMESH_WRAP(course_step, weightmesh_handle* handle, const weightmesh_weights* weights,
                uint64_t stop, weightmesh_round* result) {
  return Use(handle, weights, [&](auto* copied) {
    return __real_weightmesh_course_step(handle, copied, stop, result);
  });
}

WEIGHTMESH_WRAP(course_consensus, weightmesh_handle* handle, const weightmesh_weights* weights,
                uint64_t stop, double epsilon, uint64_t timeout_ms, weightmesh_agreement* result) {
  return Use(handle, weights, [&](auto* copied) {
    return __real_weightmesh_course_consensus(handle, copied, stop, epsilon, timeout_ms, result);
  });
}

#define WEIGHTMESH_WRAP_ROUND(name)                                                             \
  WEIGHTMESH_WRAP(name, weightmesh_handle* handle, const weightmesh_weights* weights,           \
                  weightmesh_round* result) {                                                   \
    return Use(handle, weights,                                                                 \
               [&](auto* copied) { return __real_weightmesh_##name(handle, copied, result); }); \
  }
WEIGHTMESH_WRAP_ROUND(exchange)
WEIGHTMESH_WRAP_ROUND(step)
WEIGHTMESH_WRAP_ROUND(publish)
WEIGHTMESH_WRAP_ROUND(mix)

WEIGHTMESH_WRAP(consensus, weightmesh_handle* handle, const weightmesh_weights* weights,
                double epsilon, uint64_t timeout_ms, weightmesh_agreement* result) {
  return Use(handle, weights, [&](auto* copied) {
    return __real_weightmesh_consensus(handle, copied, epsilon, timeout_ms, result);
  });
}

WEIGHTMESH_WRAP(detach, weightmesh_handle* handle) {
  const weightmesh_status status = __real_weightmesh_detach(handle);
  if (getpid() != first_process) return status;
  std::shared_ptr<GpuCopy> copy;  // freed outside of the lock
  const std::lock_guard lock(mutex);
  if (const auto found = copies.find(handle); found != copies.end()) {
    copy = std::move(found->second);
    copies.erase(found);
  }
  return status;
}
