// Events: everything that can happen to a node, as its driver tells the core; plain data.
#pragma once

#include <map>
#include <memory>
#include <string>
#include <variant>
#include <vector>

#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pull.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/messages/scalars.h"
#include "daemon/core/messages/swim_actions.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/bulk.h"
#include "proto/exact_mean.h"
#include "proto/mail.h"
#include "proto/outcome.h"
#include "proto/steering.h"

namespace weightmesh {
namespace collective {
struct MemberMessage;
struct Request;
}  // namespace collective

// --- trainers ---

// A trainer asks to join a run. Answered by AdmitReplica or RefuseAttach.
struct AttachRequested {
  AttachId attach{};
  std::string run_id;
  std::string replica_name;
  FoundingRecord founding;
  std::vector<uint64_t> segment_bytes;  // that a pull of each segment moves; founding.segments rows
  absl::Duration start_timeout;
  // True: the run has started; the replica catches up from the others, and takes part later. False:
  // the replica wants to be one of the founders.
  bool joins = false;
  // True: the replica's waits go on while data moves. False: round_deadline is a hard limit.
  bool follows_progress = false;
  // Of a founder of a run with kWeightsCopied: ReplicaInfo::weights_tag, and the bytes that the
  // copy of each segment moves. Otherwise 0 and empty.
  uint64_t weights_tag = 0;
  std::vector<uint64_t> copy_segment_bytes = {};
  // Of a run that counts steps, as in attach::AttachRequest.
  uint64_t step = 0;
  uint64_t lineage = 0;
  uint64_t shared_step = 0;
  uint64_t outside_steps = 0;  // as in attach::AttachRequest; at most `step`
  bool takes_shares = true;    // as in attach::AttachRequest

