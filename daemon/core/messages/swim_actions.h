// What the failure detector asks of its driver, and the notices that it gives; plain data.
//
// Each Probe, IndirectProbe and PushPull is one call to another daemon. The driver reports exactly
// once how a call has ended: it was answered, or it failed (refused, broken, or not answered within
// its timeout).
#pragma once

#include <cstdint>
#include <string>
#include <variant>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/swim_message.h"

namespace weightmesh::swim {

// Names a probe of this process; never used twice.
enum class ProbeId : uint64_t {};
// Names a call of another node that waits for this node's answer. The driver chooses it.
enum class CallId : uint64_t {};

// Ends with ProbeAnswered or ProbeFailed.
struct Probe {
  ProbeId id{};
  NodeId node;
  std::string address;
  absl::Duration timeout;
  Message message;
};
// Asks `via` to probe `target`. Ends with IndirectProbeAnswered or IndirectProbeFailed.
struct IndirectProbe {
  ProbeId id{};
  NodeId via;
  std::string via_address;
  NodeInfo target;
  absl::Duration timeout;
  Message message;
};
// The answer to a call that came with IndirectProbeAsked.
struct AnswerIndirectProbe {
  CallId call{};
  bool ack = false;  // false: the target did not answer
  Message message;
};
// News for a node. An answer is passed to Answered. A missing answer has no consequence.
struct Gossip {
  NodeId node;
  std::string address;
  absl::Duration timeout;
  Message message;
};
// Like Gossip; but if the digests differ, the other node answers with everything that it knows.
struct PushPull {
  NodeId node;
  std::string address;
  absl::Duration timeout;
  Message message;
};

enum class NoticeKind {
  kJoined,     // the node was not known before
  kSuspected,  // `by` was the first to say so
  kDied,       // `by` was the first to say so
  kLeft,
  kRefuted,    // a suspect has shown that it lives
  kReturned,   // a node that was dead or had left lives
  kRestarted,  // another process of the node lives, and the known one is gone
  kChanged,    // the node has another address or record
  kForgotten,  // the node has been dead for so long that it is forgotten
  kDefended,   // `by` suspected this node itself, which has refuted that
  kRevived,    // the same, but `by` held it for dead
  kContested,  // `node` is another process that uses this node's id
};
const char* NoticeKindName(NoticeKind kind);  // "joined", …
struct Notice {
  NoticeKind kind{};
  NodeInfo node;
  uint64_t incarnation = 0;
  NodeId by;  // zero: no node is named
};

using SwimAction =
    std::variant<Probe, IndirectProbe, AnswerIndirectProbe, Gossip, PushPull, Notice>;
using SwimActions = std::vector<SwimAction>;

}  // namespace weightmesh::swim
