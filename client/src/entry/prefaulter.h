// Prefaulter: has the kernel allocate the pages of some shared-memory buffers on a background
// thread. A replica that joins a run uses it while it waits for the network. The first writes to
// those buffers would otherwise take seconds for each gigabyte, at the end of the join. It changes
// no byte, and does nothing for a GPU's memory or before Linux 5.14.
#pragma once

#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <csignal>
#include <cstddef>
#include <cstdint>
#include <future>
#include <vector>

namespace weightmesh::client {

class Prefaulter {
 public:
  // Starts the thread, unless the buffers are small. Each of them has `bytes`.
  Prefaulter(const std::vector<const std::byte*>& buffers, size_t bytes) {
    if (bytes >= kPieceBytes) done_ = std::async(&Prefaulter::Run, this, buffers, bytes);
  }
  ~Prefaulter() { stops_ = true; }

 private:
  // The memory is populated in pieces of this size, so that the destructor never waits long.
  static constexpr size_t kPieceBytes = 2 << 20;
  static constexpr int kPopulateWrite = 23;  // MADV_POPULATE_WRITE, which glibc 2.28 lacks

  void Run(const std::vector<const std::byte*>& buffers, size_t bytes) const {
    sigset_t all;  // signals are for the trainer's threads
    sigfillset(&all);
    pthread_sigmask(SIG_BLOCK, &all, nullptr);
    for (const std::byte* buffer : buffers) {
      // madvise needs the start of a page. The buffers are aligned to 4 KiB, but ARM has larger
      // pages.
      const size_t before = reinterpret_cast<uintptr_t>(buffer) % sysconf(_SC_PAGESIZE);
      for (size_t done = 0; done < before + bytes; done += kPieceBytes) {
        auto* const piece = const_cast<std::byte*>(buffer - before + done);
        const size_t length = std::min(kPieceBytes, before + bytes - done);
        if (stops_ || madvise(piece, length, kPopulateWrite) != 0) return;
      }
    }
  }

  std::atomic<bool> stops_ = false;
  std::future<void> done_;  // its destructor waits for the thread
};

}  // namespace weightmesh::client
