// Takes one local trainer through a *transfer*, which copies state exactly from one trainer (the
// *winner*) to the other *members*. Each daemon reports its members' stages to the others:
//
// 1. kWaiting: FormGroup waits until the requested number of members has come.
// 2. kMet: part 0 moves. It is the *manifest*, with the sizes and checksums of the winner's parts.
// 3. kCompared: the trainer has reported which of its parts differ from that.
// 4. kPlanned: all have compared, and the differing parts move through window_.
//
// The member has *ended* when its window is empty and all have planned, or when a member that it
// needs is lost. After a success the *reply* to its trainer waits until nobody fetches any more, so
// that all trainers go on together.
//
// Follow runs on all news of the other members and on a timer, until the reply is sent. On takes
// the trainer's reports, and Advance follows each event of window_, which moves the parts in
// chunks. Follow and Advance return whether the other daemons have something new to hear. Close
// sets has_ended_, and End also sends the reply.
//
// own_ is this member as the others see it. Members with an equal `key` belong together, and `rank`
// is their priority for being the winner. members_ is the fixed set from kMet on, the winner first.
// patience() is how long the trainer waits for the others to come. trainer_silent_since_ is its
// last report, or when it last had nothing to do.
#include "daemon/core/transfer/local_transfer.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// The transfer fails if it waits for its trainer this long. A trainer reports each second, unless
// one of its callbacks takes longer.
constexpr absl::Duration kTrainerSilenceMax = absl::Seconds(15);
// This often the waiting trainer is shown that its daemon lives.
constexpr absl::Duration kHeartbeatInterval = absl::Seconds(10);
// The parts of the state itself are numbered from 1.
constexpr uint32_t kManifestPart = 0;

// Whether `member` has fixed another set of members than the one with the hash `group`.
bool IsInOtherGroup(const TransferMember& member, uint64_t group) {
  return member.stage != TransferStage::kWaiting && member.group != group;
}

}  // namespace

LocalTransfer::LocalTransfer(const TransferRequested& event, absl::string_view site,
                             NodeContext* context)
    : request_(event.request),
      context_(context),
      own_{.key = Hash64({MakeRunKey(request_.run_id), request_.transfer_id, request_.replicas,
                          request_.parts}),
           .attach = event.attach,
           .name = request_.replica_name,
           .site = Hash64(site),
           .rank = request_.rank,
           .transfer_id = request_.transfer_id,
           // A member may invite another replica to take part, with its weights or with its other
           // state.
           .invitee = request_.invitee,
           .is_for_weights = request_.is_for_weights != 0,
           .node = context->self().node_id,
           .session = context->self().session},
      window_(&own_, event.slots, context) {}

// `reported` has all known members with this key that have not ended, including this one.
bool LocalTransfer::Follow(absl::Span<const TransferMember* const> reported) {
  if (context_->now() >= heartbeat_at_ + kHeartbeatInterval) {
    heartbeat_at_ = context_->now();
    context_->Emit(ReportProgress{own_.attach, ""});
  }
  if (has_ended_) {  // it has succeeded, and its reply waits for the members that still fetch
    if (std::ranges::none_of(reported, [this](const auto* one) { return IsFetching(*one); }))
      End(attach::ReplyCode::kOk, "");
    return false;
  }
  const TransferStage before = own_.stage;
  if (before == TransferStage::kWaiting) {
    FormGroup(reported);
  } else {
    Refresh(reported);
  }
  if (!has_ended_) Advance();
  return has_ended_ || own_.stage != before;
}

// Fixes the members once enough have come. `group` is a hash of that set, by which the others
// verify that they have fixed the same one. Members that have met in another group belong to an
// earlier transfer with the same key, which must end first.
void LocalTransfer::FormGroup(absl::Span<const TransferMember* const> reported) {
  std::vector<const TransferMember*> present;
  uint64_t group = 0;
  for (const TransferMember* member : reported) {
    if (!context_->mesh().Answers(member->node, member->session)) continue;
    present.push_back(member);
    group += Hash64({member->node.high, member->node.low, member->session, Value(member->attach)});
  }
  const size_t in_other_groups = std::erase_if(
      present, [group](const TransferMember* member) { return IsInOtherGroup(*member, group); });
  if (present.size() < request_.replicas || in_other_groups > 0) {
    if (context_->now() < began_at_ + patience()) return;
    return End(attach::ReplyCode::kStartTimeout,
               absl::StrCat(present.size(), " of ", request_.replicas,
                            " replicas have come to the transfer within ",
                            absl::FormatDuration(patience()),
                            "; if all are there, update all trainers and daemons to one release"));
  }
  for (const TransferMember* member : present) members_.push_back(*member);
  std::ranges::sort(members_, WinsOver);  // by priority, then by name
  own_.stage = TransferStage::kMet;
  own_.group = group;
  AddPart(kManifestPart, request_.parts * sizeof(transfer::ManifestEntry));
}

