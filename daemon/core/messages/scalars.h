// Scalars are the named numbers that trainers report with weightmesh_report, such as the loss. This
// file has their types, and validates those that come from trainers and peers.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "proto/control_page.h"
#include "proto/printable_text.h"

namespace weightmesh {

// The newest value of a scalar on one replica.
struct ReportedScalar {
  std::string name;
  double value = 0;
};

// A scalar averaged over the replicas of a run.
struct RunScalar {
  std::string name;
  double mean = 0;        // not finite if one of the values is not
  uint32_t replicas = 0;  // whose values are in the mean
};

// Appends a value to `scalars`, the list of one replica. The input is not trusted, so the value is
// dropped if weightmesh_report could not have produced it: the list is full, or the name is empty,
// too long, not printable UTF-8 or already in the list.
inline void AddScalar(absl::string_view name, double value, std::vector<ReportedScalar>* scalars) {
  if (scalars->size() >= control_page::kScalarsMax) return;
  if (name.empty() || name.size() >= control_page::kScalarNameBytesMax) return;
  if (!utf8::IsPrintable({name.data(), name.size()})) return;
  const auto has_name = [name](const ReportedScalar& known) { return known.name == name; };
  if (std::any_of(scalars->begin(), scalars->end(), has_name)) return;
  scalars->push_back({std::string(name), value});
}

}  // namespace weightmesh
