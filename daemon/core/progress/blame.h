// Words the findings of the rules that look for a run's bottleneck, so that all read alike.
#pragma once

#include <optional>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/progress/bottleneck.h"

namespace weightmesh::bottleneck {

// The result of a rule. It is empty if the rule does not apply.
using Finding = std::optional<Bottleneck>;

constexpr char kCollectivesAdvice[] = "Log, evaluate or save less often";

// Builds a finding. If `culprit` is to blame, it reads "limited by <of_one><machine>: <evidence>",
// and otherwise "limited by <of_all>: <evidence>".
inline Bottleneck Blame(Bottleneck::Kind kind, const PacedReplica* culprit, const char* of_one,
                        const char* of_all, const std::string& evidence, std::string advice) {
  Bottleneck found = {.kind = kind, .cure = std::move(advice)};
  if (culprit != nullptr) found.node = culprit->node;
  if (culprit != nullptr) found.machine = culprit->machine;
  const std::string cause =
      culprit != nullptr ? of_one + NameWithRanks(culprit->machine, culprit->pace.ranks) : of_all;
  found.finding = absl::StrCat("limited by ", cause, ": ", evidence);
  return found;
}

// Notes that the other machines were seen to wait for the culprit.
inline Bottleneck MarkAwaited(Bottleneck found) {
  found.is_awaited = true;
  return found;
}

}  // namespace weightmesh::bottleneck
