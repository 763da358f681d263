// Formats, parses and compares the *traits* of a UCX worker, the properties that two daemons send
// each other before they connect. UCX does not check them itself, and a worker that gets a message
// it cannot take ends its process. So if they do not fit, the link uses another transport.
#include "daemon/transport/ucx/traits.h"

#include <optional>
#include <utility>

#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"

namespace weightmesh {
namespace {

// Reads the text of FormatTraits.
std::optional<UcxTraits> ParseTraits(absl::string_view text) {
  UcxTraits traits;
  bool good = true;
  for (const absl::string_view word : absl::StrSplit(text, ' ')) {
    const auto [name, value] = std::pair<absl::string_view, absl::string_view>(
        absl::StrSplit(word, absl::MaxSplits('=', 1)));
    if (name == "major") good &= absl::SimpleAtoi(value, &traits.major);
    if (name == "minor") good &= absl::SimpleAtoi(value, &traits.minor);
    if (name == "loopback") good &= absl::SimpleAtob(value, &traits.on_loopback);
    if (name == "sends") good &= absl::SimpleAtoi(value, &traits.tcp_send_bytes);
    if (name == "receives") good &= absl::SimpleAtoi(value, &traits.tcp_receive_bytes);
  }
  if (!good || traits.major == 0) return std::nullopt;
  return traits;
}

}  // namespace

std::string FormatTraits(const UcxTraits& traits) {
  return absl::StrCat("major=", traits.major, " minor=", traits.minor,
                      " sends=", traits.tcp_send_bytes, " receives=", traits.tcp_receive_bytes,
                      " loopback=", traits.on_loopback ? 1 : 0);
}

// Returns the reason for the user, or an empty string if they fit.
std::string WhyTraitsDoNotFit(const UcxTraits& ours, absl::string_view their_text) {
  const std::optional<UcxTraits> theirs = ParseTraits(their_text);
  if (!theirs.has_value()) return "the peer's description of its UCX cannot be read";
  // Over loopback, one release of UCX takes another for unreachable, and aborts when that connects.
  if ((ours.on_loopback || theirs->on_loopback) &&
      std::pair(ours.major, ours.minor) != std::pair(theirs->major, theirs->minor)) {
    return absl::StrCat("UCX ", ours.major, ".", ours.minor, " here and ", theirs->major, ".",
                        theirs->minor,
                        " at the peer do not connect over loopback; "
                        "use one release of UCX, or another address");
  }
  const bool too_large_here = theirs->tcp_send_bytes > ours.tcp_receive_bytes;
  if (too_large_here || ours.tcp_send_bytes > theirs->tcp_receive_bytes) {
    const UcxTraits& sender = too_large_here ? *theirs : ours;
    const UcxTraits& receiver = too_large_here ? ours : *theirs;
    return absl::StrCat("UCX sends messages of ", sender.tcp_send_bytes, " bytes ",
                        too_large_here ? "at the peer" : "here", ", and takes only ",
                        receiver.tcp_receive_bytes, too_large_here ? " here" : " at the peer",
                        "; unset UCX_TCP_TX_SEG_SIZE and UCX_TCP_RX_SEG_SIZE on both");
  }
  return "";
}

}  // namespace weightmesh
