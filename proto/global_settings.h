// How the settings of a run say that it keeps a global model. The options and the RunConfig of
// earlier releases have no field for that.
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
