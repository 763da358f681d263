// Makes a daemon that fails or crashes say why. It leaves the cause in its last log line, and in
// the *failure note*, a file beside its Unix socket from which the trainers quote.
//
// gRPC and UCX abort without a word when memory, descriptors or threads run out. So a handler for
// SIGABRT checks which of them is short, and names the limit to raise. The code that signal
// handlers call allocates no memory.
//
// ExplainFailures is called once at the start, before there are other threads. NoteFailure follows
// for an ordinary error that ends the daemon, and NoteNoThread whenever a thread cannot start.
// MemoryShortage and DescriptorShortage try to get the resource, and return null if they can.
// Otherwise they, and ThreadShortage, return a text that names the limit.
#include "daemon/runtime/surroundings/failure.h"

#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <spdlog/spdlog.h>
#include <sys/file.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdio>
#include <initializer_list>

#include "absl/strings/str_cat.h"
#include "absl/strings/string_view.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/surroundings/shortage.h"
#include "proto/failure_note.h"

namespace weightmesh {
namespace {

// An abort is put down to a shortage if less than this is left.
constexpr size_t kAbortRoomBytes = size_t{16} << 20;
constexpr int kAbortRoomDescriptors = 2;

using Pieces = std::initializer_list<absl::string_view>;

// Fixed buffers, for the signal handlers. If the path is empty, no note is written.
std::array<char, PATH_MAX> note_path{};
std::array<char, PATH_MAX> socket_lock_path{};  // the daemon that has the socket locks this
// Why a thread could not start; null if all could.
std::atomic<const char*> thread_shortage{nullptr};

// Writes the pieces as one line, truncated to the buffer. Gives up if `file` has no room, as a pipe
// that nobody reads, so that the process cannot hang here.
void WriteLine(int file, Pieces pieces) {
  std::array<char, failure_note::kBytesMax> line{};
  size_t size = 0;
  for (const absl::string_view piece : pieces) {
    size += piece.copy(line.data() + size, line.size() - 1 - size);
  }
  line[size++] = '\n';
  pollfd room{file, POLLOUT, 0};
  if (::poll(&room, 1, 0) <= 0) return;
  [[maybe_unused]] const ssize_t written = ::write(file, line.data(), size);
}

void WriteNote(Pieces pieces) {
  if (note_path[0] == '\0') return;
  // Create the file anew, so that a link which someone has put there is not followed.
  ::unlink(note_path.data());
  const FileDescriptor note(
      ::open(note_path.data(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600));
  if (!note.valid()) return;
  ::fchmod(note.get(), 0644);  // trainers may run as other users
  WriteLine(note.get(), pieces);
}

// Writes the last log line and the note. REQUIRES: the process ends next.
void ReportFatal(const char* what, const char* cause) {
  WriteLine(STDERR_FILENO, {"weightmeshd: ", what, cause});
  ::close(STDIN_FILENO);  // frees a descriptor for the note
  WriteNote({what, cause});
}

// Handles SIGXCPU and SIGABRT. An abort without a shortage is a bug, and gets no explanation.
void OnFatalSignal(int number) {
  if (number == SIGXCPU) {
    ReportFatal(
        "ended: ",
        "the daemon has used up its limit of processor time; remove it (ulimit -t, LimitCPU=)");
  } else {
    const char* cause = MemoryShortage(kAbortRoomBytes);
    if (cause == nullptr) cause = DescriptorShortage(kAbortRoomDescriptors);
    if (cause == nullptr) cause = thread_shortage.load();
    if (cause != nullptr) ReportFatal("aborted, and ", cause);
  }
  ::raise(number);  // SA_RESETHAND has restored the default action
}

// The kernel sends SIGXCPU at the soft limit of processor time, and SIGKILL at the hard one. If
// both are equal there is no time to explain, so the soft one is set a second lower.
void AskForWarningOfCpuLimit() {
  rlimit seconds{};
  if (::getrlimit(RLIMIT_CPU, &seconds) != 0 || seconds.rlim_max == RLIM_INFINITY ||
      seconds.rlim_max < 2) {
    return;
  }
  seconds.rlim_cur = std::min(seconds.rlim_cur, seconds.rlim_max - 1);
  ::setrlimit(RLIMIT_CPU, &seconds);
}

// Hints about a broken environment. Without them, the error would only say that something was not
// found.
std::string WhatIsMissing() {
  std::string missing;
  if (::access("/sys/class/net", F_OK) != 0) {
    missing += ". Besides, /sys is not mounted, where UCX finds network devices: mount it";
  }
  if (::access("/proc/sys", F_OK) != 0) {
    missing +=
        ". Besides, /proc is not mounted, or only in part (ProcSubset=), and UCX reads it: mount "
        "it";
  }
  struct stat folder {};
  if (::stat(".", &folder) == 0 && folder.st_nlink == 0) {
    missing +=
        ". Besides, the working directory has been deleted, so relative paths lead nowhere: start "
        "the daemon in another one";
  }
  return missing;
}

}  // namespace

// Installs the signal handlers. The note goes beside `attach_socket`, and there is none if that is
// empty.
void ExplainFailures(const std::string& attach_socket) {
  if (!attach_socket.empty()) {
    std::snprintf(note_path.data(), note_path.size(), "%s%s", attach_socket.c_str(),
                  failure_note::kEnding);
    std::snprintf(socket_lock_path.data(), socket_lock_path.size(), "%s.lock",
                  attach_socket.c_str());
  }
  struct sigaction action {};
  action.sa_handler = OnFatalSignal;
  action.sa_flags = static_cast<int>(SA_RESETHAND);
  sigset_t fatal;
  sigemptyset(&fatal);
  for (const int number : {SIGABRT, SIGXCPU}) {
    ::sigaction(number, &action, nullptr);
    sigaddset(&fatal, number);
  }
  ::pthread_sigmask(SIG_UNBLOCK, &fatal, nullptr);  // a parent may have passed them on blocked
  AskForWarningOfCpuLimit();
}

// Returns `failure` with hints about the environment, and writes that into the note.
absl::Status NoteFailure(const absl::Status& failure) {
  const std::string text = absl::StrCat(failure.message(), WhatIsMissing());
  // The note belongs to the daemon that has the socket. If another one holds the lock, leave it
  // alone.
  const FileDescriptor lock(::open(socket_lock_path.data(), O_RDWR | O_CLOEXEC | O_NOFOLLOW));
  if (!lock.valid() || ::flock(lock.get(), LOCK_EX | LOCK_NB) == 0) WriteNote({text});
  return {failure.code(), text};
}

// On the main thread this ends the process, because the daemon needs every thread that is started
// there. Elsewhere it only logs the cause.
void NoteNoThread(size_t stack_bytes) {
  constexpr char kWhat[] = "cannot start a thread: ";
  const char* const cause = ThreadShortage(stack_bytes);
  // The main thread's id is that of the process. glibc 2.28 has no gettid.
  if (::syscall(SYS_gettid) == ::getpid()) {
    ReportFatal(kWhat, cause);
    ::_exit(1);
  }
  // Remember the cause for the abort that may follow, and log it only once.
  if (thread_shortage.exchange(cause) != cause) spdlog::warn(absl::StrCat(kWhat, cause));
}

}  // namespace weightmesh
