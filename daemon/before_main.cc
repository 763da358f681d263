// What weightmeshd does before its libraries start. UCX opens a descriptor as soon as it is loaded.
#include <fcntl.h>
#include <unistd.h>

namespace {

// If a standard stream is closed, the next file gets its number, and log lines are written into it.
// The sanitizers may not have started yet.
__attribute__((no_sanitize("address", "thread", "undefined"))) void OpenStandardStreams() {
  for (int stream = STDIN_FILENO; stream <= STDERR_FILENO; ++stream) {
    if (::fcntl(stream, F_GETFD) >= 0) continue;
    // open() takes the lowest free number. Without /dev, anything does that cannot be written.
    if (::open("/dev/null", O_RDWR) < 0) ::open("/", O_PATH);
  }
}

__attribute__((used, section(".preinit_array"))) void (*const kFirst)() = OpenStandardStreams;

}  // namespace
