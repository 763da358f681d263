// Builds the progress text of a waiting call, such as "12 of 100 MB, 95 Mbit/s, 7.4 s left", from
// the byte counts that the daemon writes into the control page (transfer_report.h).
#include "client/src/link/transfer_report.h"

#include <chrono>
#include <utility>

#include "proto/shortfall.h"

namespace weightmesh::client {

std::string TransferReport::Describe(const control_page::ControlPage& page, Clock::time_point now) {
  const Look look = {now, page.pulses.load(), page.bytes_landed.load()};
  const uint64_t due = page.bytes_due.load();
  const Look before = std::exchange(last_, look);
  const bool is_same_wait =
      before.landed > 0 && look.landed >= before.landed && now - before.at < 2 * kProgressInterval;
  if (!is_same_wait) first_ = look;
  if (look.pulses == before.pulses || look.landed == 0 || look.landed >= due) return "";
  const auto megabytes = [](uint64_t bytes) { return static_cast<double>(bytes) / 1e6; };
  std::string text =
      RoundedNumber(megabytes(look.landed)) + " of " + RoundedNumber(megabytes(due)) + " MB";
  if (look.landed == first_.landed) return text;
  const double rate = megabytes(look.landed - first_.landed) /
                      std::chrono::duration<double>(now - first_.at).count();
  return text + ", " + RoundedNumber(8 * rate) + " Mbit/s, " +
         RoundedNumber(megabytes(due - look.landed) / rate) + " s left";
}

}  // namespace weightmesh::client
