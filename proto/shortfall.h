// Shortfall: the warning that few of the weights that a replica fetches from its peers arrive, with
// the cause. In gossip a failed fetch is no error, but only means less averaging, so the user would
// not notice otherwise. The daemon detects a shortfall, and passes it to the trainer in one word of
// their shared memory. Both put it into words with DescribeShortfall.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string>

namespace weightmesh {

// The values pass between releases, and must not change. A *source* is a peer that is fetched from.
enum class ShortfallCause : uint8_t {
  kNone = 0,
  kDeadline = 1,     // the user's round deadline ends the transfers
  kShortSteps = 2,   // transfers overlap with training, and the steps are too short for them
  kSlowSource = 3,   // transfers from some sources trickle or hang
  kLateSource = 4,   // sources do not offer their weights in time
  kUnreachable = 5,  // sources are dead or silent
  kLeftBehind = 6,   // sources have already dropped the round that this replica asks for
  kNotFinite = 7,    // the sources' weights contain NaN or infinity
  kCorrupt = 8,      // checksums are wrong
  kBusy = 9,         // a daemon has reached a limit, or sources have skipped the round
};
constexpr uint32_t kShortfallCauseCount = 10;

struct Shortfall {
  ShortfallCause cause = ShortfallCause::kNone;
  uint8_t percent_arrived = 0;
  uint32_t kilobytes_a_second = 0;  // of the transfers; 0: none has ended

  friend bool operator==(const Shortfall&, const Shortfall&) = default;
};

// Packs the cause into bits 0 to 7, the percentage into 8 to 15, and the rate into 32 to 63.
constexpr uint64_t ShortfallWord(const Shortfall& shortfall) {
  return static_cast<uint64_t>(shortfall.cause) | uint64_t{shortfall.percent_arrived} << 8 |
         uint64_t{shortfall.kilobytes_a_second} << 32;
}
constexpr Shortfall ShortfallOfWord(uint64_t word) {
  return {static_cast<ShortfallCause>(word & 0xff), static_cast<uint8_t>(word >> 8),
          static_cast<uint32_t>(word >> 32)};
}

// Formats a number with at least two significant digits, and no trailing zeros: "0.25", "4.2",
// "328". The locale has no effect. REQUIRES: number >= 0.
inline std::string RoundedNumber(double number) {
  constexpr size_t kDecimalsMax = 6;
  // Shift the decimal point until there are two digits before it, and round half up.
  size_t decimals = 0;
  for (; number < 10 && decimals < kDecimalsMax; ++decimals) number *= 10;
  auto digits = (static_cast<uint64_t>(2 * std::min(1e18, number)) + 1) / 2;
  // Drop trailing zeros, and put the point back.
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

// The cause and the advice for the user, on one line. Empty if there is no shortfall.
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
  return share + "weightmeshctl stats says why";
}

}  // namespace weightmesh