  // Whether the trainer has trained its weights, and has lost its run or its daemon.
  bool returns() const { return lineage != 0; }
};
// Trainer and transport can use the arena of an admitted replica. From now on the replica waits for
// the start of its run, or catches up. Answered by StartReplica or RefuseAttach.
struct ArenaReady {
  AttachId attach{};
};
// The trainer's socket has closed. The replica dies, whatever its state is.
struct TrainerGone {
  AttachId attach{};
};
// The trainer leaves in order. Answered by FinishLeave.
struct LeaveRequested {
  AttachId attach{};
};
// Slot `slot` holds the snapshot of `round`.
struct Published {
  AttachId attach{};
  Round round{};
  SlotId slot{};
  // Of a run that counts steps. Only step and marks are set.
  StepRecord record = {};
  bool is_withheld = false;  // the weights have jumped, so nobody may read them
  uint32_t peers_max = 0;    // of this round, in a run with fragments; 0: as the run has it
  uint64_t stop = 0;         // the step at which the trainer's loop ends; 0: unknown
};
struct PublishSkipped {
  AttachId attach{};
  Round round{};
};
// Answered by Deliver, or by UpdatePage::deferrals.
struct CollectRequested {
  AttachId attach{};
  Round round{};
  bool may_defer = false;  // overlap, async: the round may go on during the next step
};
// A joining replica has taken over all segments, so it may take part.
struct CaughtUp {
  AttachId attach{};
};
// The trainer publishes `round` next. From this round on it exchanges without training, until all
// replicas agree within `distance` (core/consensus/agreement.h).
struct AgreementWanted {
  AttachId attach{};
  Round round{};
  double distance = 0;  // the consensus distance, >= 0; infinity: any distance will do
  bool first = false;   // whether this is the first such round
};
// The trainer waits before a round of an agreement, until the daemon knows how the replicas go on
// (core/consensus/exact_agreement.h). Answered by UpdatePage::meetings.
struct MeetingRequested {
  AttachId attach{};
  bool first = false;  // the agreement begins
  ConsensusWay way = ConsensusWay::kGossip;
  uint64_t digest = 0;  // of the weights, after TreeDelivery::wants_digest
  uint64_t step = 0;    // with `first`: of the weights; 0: not told
  uint64_t stop = 0;    // as in Published
  ConsensusWait terms = {};
};
// How the trainer's mix of one delivered segment ended.
struct MixedSegmentResult {
  Outcome outcome =
      Outcome::kNone;  // kArrived, kCorrupt or kRefused; kNone: the segment was not delivered
  double difference_squared = 0;
};
struct Mixed {
  AttachId attach{};
  Round round{};
  absl::Span<const MixedSegmentResult> segments;  // as in Deliver; valid during Step
};
// The trainer has verified a delivery of the tree, and has mixed nothing. Answered by Deliver.
struct PullAgainRequested {
  AttachId attach{};
  Round round{};
  absl::Span<const MixedSegmentResult> segments;  // as in Mixed
};
// The trainer has done UpdatePage::copy_task.
struct CopyTaskDone {
  AttachId attach{};
  absl::Span<const MixedSegmentResult> segments;  // after kTake: by segment; valid during Step
};

// The numbers that the attached trainers report now, as AddScalar admits them. It comes a few times
// a second. Answered by ShowScalars.
struct ScalarsRead {
  std::map<AttachId, std::vector<ReportedScalar>> trainers;
};

struct TrainerReported {
  AttachId attach{};
  steering::Report report;
};

// A trainer takes part in a transfer, and has a window of `slots`. EndTransfer follows, and then
// FreeArena.
struct TransferRequested {
  AttachId attach{};
  transfer::Request request;
  uint32_t slots = 0;
};
struct TransferReported {
  AttachId attach{};
  transfer::Report report;
};

// A trainer has the window of a mailbox. EndTransfer and FreeArena follow at its end.
struct MailboxRequested {
  AttachId attach{};
  mail::Request request;
};

struct MailNoted {
  AttachId attach{};
  std::vector<mail::Note> notes;
};

struct MailReported {
  AttachId attach{};
  mail::Report report;
};

// Of the agent of a torchrun script (proto/collective.h). Answered by AnswerAgent.
struct AgentRequested {
  AttachId attach{};
  std::shared_ptr<const collective::Request> request;
};

// A rank of such a script has a window of `slots` for large collectives (proto/bulk.h). EndTransfer
// and FreeArena follow at its end.
struct BulkRequested {
  AttachId attach{};
  uint32_t slots = 0;
};
struct BulkNoted {
  AttachId attach{};
  std::vector<bulk::Note> notes;
};

// --- data plane (transport.h) ---

struct PullRequested {
  PullRequest request;
};
struct PullCancelled {
  NodeId peer;
  RequestId request_id{};
};
struct PullAnswered {
  PullAnswer answer;
};
struct PullEnded {
  RequestId request_id{};
  PullEnd end{};
};
struct SendEnded {
  SendId send_id{};
  bool sent = false;
};
struct LinkDown {
  NodeId peer;
  std::string reason;
};

// Frames of `peer` (zero: an unknown sender) were refused for `reason`, `count` of them so far. The
// driver tells the first, the tenth, the hundredth, …
struct FramesRefused {
  NodeId peer;
  FrameRefusal reason{};
  uint64_t count = 0;
};

// --- control plane ---

// Another daemon's sync arrived. The driver answers with NodeCore::MakeSync(&message).
struct SyncReceived {
  SyncMessage message;
};
// Answers to the actions Sync, Probe and Connect. Each action gets exactly one.
struct SyncAnswered {
  std::string address;
  SyncMessage message;
  NodeId node = {};  // Sync::node
};
struct SyncFailed {
  std::string address;
  std::string reason;
  bool is_another = false;  // another daemon than Sync::node has answered
  NodeId node = {};         // Sync::node
};
// The daemon at `address` knows another live process with this node_id, which started earlier.
struct SyncRefused {
  std::string address;
  std::string reason;
  NodeId node = {};  // Sync::node
};
struct ProbeAnswered {
  NodeId node;
  SessionId session = 0;
};
struct ProbeFailed {
  NodeId node;
  std::string reason;
};
// Another daemon's call to the failure detector. Answered by AnswerGossip in the same Step.
struct GossipReceived {
  swim::CallId call{};
  swim::Message message;
};
// Another daemon asks this one to probe `target` within `timeout`. Answered by
// swim::AnswerIndirectProbe, or by AnswerGossip with an error.
struct IndirectProbeReceived {
  swim::CallId call{};
  NodeInfo target;
  absl::Duration timeout;
  swim::Message message;
};
// Answers to the actions Gossip and swim::IndirectProbe. Each action gets exactly one.
struct GossipAnswered {
  std::string address;
  swim::ProbeId probe{};
  swim::Message message;
};
struct GossipFailed {
  std::string address;
  swim::ProbeId probe{};
  std::string reason;
  bool refused = false;  // for the reason that SyncRefused names
};
struct IndirectProbeAnswered {
  swim::ProbeId probe{};
  bool ack = false;
  swim::Message message;
};
struct IndirectProbeFailed {
  swim::ProbeId probe{};
};
// Another daemon asks for a link. The core must know that daemon, to drop the link when it is gone.
struct LinkOffered {
  NodeInfo from;
};
// Somebody offered a link in the name of `node`, with another token than that process has used
// before. This may be a lie, or the process has forgotten this node meanwhile. So the core asks the
// node itself.
struct LinkDoubted {
  NodeId node;
};
struct LinkReady {
  NodeId node;
  SessionId session = 0;
};
struct LinkFailed {
  NodeId node;
  std::string reason;
};

// From a node that the core knows.
struct MemberMessageReceived {
  std::shared_ptr<const collective::MemberMessage> message;
};
// Each SendMemberMessage gets exactly one.
struct MemberMessageEnded {
  AttachId attach{};
  uint64_t call = 0;
  bool has_arrived = false;
  bool is_daemon_gone = false;  // its port is closed, or another daemon has answered there
};

// The control addresses that the names among the seeds have now. They replace all earlier ones.
struct SeedsFound {
  std::vector<std::string> addresses;
};

// --- the daemon itself ---

// All local replicas are to leave in order, and no trainer may attach any more. Answered by
// Drained. A later request replaces an earlier one. But a daemon that is to leave the mesh still
// leaves it, and not later.
struct DrainRequested {
  absl::Duration deadline;        // after it, trainers are not waited for any longer
  bool leaves_mesh = false;       // the daemon ends, so it also leaves the mesh
  bool follows_progress = false;  // the deadline counts from the last transfer of a replica
};

// An operator's call. Answered by AnswerSteer, at the latest soon after request.wait.
struct SteerRequested {
  uint64_t call = 0;  // never used twice
  SteerRequest request;
};

// The launcher of this daemon tells what has become of its trainers.
struct LaunchChanged {
  Launch launch;
};

// Somebody looks at the progress of the runs, and will probably look again.
struct ProgressWatched {};

// NodeCore::next_deadline() has come.
struct TimerFired {};

using Event = std::variant<
    AttachRequested, TrainerGone, LeaveRequested, Published, PublishSkipped, CollectRequested,
    CaughtUp, AgreementWanted, Mixed, PullRequested, PullCancelled, PullAnswered, PullEnded,
    SendEnded, LinkDown, FramesRefused, SyncReceived, SyncAnswered, SyncFailed, SyncRefused,
    ProbeAnswered, ProbeFailed, GossipReceived, IndirectProbeReceived, GossipAnswered, GossipFailed,
    IndirectProbeAnswered, IndirectProbeFailed, LinkOffered, LinkDoubted, LinkReady, LinkFailed,
    SeedsFound, DrainRequested, TimerFired, ArenaReady, MeetingRequested, CopyTaskDone,
    LaunchChanged, PullAgainRequested, TransferRequested, TransferReported, ScalarsRead,
    MailboxRequested, MailNoted, MailReported, TrainerReported, SteerRequested, AgentRequested,
    MemberMessageReceived, MemberMessageEnded, ProgressWatched, BulkRequested, BulkNoted>;

}  // namespace weightmesh
