// Makes gRPC's polling threads sleep briefly between two calls of epoll_wait, so that they read
// several packets per wake-up and use less processor time (poll_pause.h). The pause is short enough
// not to slow the pulls that are open.
#include "daemon/transport/stream/poll_pause.h"

#include <pthread.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <thread>

#include "absl/strings/string_view.h"

namespace weightmesh {
namespace {

// Calls wait for the pause, too. A shorter one than the least saves nothing.
constexpr absl::Duration kPollPauseMax = absl::Milliseconds(3);
constexpr absl::Duration kPollPauseMin = absl::Microseconds(500);
// This much may gather in the sockets. More could fill their buffers, and stop the senders.
constexpr double kGatheredBytesMax = 128 << 10;
// The open pulls last for this many pauses, so the link stays busy while the next ones are asked
// for.
constexpr double kPausesOfOpenPulls = 8;

using PollClock = std::chrono::steady_clock;
std::atomic<PollClock::duration> poll_pause;
std::atomic<PollClock::time_point> polled_at;

// gRPC has this name for the threads that poll for its callback API.
bool IsPollerOfGrpc() {
  std::array<char, 16> name{};
  pthread_getname_np(pthread_self(), name.data(), name.size());
  return absl::string_view(name.data()) == "nexting_thread";
}

}  // namespace

absl::Duration PollPauseFor(uint64_t open_bytes, double rate) {
  // A small model waits for round trips, and would wait for the pause, too.
  if (rate <= 0 || static_cast<double>(open_bytes) < kGatheredBytesMax) return absl::ZeroDuration();
  const double bytes =
      std::min(kGatheredBytesMax, static_cast<double>(open_bytes) / kPausesOfOpenPulls);
  const absl::Duration pause = std::min(kPollPauseMax, absl::Seconds(bytes / rate));
  return pause < kPollPauseMin ? absl::ZeroDuration() : pause;
}

void SetPollPause(absl::Duration pause) { poll_pause = absl::ToChronoNanoseconds(pause); }

void PauseBeforePoll() {
  const PollClock::duration pause = poll_pause;
  if (pause == PollClock::duration::zero()) return;
  thread_local const bool is_poller = IsPollerOfGrpc();
  if (!is_poller) return;
  std::this_thread::sleep_until(polled_at.load() + pause);
  polled_at = PollClock::now();
}

}  // namespace weightmesh
