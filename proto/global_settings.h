// Marks a run that keeps a global model (local_steps="auto"), by a fixed text at the start of its
// *settings*. Those are a string that each trainer gives its daemon, which refuses a replica whose
// settings differ from the run's.
//
// So the text also keeps libraries with incompatible protocols out of one run. A new field in the
// message would not do that, since daemons of earlier releases would ignore it.
#pragma once

#include <string_view>

namespace weightmesh {

// The number after "global" must rise with each incompatible change of the trainers' protocol.
inline constexpr std::string_view kGlobalSettings =
    "local_steps=auto (global 4; all trainers need one release)";

// Whether `settings` are those of a run with a global model, in any version of that protocol. A run
// whose settings say "auto" without "(global" syncs by gossip instead.
constexpr bool NamesGlobalModel(std::string_view settings) {
  return settings.starts_with("local_steps=auto (global");
}

}  // namespace weightmesh
