// Checks of single fields from a peer; each error names the field, its value and what is allowed.
// Pure, any thread.
#pragma once

#include <cstddef>
#include <cstdint>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/string_view.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/base/ids.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

template <typename... Parts>
absl::Status Wrong(const Parts&... parts) {
  return absl::InvalidArgumentError(absl::StrCat(parts...));
}

// Adds the place of the fault in the message.
template <typename... Parts>
absl::Status Within(const absl::Status& status, const Parts&... where) {
  return absl::Status(status.code(), absl::StrCat(where..., ": ", status.message()));
}

template <typename T>
absl::Status CheckEnum(absl::string_view field, int value, T last) {
  if (value >= 1 && value <= static_cast<int>(last)) return absl::OkStatus();
  return Wrong(field, " is ", value, "; this daemon knows 1 to ", static_cast<int>(last));
}

inline absl::Status CheckText(absl::string_view field, absl::string_view text, size_t bytes_max) {
  if (text.empty()) return Wrong(field, " is empty");
  if (text.size() > bytes_max) {
    return Wrong(field, " has ", text.size(), " bytes; at most ", bytes_max, " are allowed");
  }
  if (!IsCleanText(text)) {
    return Wrong(field, " \"", CleanText(text, bytes_max),
                 "\" has control characters, or is not UTF-8");
  }
  return absl::OkStatus();
}

inline absl::Status CheckCount(absl::string_view field, size_t count, size_t count_max) {
  if (count <= count_max) return absl::OkStatus();
  return Wrong(field, " has ", count, " entries; at most ", count_max, " are allowed");
}

inline absl::Status CheckRound(absl::string_view field, uint64_t round, Round round_max) {
  if (round <= Value(round_max)) return absl::OkStatus();
  return Wrong(field, " is ", round, "; it must be at most ", Value(round_max));
}

template <typename Id>
absl::StatusOr<Id> NonZeroId(absl::string_view field, const v1::Id& proto) {
  const Id id{proto.high(), proto.low()};
  if (id.IsZero()) return Wrong(field, " is missing or zero");
  return id;
}

// Zero if the field is missing.
inline NodeId CalleeFromProto(const v1::Id& proto) { return NodeId{proto.high(), proto.low()}; }

}  // namespace weightmesh
