// Allocation of sealed memfds.
#include "cuda/host_device.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// Address space that an allocation must leave. Without it the daemon's next thread or malloc fails.
constexpr uint64_t kAddressRoomBytes = uint64_t{32} << 20;

rlim_t LimitOf(__rlimit_resource resource) {
  rlimit limit{RLIM_INFINITY, RLIM_INFINITY};
  ::getrlimit(resource, &limit);
  return limit.rlim_cur;
}

bool HasAddressRoom() {
  if (LimitOf(RLIMIT_AS) == RLIM_INFINITY) return true;
  void* const room =
      ::mmap(nullptr, kAddressRoomBytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  return room != MAP_FAILED && ::munmap(room, kAddressRoomBytes) == 0;
}

// Owns the memfd and its mapping.
class HostMemory : public DeviceMemory {
 public:
  explicit HostMemory(int file) : file_(file) {}
  ~HostMemory() override {
    if (address_ != MAP_FAILED) ::munmap(address_, bytes_);
    ::close(file_);
  }
  HostMemory(const HostMemory&) = delete;
  HostMemory& operator=(const HostMemory&) = delete;

  // Returns false and sets errno if the system refuses.
  bool Map(uint64_t bytes) {
    bytes_ = bytes;
    address_ = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file_, 0);
    return address_ != MAP_FAILED && HasAddressRoom();
  }

  MemoryRegion region() const override {
    return {reinterpret_cast<uintptr_t>(address_), bytes_, MemoryKind::kHost};
  }
  int descriptor() const override { return file_; }

 private:
  const int file_;
  void* address_ = MAP_FAILED;
  uint64_t bytes_ = 0;
};

// The status for a `call` that failed with `error` while it allocated `bytes`.
absl::Status Failure(absl::string_view call, int error, uint64_t bytes) {
  const std::string what = absl::StrCat("cannot allocate ", bytes, " bytes of host memory: ", call,
                                        ": ", std::strerror(error), "; ");
  if (error == EFBIG && bytes > LimitOf(RLIMIT_FSIZE)) {
    return absl::ResourceExhaustedError(
        absl::StrCat(what, "the daemon's file size limit of ", LimitOf(RLIMIT_FSIZE),
                     " bytes applies to shared memory, too: raise it (ulimit -f, LimitFSIZE=)"));
  }
  if (error == ENOMEM && call == "mmap" && LimitOf(RLIMIT_AS) != RLIM_INFINITY) {
    return absl::ResourceExhaustedError(absl::StrCat(
        what, "the daemon may have ", LimitOf(RLIMIT_AS),
        " bytes of address space: raise that limit (ulimit -v, LimitAS=; not MemoryMax=), or "
        "attach fewer replicas, fewer slots or bf16 on the wire"));
  }
  switch (error) {
    case EMFILE:
      return absl::ResourceExhaustedError(
          absl::StrCat(what, "the daemon may have ", LimitOf(RLIMIT_NOFILE),
                       " open files: raise its limit (ulimit -n, LimitNOFILE=)"));
    case ENFILE:
      return absl::ResourceExhaustedError(
          absl::StrCat(what, "raise the machine's limit of open files (sysctl fs.file-max)"));
    case ENOMEM:
    case ENOSPC:
    case EFBIG:
    case EINVAL:  // ftruncate: more than a file can hold
    case EAGAIN:
      return absl::ResourceExhaustedError(
          absl::StrCat(what,
                       "raise the memory limit (MemoryMax=, the container's limit), "
                       "or attach fewer replicas, fewer slots or bf16 on the wire"));
    default:
      return absl::FailedPreconditionError(
          absl::StrCat(what,
                       "the system must allow memfd_create with sealing (Linux 3.17 or newer; "
                       "check the container's seccomp profile)"));
  }
}

}  // namespace

absl::StatusOr<std::unique_ptr<DeviceMemory>> HostDevice::Allocate(uint64_t bytes) {
  if (bytes == 0) return absl::InvalidArgumentError("cannot allocate 0 bytes; ask for at least 1");
  const int file = ::memfd_create("weightmesh-arena", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (file < 0) return Failure("memfd_create", errno, bytes);
  auto memory = std::make_unique<HostMemory>(file);
  // In off_t a larger size would be negative.
  if (bytes > uint64_t{INT64_MAX}) return Failure("ftruncate", EFBIG, bytes);
  if (::ftruncate(file, static_cast<off_t>(bytes)) != 0) return Failure("ftruncate", errno, bytes);
  if (::fcntl(file, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) != 0) {
    return Failure("fcntl(F_ADD_SEALS)", errno, bytes);
  }
  if (!memory->Map(bytes)) return Failure("mmap", errno, bytes);
  return memory;
}

}  // namespace weightmesh
