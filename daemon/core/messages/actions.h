// Actions: everything that the core asks of its driver, which runs them in the order given; plain
// data.
#pragma once

#include <memory>
#include <string>
#include <variant>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/job_record.h"
#include "daemon/core/messages/last_member.h"
#include "daemon/core/messages/pull.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/messages/scalars.h"
#include "daemon/core/messages/steering.h"
#include "daemon/core/messages/swim_actions.h"
#include "proto/attach.h"
#include "proto/bulk.h"
#include "proto/exact_mean.h"
#include "proto/mail.h"
#include "proto/outcome.h"
#include "proto/packed_name.h"
#include "proto/share_halvings.h"
#include "proto/shortfall.h"
#include "proto/source_site.h"
#include "proto/steering.h"
#include "proto/transfer.h"

namespace weightmesh {
namespace collective {
struct Answer;
struct MemberMessage;
}  // namespace collective

// --- trainers ---

// The attach is accepted: make the arena, give it to the trainer, and register it with the
// transport. Answered by ArenaReady, or TrainerGone if that fails.
struct AdmitReplica {
  AttachId attach{};
  ReplicaId replica;
};
// The attach is refused, and the core has forgotten it.
struct RefuseAttach {
  AttachId attach{};
  attach::ReplyCode code{};
  std::string message;
  // Set when the trainer's schema differs from the run's: the digest of the run's schema, and
  // control addresses of daemons that know it. The driver asks them, to tell the trainer the
  // difference.
  Digest schema_digest = {};
  std::vector<std::string> schema_hosts = {};
};
struct ReportProgress {
  AttachId attach{};
  std::string message;
};
// The run has started, and its trainer may train or catch up.
struct StartReplica {
  AttachId attach{};
};
// Values for the control page (control_page.h).
struct UpdatePage {
  AttachId attach{};
  Round next_round{};
  Round newest_round{};
  uint32_t view_replicas = 0;
  absl::Duration publish_wait;
  absl::Duration collect_wait;
  Round active_from{};         // the first round with this replica; kNoRound: not known yet
  Round leaves_at{};           // the first round after its last one; kNoRound: it does not leave
  Round agreed_at{};           // all replicas agree, and stop after this round; kNoRound: not known
  double agreed_distance = 0;  // the consensus distance, once agreed
  bool rejoins = false;        // CutOff follows
  uint64_t meetings = 0;       // how many MeetingRequested are answered
  uint64_t deferrals = 0;      // how many CollectRequested were deferred
  uint64_t copy_task = 0;
  uint64_t copy_tag = 0;
  uint64_t pulses = 0;
  uint64_t bytes_due = 0;
  uint64_t bytes_landed = 0;
  uint64_t moving_pulses = 0;
  absl::Duration transfer_time = {};
  Shortfall shortfall = {};
  // control_page::StepPage
  StepRecord heard = {};
  bool keeps_weights = false;
  uint64_t invitation = 0;
  // For transfers, the exact mean, and for the pace of fragments.
  uint64_t donor = 0;
  uint64_t weights_invitation = 0;
  uint32_t agreed_replicas = 0;
  bool all_have_met = false;
  absl::Duration busy_time = {};
  // core/consensus/staleness_tracker.h
  bool is_outdated = false;
  bool is_apart = false;
  PackedName waiter = {};
  ConsensusOutcome meeting = {};
  uint64_t agreed_step = 0;
  steering::Request request = {};  // of an operator

