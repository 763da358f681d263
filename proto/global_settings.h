// Marks a run that keeps a global model (local_steps="auto"), by a fixed text at the start of its
// *settings*. Those are a string that each trainer gives its daemon, which refuses a replica whose
// settings differ from the run's.
#pragma once

#include <string_view>

namespace weightmesh {

inline constexpr std::string_view kGlobalSettings = "local_steps=auto (global model)";

constexpr bool NamesGlobalModel(std::string_view settings) {
  return settings.starts_with(kGlobalSettings);
}

}  // namespace weightmesh
