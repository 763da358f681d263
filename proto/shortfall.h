// Shortfall: little of a replica's pulls has arrived for a while, and why. The daemon finds it out.
// Daemon and client library both put it into words.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string>

namespace weightmesh {

// Values are part of the contract.
enum class ShortfallCause : uint8_t {
  kNone = 0,
  kDeadline = 1,     // the given round deadline ends the transfers
  kShortSteps = 2,   // overlap, async: the trainer ends each round before its transfers end
  kSlowSource = 3,   // transfers from some sources trickle or hang
  kLateSource = 4,   // sources do not publish in time
  kUnreachable = 5,  // DEAD
  kLeftBehind = 6,   // GONE
  kNotFinite = 7,    // REFUSED
  kCorrupt = 8,
  kBusy = 9,  // BUSY, SKIPPED
};
constexpr uint32_t kShortfallCauseCount = 10;

struct Shortfall {
  ShortfallCause cause = ShortfallCause::kNone;
  uint8_t percent_arrived = 0;
  uint32_t kilobytes_a_second = 0;  // of the transfers; 0: none has ended

  friend bool operator==(const Shortfall&, const Shortfall&) = default;
};

// As one word of the control page.
constexpr uint64_t ShortfallWord(const Shortfall& shortfall) {
  return static_cast<uint64_t>(shortfall.cause) | uint64_t{shortfall.percent_arrived} << 8 |
         uint64_t{shortfall.kilobytes_a_second} << 32;
}
constexpr Shortfall ShortfallOfWord(uint64_t word) {
  return {static_cast<ShortfallCause>(word & 0xff), static_cast<uint8_t>(word >> 8),
          static_cast<uint32_t>(word >> 32)};
}

// For people: "0.25", "4.2", "328". The locale has no effect. REQUIRES: number >= 0.
inline std::string RoundedNumber(double number) {
  constexpr size_t kDecimalsMax = 6;
  size_t decimals = 0;
  for (; number < 10 && decimals < kDecimalsMax; ++decimals) number *= 10;
  auto digits = (static_cast<uint64_t>(2 * std::min(1e18, number)) + 1) / 2;
  for (; decimals > 0 && digits % 10 == 0; --decimals) digits /= 10;
  std::string text = std::to_string(digits);
  if (decimals == 0) return text;
  if (text.size() <= decimals) text.insert(0, decimals + 1 - text.size(), '0');
  return text.insert(text.size() - decimals, 1, '.');
}

// "a round's 100 MB take 8.4 s at the measured 95 Mbit/s"
inline std::string DescribeTransferTime(uint64_t round_bytes, uint32_t kilobytes_a_second) {
  const double megabytes = static_cast<double>(round_bytes) / 1e6;
  const std::string size = "a round's " + RoundedNumber(megabytes) + " MB";
  if (kilobytes_a_second == 0) return "not one segment of " + size + " crosses the link in time";
  return size + " take " + RoundedNumber(1e3 * megabytes / kilobytes_a_second) +
         " s at the measured " + RoundedNumber(kilobytes_a_second * 8e-3) + " Mbit/s";
}

// The cause and the cure, on one line. Empty if there is no shortfall.
inline std::string DescribeShortfall(const Shortfall& shortfall, uint64_t round_bytes,
                                     uint64_t round_deadline_ms) {
  const std::string share =
      "only " + std::to_string(shortfall.percent_arrived) + " % of the others' weights arrive: ";
  const std::string time = DescribeTransferTime(round_bytes, shortfall.kilobytes_a_second);
  switch (shortfall.cause) {
    case ShortfallCause::kNone:
      return "";
    case ShortfallCause::kDeadline:
      return share + time + ", and round_deadline_ms is " + std::to_string(round_deadline_ms) +
             ". Leave round_deadline_ms unset (with a current libweightmesh), or raise it";
    case ShortfallCause::kShortSteps:
      return share + time +
             ", and the trainer mixes sooner. Call weightmesh_step of a current libweightmesh, "
             "which lets a round last several steps, or use mode lockstep";
    case ShortfallCause::kSlowSource:
      return share +
             "the link to some replicas is too slow to wait for, or hangs. weightmeshctl links "
             "shows which. Mend that link, or give a round_deadline_ms that is long enough for it";
    case ShortfallCause::kLateSource:
      return share +
             "other replicas are late for the exchange. Look for a trainer that hangs or is much "
             "slower. For slower ones use mode async, or lockstep with a longer round_deadline_ms";
    case ShortfallCause::kUnreachable:
      return share +
             "no data comes from the other daemons. weightmeshctl doctor tests the way to them";
    case ShortfallCause::kLeftBehind:
      return share +
             "this replica is so slow that the others have dropped the rounds it asks for (" +
             time + "). Use mode async, or give the others more slots";
    case ShortfallCause::kNotFinite:
      return share +
             "the weights of other replicas hold NaN or infinity. Restart those trainers, or go "
             "back to the last checkpoint";
    case ShortfallCause::kCorrupt:
      return share +
             "their checksums are wrong. Look for a faulty network card or memory, and for a write "
             "out of bounds in a trainer";
    case ShortfallCause::kBusy:
      return share +
             "the others have no free slot, or a daemon has reached a limit, which its log names. "
             "Raise the option slots, or that limit";
  }
  return share + "weightmeshctl stats says why";  // a cause of a later release
}

}  // namespace weightmesh
