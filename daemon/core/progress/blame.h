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

// A finding about the whole run: "limited by <cause>: <evidence>".
inline Bottleneck BlameRun(Bottleneck::Kind kind, const std::string& cause,
                           const std::string& evidence, std::string advice) {
  return {.kind = kind,
          .finding = absl::StrCat("limited by ", cause, ": ", evidence),
          .cure = std::move(advice)};
}

// A finding about one machine. With the `prefix` "the link of " it reads
// "limited by the link of node-b: <evidence>".
inline Bottleneck BlameMachine(Bottleneck::Kind kind, const PacedReplica& culprit,
                               const char* prefix, const std::string& evidence,
                               std::string advice) {
  const std::string cause = prefix + NameWithRanks(culprit.machine, culprit.pace.ranks);
  Bottleneck found = BlameRun(kind, cause, evidence, std::move(advice));
  found.node = culprit.node;
  found.machine = culprit.machine;
  return found;
}

// Blames the machine of `culprit`, or the whole run if that is null.
inline Bottleneck Blame(Bottleneck::Kind kind, const PacedReplica* culprit,
                        const char* machine_prefix, const char* run_cause,
                        const std::string& evidence, std::string advice) {
  if (culprit == nullptr) return BlameRun(kind, run_cause, evidence, std::move(advice));
  return BlameMachine(kind, *culprit, machine_prefix, evidence, std::move(advice));
}

// Notes that the other machines were seen to wait for the culprit.
inline Bottleneck MarkAwaited(Bottleneck found) {
  found.is_awaited = true;
  return found;
}

}  // namespace weightmesh::bottleneck