// Updates the members' stages from their daemons' reports, and plans the parts once all have
// compared.
void LocalTransfer::Refresh(absl::Span<const TransferMember* const> reported) {
  bool all_have_compared = true;
  all_have_planned_ = true;
  for (TransferMember& member : members_) {
    const auto found =
        std::ranges::find_if(reported, [&](const auto* one) { return one->Is(member); });
    const bool answers = context_->mesh().Answers(member.node, member.session);
    // A member that has ended is no longer reported. One in another group has begun a later
    // transfer.
    const bool has_left = found == reported.end() || IsInOtherGroup(**found, own_.group);
    // A silent daemon gets kTransferOutageMax to come back.
    const bool is_gone =
        has_left ||
        (!answers && context_->now() >= context_->HeardFrom(member.node) + kTransferOutageMax);
    if (is_gone) {
      // Before the plan, every member is needed. Afterwards one may simply have finished.
      if (own_.stage != TransferStage::kPlanned) return FailForLostMember(member);
      window_.Drop(&member);
      continue;
    }
    // The parts in which it differs are final once it has compared.
    if (member.stage < TransferStage::kCompared) member.differences = (*found)->differences;
    member.stage = std::max(member.stage, (*found)->stage);
    all_have_compared &= member.stage >= TransferStage::kCompared;
    all_have_planned_ &= member.stage >= TransferStage::kPlanned;
  }
  if (own_.stage != TransferStage::kCompared || !all_have_compared) return;
  own_.stage = TransferStage::kPlanned;
  for (uint32_t part = 1; part <= request_.parts; ++part) {
    if (sizes_[part - 1] > 0) AddPart(part, sizes_[part - 1]);  // sizes_ has the winner's sizes
  }
}

// Queues a part in the window, with this member's neighbours in the chain along which it moves.
void LocalTransfer::AddPart(uint32_t part, uint64_t bytes) {
  const auto own = std::ranges::find_if(members_, [this](const auto& one) { return one.Is(own_); });
  window_.Add(part, bytes, NeighborsInChain(members_, *own, part));
}

// Moves the window on, and ends the member if it has succeeded, has lost a source, or its trainer
// is silent. Returns whether it has ended.
bool LocalTransfer::Advance() {
  const bool trainer_is_comparing = own_.stage == TransferStage::kMet && window_.is_empty();
  // The trainer's silence counts only while it has something to do.
  if (!trainer_is_comparing && !window_.awaits_trainer()) trainer_silent_since_ = context_->now();
  window_.Advance();
  if (window_.lost_source() != nullptr) {
    FailForLostMember(*window_.lost_source());
  } else if (all_have_planned_ && window_.is_empty()) {
    // Success. With only two members nobody else can still be fetching, so the reply need not wait.
    if (members_.size() > 2) {
      Close();
    } else {
      End(attach::ReplyCode::kOk, "");
    }
  } else if (context_->now() >= trainer_silent_since_ + std::max(kTrainerSilenceMax, patience())) {
    End(attach::ReplyCode::kUnavailable, "this trainer stood still during the transfer");
  }
  return has_ended_;
}

// A report of the trainer. One that does not fit the stage ends the transfer.
void LocalTransfer::On(const transfer::Report& report) {
  using Kind = transfer::Report::Kind;
  trainer_silent_since_ = context_->now();
  if (report.kind == Kind::kHeartbeat) return;
  if (report.kind != Kind::kCompared) {
    if (window_.TaskEnded(report.kind == Kind::kDone)) return;  // false if it had no task
  } else if (own_.stage == TransferStage::kMet && report.sizes.size() == request_.parts) {
    own_.stage = TransferStage::kCompared;
    own_.differences = report.differences;
    sizes_ = report.sizes;
    return;
  }
  End(attach::ReplyCode::kInvalid, "a report of the transfer is not due now; use libweightmesh");
}

void LocalTransfer::FailForLostMember(const TransferMember& member) {
  End(attach::ReplyCode::kUnavailable,
      absl::StrCat("replica ", member.name, " has left the transfer, or is out of reach"));
}

// Whether that member, which has not ended yet, wants parts and can be reached.
bool LocalTransfer::IsFetching(const TransferMember& reported) const {
  const auto known =
      std::ranges::find_if(members_, [&](const auto& one) { return one.Is(reported); });
  return known != members_.end() && !known->differences.wanted.empty() &&
         context_->mesh().Answers(reported.node, reported.session);
}

void LocalTransfer::Close() {
  if (!std::exchange(has_ended_, true)) window_.Close();
}

void LocalTransfer::End(attach::ReplyCode code, std::string message) {
  if (std::exchange(has_replied_, true)) return;
  Close();
  context_->Emit(EndTransfer{own_.attach, code, std::move(message)});
}

}  // namespace weightmesh
