// Writes, reads and compares UcxTraits.
#include "daemon/transport/ucx/traits.h"

#include <optional>
#include <utility>

#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"

namespace weightmesh {
namespace {

std::optional<UcxTraits> ParseTraits(absl::string_view text) {
  UcxTraits traits;
  bool good = true;
  for (const absl::string_view word : absl::StrSplit(text, ' ')) {
    const auto [name, value] = std::pair<absl::string_view, absl::string_view>(
        absl::StrSplit(word, absl::MaxSplits('=', 1)));
    if (name == "major") good &= absl::SimpleAtoi(value, &traits.major);
    if (name == "minor") good &= absl::SimpleAtoi(value, &traits.minor);
    if (name == "tcp") good &= absl::SimpleAtob(value, &traits.has_tcp);
    if (name == "receives") good &= absl::SimpleAtoi(value, &traits.tcp_receive_bytes);
  }
  if (!good || traits.major == 0) return std::nullopt;
  return traits;
}

}  // namespace

std::string FormatTraits(const UcxTraits& traits) {
  return absl::StrCat("major=", traits.major, " minor=", traits.minor,
                      " tcp=", traits.has_tcp ? 1 : 0, " receives=", traits.tcp_receive_bytes);
}

std::string WhyTraitsDoNotFit(const UcxTraits& ours, absl::string_view their_text) {
  if (their_text.empty()) return "";
  const std::optional<UcxTraits> theirs = ParseTraits(their_text);
  if (!theirs.has_value()) return "the peer's description of its UCX cannot be read";
  if (!ours.has_tcp || !theirs->has_tcp) return "";
  if (ours.tcp_receive_bytes != theirs->tcp_receive_bytes) {
    return absl::StrCat("UCX has TCP segments of ", ours.tcp_receive_bytes, " bytes here and ",
                        theirs->tcp_receive_bytes,
                        " at the peer; give both the same UCX_TCP_RX_SEG_SIZE");
  }
  return "";
}

}  // namespace weightmesh
