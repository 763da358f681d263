// Makes sure that the daemon's standard input, output and error are open. If its parent has closed
// one, the next file that is opened gets its number, and log lines would be written into that file.
//
// main would be too late, because UCX opens a descriptor as soon as it is loaded. So this runs from
// .preinit_array, before the constructors of all shared libraries.
#include <fcntl.h>
#include <unistd.h>

namespace {

// It is not instrumented, because the sanitizers may not have started yet.
__attribute__((no_sanitize("address", "thread", "undefined"))) void OpenStandardStreams() {
  for (int stream = STDIN_FILENO; stream <= STDERR_FILENO; ++stream) {
    if (::fcntl(stream, F_GETFD) >= 0) continue;
    // open() takes the lowest free number. Without /dev, any descriptor that cannot be written will
    // do.
    if (::open("/dev/null", O_RDWR) < 0) ::open("/", O_PATH);
  }
}

__attribute__((used, section(".preinit_array"))) void (*const kFirst)() = OpenStandardStreams;

}  // namespace
