// Resets what the daemon inherits from its parent process and that could break it. The parent may
// be a shell, systemd or a Python script. The daemon calls this at its start, while there is only
// one thread.
#include "daemon/runtime/surroundings/inherited.h"

#include <malloc.h>
#include <sys/resource.h>
#include <sys/stat.h>

#include <algorithm>
#include <cstdlib>

#include "absl/strings/str_cat.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace weightmesh {
namespace {

// The soft limit is raised no higher. A hard limit may be a billion, and UCX fails on descriptors
// from 1,000,000 on.
constexpr rlim_t kOpenFilesEnough = rlim_t{1} << 19;
// A daemon opens about this many before the first trainer comes.
constexpr int kStartDescriptors = 32;

// The soft limit is low only to protect programs that use select(). The daemon does not.
void RaiseOpenFiles() {
  rlimit files{};
  if (::getrlimit(RLIMIT_NOFILE, &files) != 0) return;
  files.rlim_cur = std::max(files.rlim_cur, std::min(files.rlim_max, kOpenFilesEnough));
  ::setrlimit(RLIMIT_NOFILE, &files);
}

// glibc reserves 64 MiB of address space for the heap of each thread, which would be most of what
// the daemon needs. Under `ulimit -v`, all threads therefore share one heap.
void SaveAddressSpace() {
  rlimit space{};
  if (::getrlimit(RLIMIT_AS, &space) == 0 && space.rlim_cur != RLIM_INFINITY) {
    ::mallopt(M_ARENA_MAX, 1);
  }
}

// These variables are meant for the gRPC of another program, which may be of another release. The
// daemon's gRPC aborts on a polling engine that it does not know, and the daemon itself relies on
// gRPC using epoll (daemon/interposed.cc).
void RemoveGrpcTuning() {
  for (const char* const name :
       {"GRPC_POLL_STRATEGY", "GRPC_ENABLE_FORK_SUPPORT", "GRPC_EXPERIMENTS"}) {
    ::unsetenv(name);
  }
}

}  // namespace

void ResetInherited() {
  RaiseOpenFiles();
  // The daemon must be able to use the files that it creates, so only the bits of group and others
  // stay. The umask can be read only by setting it.
  const mode_t inherited_umask = ::umask(0);
  ::umask(inherited_umask & (S_IRWXG | S_IRWXO));
  SaveAddressSpace();
  RemoveGrpcTuning();
}

absl::Status CheckRoomToStart() {
  const char* const shortage = DescriptorShortage(kStartDescriptors);
  if (shortage == nullptr) return absl::OkStatus();
  return absl::ResourceExhaustedError(absl::StrCat("a start takes ", kStartDescriptors,
                                                   " descriptors, and fewer are free: ", shortage));
}

}  // namespace weightmesh
