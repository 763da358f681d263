// Routes the events of `weightmesh run --ddp` collectives to this daemon's members. An *agent*
// takes the place of torchrun on each machine, and a *member* is the state machine that answers one
// agent's requests for barriers and all-gathers. A message from the network goes to all members,
// and each ignores what is not meant for it.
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
// For this long after a collective, HasRecentCollective asks for a short queue on the link.
constexpr absl::Duration kRecentCollectiveTime = absl::Seconds(10);
// Beyond this many members, departed ones are dropped early. The number of connected agents is
// limited where the daemon accepts connections.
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
  for (auto& [attach, member] : members_) member->Take(*event.message);
  CarryLocalMessages();
}

void LocalMembers::On(const MemberMessageEnded& event) {
  const auto found = members_.find(event.attach);
  if (found != members_.end()) found->second->Ended(event);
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
    // left_at() is InfiniteFuture until the member leaves.
    return context_->now() > entry.second->left_at() + kept;
  });
  for (auto& [attach, member] : members_) member->Tick();
  CarryLocalMessages();
}

// Delivers the messages between members on this daemon. A delivery may queue further messages.
void LocalMembers::CarryLocalMessages() {
  for (; !local_.empty(); local_.pop_front()) {
    const SendMemberMessage& sent = local_.front();
    for (auto& [attach, member] : members_) member->Take(*sent.message);
    members_.at(sent.attach)->Ended({sent.attach, sent.call, /*has_arrived=*/true});
  }
}

bool LocalMembers::HasRecentCollective() const {
  return context_->now() < gathered_at_ + kRecentCollectiveTime;
}

// The state of the script that trains that replica. Nothing unless exactly one member matches.
std::optional<ScriptState> LocalMembers::FindScript(const std::string& replica_name) const {
  std::optional<ScriptState> found;
  for (const auto& [attach, member] : members_) {
    if (!member->HasReplica(replica_name)) continue;
    if (found.has_value()) return std::nullopt;
    found = member->DescribeScript();
  }
  return found;
}

bool LocalMembers::IsAnnouncingDeparture() const {
  return std::ranges::any_of(members_, [this](const auto& entry) {
    const LocalMember& member = *entry.second;
    return absl::AbsDuration(context_->now() - member.left_at()) < kDepartureAnnounceTime &&
           !member.HasDeliveredAll();
  });
}

}  // namespace weightmesh::collective
