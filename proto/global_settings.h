// Marks a run that keeps a global model (local_steps="auto"), by a fixed text at the start of its
// settings. Daemons refuse a replica whose settings differ, so the text also keeps incompatible
// libraries apart. A new field would not do that, since earlier releases would ignore it.
#pragma once

#include <string_view>

namespace weightmesh {

// The number counts the incompatible changes of the trainers' protocol.
inline constexpr std::string_view kGlobalSettings =
    "local_steps=auto (global 3; all trainers need one release)";

// True for every such number. An "auto" without one gossips.
constexpr bool NamesGlobalModel(std::string_view settings) {
  return settings.starts_with("local_steps=auto (global");
}

}  // namespace weightmesh
