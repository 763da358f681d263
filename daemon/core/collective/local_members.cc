// Routes the events of --ddp collectives to this daemon's members (local_members.h).
//
// A member is kept for a while after its agent has gone. It can then tell a machine that was cut
// off meanwhile not to wait for it.
#include "daemon/core/collective/local_members.h"

#include <algorithm>

#include "daemon/core/collective/local_member.h"

namespace weightmesh::collective {
namespace {

// How long a departed member is kept. It should outlast an ordinary outage.
constexpr absl::Duration kDepartedMemberKept = absl::Minutes(10);
// How long an ending daemon tries to announce a departure. An unreachable peer must not delay its
// exit further.
constexpr absl::Duration kDepartureAnnounceTime = absl::Seconds(3);
// The link's queue is kept shorter for this long after each collective.
constexpr absl::Duration kRecentCollectiveTime = absl::Seconds(10);
// Beyond this many members, departed ones go early. The attach server limits the others.
constexpr size_t kMembersKeptMax = 256;

}  // namespace

LocalMembers::LocalMembers(NodeContext* context) : context_(context) {}
LocalMembers::~LocalMembers() = default;

void LocalMembers::On(const AgentRequested& event) {
  const Request& request = *event.request;
  if (request.options.type == RequestType::kGather) gathered_at_ = context_->now();
  if (const auto found = members_.find(event.attach); found != members_.end()) {
    found->second->Take(request);
  } else if (request.options.type == RequestType::kEnter) {
    members_[event.attach] =
        std::make_unique<LocalMember>(event.attach, request, context_, &local_);
    members_[event.attach]->Tick();
  }
  CarryLocalMessages();
}

void LocalMembers::On(const MemberMessageReceived& event) {
  for (auto& [attach, node_rank] : members_) node_rank->Take(*event.message);
  CarryLocalMessages();
}

void LocalMembers::On(const MemberMessageEnded& event) {
  const auto found = members_.find(event.attach);
  if (found != members_.end()) found->second->Ended(event.call, event.has_arrived);
  CarryLocalMessages();
}

bool LocalMembers::On(const TrainerGone& event) {
  const auto found = members_.find(event.attach);
  if (found == members_.end()) return false;
  found->second->Leave();
  CarryLocalMessages();
  return true;
}

void LocalMembers::Tick() {
  std::erase_if(members_, [this](const auto& entry) {
    const absl::Duration kept =
        members_.size() > kMembersKeptMax ? kDepartureAnnounceTime : kDepartedMemberKept;
    return context_->now() > entry.second->left_at() + kept;
  });
  for (auto& [attach, node_rank] : members_) node_rank->Tick();
  CarryLocalMessages();
}

void LocalMembers::CarryLocalMessages() {
  for (; !local_.empty(); local_.pop_front()) {
    const SendMemberMessage& sent = local_.front();
    for (auto& [attach, node_rank] : members_) node_rank->Take(*sent.message);
    members_.at(sent.attach)->Ended(sent.call, /*has_arrived=*/true);
  }
}

bool LocalMembers::HasRecentCollective() const {
  return context_->now() < gathered_at_ + kRecentCollectiveTime;
}

std::optional<ScriptState> LocalMembers::FindScript(const std::string& replica_name) const {
  std::optional<ScriptState> found;
  for (const auto& [attach, node_rank] : members_) {
    if (!node_rank->HasReplica(replica_name)) continue;
    if (found.has_value()) return std::nullopt;
    found = node_rank->DescribeScript();
  }
  return found;
}

bool LocalMembers::IsAnnouncingDeparture() const {
  return std::ranges::any_of(members_, [this](const auto& entry) {
    const LocalMember& node_rank = *entry.second;
    return absl::AbsDuration(context_->now() - node_rank.left_at()) < kDepartureAnnounceTime &&
           !node_rank.HasDeliveredAll();
  });
}

}  // namespace weightmesh::collective