  // Grows with each change for which the trainer must be woken.
  uint64_t answers() const { return meetings + deferrals + copy_task; }
};
// One segment's result of a round. It does not change any more.
struct FrozenSegment {
  bool delivered = false;
  Outcome outcome = Outcome::kNone;  // when not delivered
  uint32_t buffer = 0;
  Round source_round{};
  ReplicaId source;
  SourceSite source_site = SourceSite::kNoSites;
  PullHalvings halvings = {};
};
struct Deliver {
  AttachId attach{};
  Round round{};
  absl::Span<const FrozenSegment> segments;  // one for each pull; valid until the next Step
  double alpha = 0;                          // the mixing weight of each pull
  TreeDelivery tree = {};
};
struct FinishLeave {
  AttachId attach{};
};
// Ends the attachment. TrainerGone follows, and the trainer's library joins the run again.
struct CutOff {
  AttachId attach{};
  std::string reason;
};
// No transfer uses the arena any more, so it can be freed. The core has forgotten the attach.
struct FreeArena {
  AttachId attach{};
};

// The means of the trainer's run; at most kScalarsMax. They replace the earlier ones.
struct ShowScalars {
  AttachId attach{};
  std::vector<RunScalar> means;
};

// For a trainer in a transfer. Answered by TransferReported.
struct AssignTask {
  AttachId attach{};
  transfer::Task task;
};
struct EndTransfer {
  AttachId attach{};
  attach::ReplyCode code{};
  std::string message;
};

// For the trainer of a mailbox.
struct ShowMembership {
  AttachId attach{};
  std::vector<mail::Member> members;
};

struct PassNote {
  AttachId attach{};
  mail::Note note;
};

struct AnswerAgent {
  AttachId attach{};
  std::shared_ptr<const collective::Answer> answer;
};

// For a rank with a window for large collectives.
struct PassBulkNote {
  AttachId attach{};
  bulk::Note note;
};

// --- data plane ---

// Transport::Pull into inbox buffer `buffer` of `attach`, segment request.segment. The first
// weights (CopiesFirstWeights) have a place of their own.
struct StartPull {
  PullRequest request;
  AttachId attach{};
  uint32_t buffer = 0;
  uint32_t chunk_bytes = 0;  // not 0: `buffer` is a slot of a window
};
struct CancelPull {
  RequestId request_id{};
};
struct AnswerPull {
  PullAnswer answer;
};
// Stands for the place of the first weights in the arena.
constexpr SlotId kFirstCopySlot{~uint32_t{0}};
// Transport::Send of segment answer.segment out of slot `slot` of `attach`.
struct StartSend {
  PullAnswer answer;
  AttachId attach{};
  SlotId slot{};
  SendId send_id{};
  uint32_t chunk_bytes = 0;  // not 0: `slot` is one of a window
};
struct CutLink {  // Transport::Disconnect with force
  NodeId node;
};
// The core has forgotten the node, or another process has replaced the node's former one. Drop its
// link, the tokens that this daemon gave to it, and what is kept for its address.
struct ForgetNode {
  NodeId node;
  std::string address;  // of its control plane; empty: keep what is kept for it
};

// --- control plane ---

// The node is dead or has left. Until now nobody could speak for it with another certificate.
// Its tunnels end, too. This comes again when the node counts as lost.
struct ReleaseName {
  NodeId node;
};
struct Sync {
  std::string address;
  absl::Duration timeout;
  // Only this node may answer. Zero: any node may, as at a seed.
  NodeId node = {};
};
struct Probe {
  NodeId node;
  std::string address;
  absl::Duration timeout;
  // Data from the node was lost. False: it has only been quiet, as most nodes of a large mesh are.
  bool follows_loss = false;
};
// A call of the failure detector. It carries a probe, news, or everything that the detector knows
// (swim_actions.h). It ends with GossipAnswered or GossipFailed.
struct Gossip {
  std::string address;
  absl::Duration timeout;
  swim::ProbeId probe{};  // 0: no probe
  swim::Message message;
};
// The answer to GossipReceived; or to IndirectProbeReceived, when this daemon refuses that call.
struct AnswerGossip {
  swim::CallId call{};
  absl::StatusOr<swim::Message> answer{swim::Message{}};
};
// Exchange transport addresses and tokens, then Transport::Connect.
struct Connect {
  NodeId node;
  std::string address;
  absl::Duration timeout;
};
// Answered by MemberMessageEnded.
struct SendMemberMessage {
  AttachId attach{};
  uint64_t call = 0;
  std::shared_ptr<const collective::MemberMessage> message;
  std::string address = {};
  absl::Duration timeout = {};
};

// --- the daemon itself ---

// Keep these members for the next process of this node. They replace all that were kept before
// (last_members.h).
struct KeepMembers {
  std::vector<LastMember> members;
};

// This process has a new generation. Keep it for the next process of this node
// (core/mesh/tenure.h).
struct KeepGeneration {
  uint64_t generation = 0;
};

// All replicas have left, as the last DrainRequested asked, or its deadline is over. Emitted once.
struct Drained {};

// The daemon must end, because its node_id belongs to another process. Emitted at most once.
struct EndDaemon {
  std::string reason;  // with the cure
};

// The state of the job has changed (core/job/job.h).
struct NotifyLauncher {
  JobState state;
};

// --- people ---

struct AnswerSteer {
  uint64_t call = 0;
  absl::StatusOr<SteerResult> result{SteerResult{}};
};

enum class LogLevel { kDebug, kInfo, kWarning };
struct Log {
  LogLevel level{};
  std::string text;
};

using Action = std::variant<AdmitReplica, RefuseAttach, ReportProgress, StartReplica, UpdatePage,
                            Deliver, FinishLeave, CutOff, FreeArena, StartPull, CancelPull,
                            AnswerPull, StartSend, CutLink, ForgetNode, ReleaseName, Sync, Probe,
                            Gossip, AnswerGossip, swim::IndirectProbe, swim::AnswerIndirectProbe,
                            Connect, KeepMembers, KeepGeneration, Drained, EndDaemon, Log,
                            NotifyLauncher, AssignTask, EndTransfer, ShowScalars, ShowMembership,
                            PassNote, AnswerSteer, AnswerAgent, SendMemberMessage, PassBulkNote>;
using Actions = std::vector<Action>;

}  // namespace weightmesh
