// Takes one local trainer through the stages of a state transfer (local_transfer.h): finding the
// other members, comparing its parts with the sender's manifest, and moving the parts that differ.
// It ends the transfer if a needed member is lost.
#include "daemon/core/transfer/local_transfer.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// A trainer reports each second, unless one of its callbacks takes longer.
constexpr absl::Duration kTrainerSilenceMax = absl::Seconds(15);
constexpr absl::Duration kHeartbeatInterval = absl::Seconds(10);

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
           .invitee = request_.invitee,
           .is_for_weights = request_.is_for_weights != 0,
           .node = context->self().node_id,
           .session = context->self().session},
      window_(&own_, event.slots, context) {}

bool LocalTransfer::Follow(absl::Span<const TransferMember* const> reported) {
  if (context_->now() >= heartbeat_at_ + kHeartbeatInterval) {
    heartbeat_at_ = context_->now();
    context_->Emit(ReportProgress{own_.attach, ""});
  }
  if (has_ended_) {
    if (std::ranges::none_of(reported, [this](const auto* one) { return IsFetching(*one); }))
      End(attach::ReplyCode::kOk, "");
    return false;
  }
  const TransferStage before = own_.stage;
  before == TransferStage::kWaiting ? Meet(reported) : Refresh(reported);
  return has_ended_ || Advance() || own_.stage != before;
}

// Members that have met without this one belong to an earlier transfer of the same key.
void LocalTransfer::Meet(absl::Span<const TransferMember* const> reported) {
  std::vector<const TransferMember*> there;
  uint64_t group = 0;
  for (const TransferMember* member : reported) {
    if (!context_->mesh().Answers(member->node, member->session)) continue;
    there.push_back(member);
    group += Hash64({member->node.high, member->node.low, member->session, Value(member->attach)});
  }
  const size_t others = std::erase_if(there, [group](const TransferMember* member) {
    return member->stage != TransferStage::kWaiting && member->group != group;
  });
  if (there.size() < request_.replicas || others > 0) {
    if (context_->now() < began_at_ + patience()) return;
    return End(attach::ReplyCode::kStartTimeout,
               absl::StrCat(there.size(), " of ", request_.replicas,
                            " replicas have come to the transfer within ",
                            absl::FormatDuration(patience()),
                            "; if all are there, update all trainers and daemons to one release"));
  }
  for (const TransferMember* member : there) members_.push_back(*member);
  std::ranges::sort(members_, WinsOver);
  own_.stage = TransferStage::kMet;
  own_.group = group;
  AddPart(0, request_.parts * sizeof(transfer::ManifestEntry));
}

void LocalTransfer::Refresh(absl::Span<const TransferMember* const> reported) {
  bool all_have_compared = true;
  all_have_planned_ = true;
  for (TransferMember& member : members_) {
    const auto found =
        std::ranges::find_if(reported, [&](const auto* one) { return one->Is(member); });
    const bool answers = context_->mesh().Answers(member.node, member.session);
    if (found == reported.end() ||
        ((*found)->stage != TransferStage::kWaiting && (*found)->group != own_.group) ||
        (!answers && context_->now() >= context_->HeardFrom(member.node) + kTransferOutageMax)) {
      if (own_.stage != TransferStage::kPlanned) return EndWithout(member);
      window_.Drop(&member);
      continue;
    }
    if (member.stage < TransferStage::kCompared) member.differences = (*found)->differences;
    member.stage = std::max(member.stage, (*found)->stage);
    all_have_compared &= member.stage >= TransferStage::kCompared;
    all_have_planned_ &= member.stage >= TransferStage::kPlanned;
  }
  if (own_.stage != TransferStage::kCompared || !all_have_compared) return;
  own_.stage = TransferStage::kPlanned;
  for (uint32_t part = 1; part <= request_.parts; ++part) {
    if (sizes_[part - 1] > 0) AddPart(part, sizes_[part - 1]);
  }
}

void LocalTransfer::AddPart(uint32_t part, uint64_t bytes) {
  const auto own = std::ranges::find_if(members_, [this](const auto& one) { return one.Is(own_); });
  window_.Add(part, bytes, NeighborsInChain(members_, *own, part));
}

bool LocalTransfer::Advance() {
  const bool compares = own_.stage == TransferStage::kMet && window_.is_empty();
  if (!compares && !window_.awaits_trainer()) trainer_at_ = context_->now();
  window_.Advance();
  if (window_.lost_source() != nullptr) {
    EndWithout(*window_.lost_source());
  } else if (all_have_planned_ && window_.is_empty()) {
    members_.size() > 2 ? Close() : End(attach::ReplyCode::kOk, "");
  } else if (context_->now() >= trainer_at_ + std::max(kTrainerSilenceMax, patience())) {
    End(attach::ReplyCode::kUnavailable, "this trainer stood still during the transfer");
  }
  return has_ended_;
}

void LocalTransfer::On(const transfer::Report& report) {
  using Kind = transfer::Report::Kind;
  trainer_at_ = context_->now();
  if (report.kind == Kind::kHeartbeat) return;
  if (report.kind != Kind::kCompared) {
    if (window_.TaskEnded(report.kind == Kind::kDone)) return;
  } else if (own_.stage == TransferStage::kMet && report.sizes.size() == request_.parts) {
    own_.stage = TransferStage::kCompared;
    own_.differences = report.differences;
    sizes_ = report.sizes;
    return;
  }
  End(attach::ReplyCode::kInvalid, "a report of the transfer is not due now; use libweightmesh");
}

void LocalTransfer::EndWithout(const TransferMember& member) {
  End(attach::ReplyCode::kUnavailable,
      absl::StrCat("replica ", member.name, " has left the transfer, or is out of reach"));
}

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
