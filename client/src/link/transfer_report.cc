// Builds the progress text that the user sees while a call of the library waits for weights, such
// as "12 of 100 MB, 95 Mbit/s, 7.4 s left". The daemon writes the bytes that are due and those that
// have arrived (*landed*) into shared memory, the *control page*. It raises `pulses` each time that
// it renews them. The rate is the mean since the first reading of the present wait.
#include "client/src/link/transfer_report.h"

#include <chrono>
#include <utility>

#include "proto/shortfall.h"

namespace weightmesh::client {

std::string TransferReport::Describe(const control_page::ControlPage& page, Clock::time_point now) {
  const Reading reading = {
      .at = now, .pulses = page.pulses.load(), .landed = page.bytes_landed.load()};
  const uint64_t due = page.bytes_due.load();
  const Reading before = std::exchange(last_, reading);
  // A new wait has begun if the count has fallen, or if this was not called for a while.
  const bool is_same_wait = before.landed > 0 && reading.landed >= before.landed &&
                            now - before.at < 2 * kProgressInterval;
  if (!is_same_wait) first_ = reading;
  // There is nothing to say if the counters are stale, or the transfer has not begun or is over.
  if (reading.pulses == before.pulses || reading.landed == 0 || reading.landed >= due) return "";
  const auto megabytes = [](uint64_t bytes) { return static_cast<double>(bytes) / 1e6; };
  std::string text =
      RoundedNumber(megabytes(reading.landed)) + " of " + RoundedNumber(megabytes(due)) + " MB";
  if (reading.landed == first_.landed) return text;
  const double rate = megabytes(reading.landed - first_.landed) /
                      std::chrono::duration<double>(now - first_.at).count();
  return text + ", " + RoundedNumber(8 * rate) + " Mbit/s, " +
         RoundedNumber(megabytes(due - reading.landed) / rate) + " s left";
}

}  // namespace weightmesh::client
