// Scalars are the named numbers that trainers report with weightmesh_report, such as the loss. This
// file has their types, and validates those that come from trainers and peers.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "proto/control_page.h"

namespace weightmesh {

struct ReportedScalar {
  std::string name;
  double value = 0;
};

struct RunScalar {
  std::string name;
  double mean = 0;        // not finite if one of the values is not
  uint32_t replicas = 0;  // whose values are in the mean
};

// Adds a number from a trainer or a peer to those of one replica. Ignores what weightmesh_report
// cannot produce: a name that it refuses, a name for the second time, and more than kScalarsMax.
inline void AddScalar(absl::string_view name, double value, std::vector<ReportedScalar>* scalars) {
  if (scalars->size() >= control_page::kScalarsMax) return;
  if (name.empty() || name.size() >= control_page::kScalarNameBytesMax) return;
  if (!std::all_of(name.begin(), name.end(), [](char c) { return c >= ' ' && c <= '~'; })) return;
  const auto has_name = [name](const ReportedScalar& known) { return known.name == name; };
  if (std::any_of(scalars->begin(), scalars->end(), has_name)) return;
  scalars->push_back({std::string(name), value});
}

}  // namespace weightmesh
