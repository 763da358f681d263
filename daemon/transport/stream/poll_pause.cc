// Saves processor time while weights arrive over a slow link. gRPC wakes two threads for whatever a
// socket has, which there is a packet or two. So the daemon intercepts epoll_wait, and calls
// PauseBeforePoll. That makes gRPC's polling threads sleep briefly, so that they read several
// packets at once, as a network card moderates its interrupts.
//
// The transport sets the pause from its *open pulls*, the requests for weights that have not
// arrived yet. It is short enough not to slow those.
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

// Control calls are delayed by the pause, too, so it is limited. One below the minimum saves
// nothing.
constexpr absl::Duration kPollPauseMax = absl::Milliseconds(3);
constexpr absl::Duration kPollPauseMin = absl::Microseconds(500);
// This much may gather in the sockets. More could fill their buffers, and stop the senders.
constexpr double kGatheredBytesMax = 128 << 10;
// The open pulls must last for at least this many pauses, so that the link stays busy while the
// next ones are asked for.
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
  // With so little data the round trips decide the time, and the pause would add to each of them.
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
