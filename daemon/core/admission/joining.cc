// Who may join a run, and when a joining replica becomes active.
#include "daemon/core/admission/joining.h"

#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/core/admission/attach_limits.h"
#include "daemon/core/admission/founding_mismatch.h"
#include "daemon/core/admission/split_brain.h"

namespace weightmesh {

bool Joining::FoundsAgain(const AttachRequested& event) const {
  if (!event.returns() || context_->now() < started_at_ + kNewsTime) return false;
  const Run* run = runs_.Find(event.run_id);
  if (run == nullptr) return true;
  if (run->started() && replicas_.HasArenaOf(*run)) return false;
  if (run->yielded_at.has_value()) return context_->now() >= *run->yielded_at + kNewsTime;
  return run->config().counts_steps ? context_->LeadOf(*run).holders == 0
                                    : !context_->HasReachableMember(*run);
}

void Joining::ChooseWeights(const AttachRequested& event, LocalReplica* replica) {
  const Lead lead = context_->LeadOf(replica->run());
  const bool yields = replica->run().yielders.contains(replica->replica());
  const Newcomer newcomer{yields ? 0 : event.step - event.outside_steps, event.lineage,
                          event.shared_step};
  if (lead.holders > 0 && !Outranks(newcomer, lead))
    return replica->TakeWeightsOf(lead.lineage, newcomer);
  replica->KeepWeights(NewLineage(context_->self().session, Value(event.attach)), event.step);
  context_->Inform(absl::StrCat("replica ", event.replica_name,
                                " has the most trained weights of run ", event.run_id,
                                ", those of step ", event.step));
}

void Joining::TellInvitations() {
  for (const auto& [attach, replica] : replicas_) {
    replica->Invite(transfers_.InvitationOf(replica->replica(), /*is_for_weights=*/false),
                    transfers_.InvitationOf(replica->replica(), /*is_for_weights=*/true));
  }
}

std::optional<RefuseAttach> Joining::FindObstacle(const AttachRequested& event) const {
  const Run* run = runs_.Find(event.run_id);
  // Other replicas that are joining have no weights to give.
  const auto trains = [this](const auto& entry) {
    return entry.second.info.state != ReplicaState::kJoining && context_->IsReachable(entry.second);
  };
  const Lead lead = run == nullptr ? Lead{} : context_->LeadOf(*run);
  if (run == nullptr || !run->started() || run->yielded_at.has_value() ||
      (run->config().counts_steps && lead.holders == 0) ||
      std::none_of(run->members().begin(), run->members().end(), trains)) {
    return RefuseAttach{event.attach, attach::ReplyCode::kNoRun,
                        absl::StrCat("run ", event.run_id,
                                     " is not known here as one that trains, so there is nothing "
                                     "to join; attach to it, or check the daemon's seeds",
                                     context_->mesh().unread_reports().Describe(event.run_id))};
  }
  const auto known = run->members().find(MakeReplicaId(event.run_id, event.replica_name));
  const bool is_known = known != run->members().end();
  // The others may be about to leave, too. Then this trainer belongs to the next run of that name.
  if (is_known && known->second.info.state == ReplicaState::kLeft && !event.returns() &&
      lead.holders > 0 && known->second.info.record.lineage == lead.lineage &&
      lead.step <= known->second.info.record.step) {
    return RefuseAttach{
        event.attach, attach::ReplyCode::kNoRun,
        absl::StrCat(
            "replica ", event.replica_name, " has left run ", event.run_id, " at step ",
            known->second.info.record.step,
            ", and waits until the others train on or leave; a new job needs a new run_id")};
  }
  const FoundingRecord founding = AsJoinerOf(run->founding(), event.founding);
  if (FoundingDigest(founding) != run->digest()) {
    return RefuseMismatch(event, founding, *run, *context_);
  }
  if (is_known && context_->IsReachable(known->second)) {
    return RefuseAttach{
        event.attach, attach::ReplyCode::kNameInUse,
        absl::StrCat("a live replica of run ", event.run_id, " is already named ",
                     event.replica_name, "; give every trainer its own replica_name")};
  }
  if (std::string limit = is_known ? "" : DescribeMemberLimit(*run); !limit.empty()) {
    return RefuseAttach{event.attach, attach::ReplyCode::kLimit, std::move(limit)};
  }
  return std::nullopt;
}

void Joining::CaughtUp(AttachId attach) {
  LocalReplica* replica = replicas_.Find(attach);
  const bool joins = replica != nullptr && replica->state() == ReplicaState::kJoining;
  if (!joins || !replica->started()) return;
  replica->TakePart();
  replica->run().yielders.erase(replica->replica());
  if (context_->is_draining()) replica->Drain();
  const ReplicaInfo& info = replica->run().Find(replica->replica())->info;
  context_->Inform(absl::StrCat("replica ", info.name, " has caught up with run ",
                                replica->run().run_id(), ": it takes part from round ",
                                Value(info.active_from)));
  for (const auto& [id, other] : replicas_) other->FollowLead();
  context_->SpreadNews();
}

}  // namespace weightmesh
