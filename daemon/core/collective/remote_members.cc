// Discovers the other machines of a --ddp job, and tracks which are present (remote_members.h). A
// new member sends its status to every daemon of the mesh, and the members there answer with
// theirs. After that, presence follows the mesh's failure detector.
#include "daemon/core/collective/remote_members.h"

#include <algorithm>
#include <tuple>

namespace weightmesh::collective {
namespace {

// Bounds the table. It leaves room for the absent members of a few restarts.
constexpr size_t kOthersMax = 4 * kMachinesMax;
// How long gathers wait for a machine that is known to have a rank, but has not been heard from.
constexpr absl::Duration kExpectedFor = absl::Seconds(30);
// How long an absent member is remembered, so that its late messages are recognized as old.
constexpr absl::Duration kAbsentKept = absl::Minutes(5);

auto FreshnessOf(const MemberStatus& status) {
  return std::tuple(status.position.connections, status.version);
}
auto ClaimOf(const MemberPosition& position) { return std::tuple(position.tenure, position.id); }

}  // namespace

const RemoteMember* RemoteMembers::Receive(const MemberMessage& message) {
  const MemberPosition& position = message.status.position;
  if (others_.size() >= kOthersMax && !others_.contains(position.id)) return nullptr;
  RemoteMember& other = others_[position.id];
  const auto listed = [&other] { return std::tuple(other.epoch, other.position().generation); };
  const auto before = listed();
  if (FreshnessOf(message.status) >= FreshnessOf(other.status)) {
    if (position.connections != other.position().connections) SetPresent(other, false);
    other.status = message.status;
    other.node = message.self.node_id;
    other.session = message.self.session;
    other.answered_at = context_->now();
    // A message to all members comes from one that may have forgotten this one, so everything is
    // resent.
    if (message.to == 0) SetPresent(other, false);
    SetPresent(other, !other.status.has_left);
  }
  if (listed() != before) ListRanked();
  return &other;
}

void RemoteMembers::SetPresent(RemoteMember& other, bool is_present) {
  if (is_present == (other.epoch != 0)) return;
  other.epoch = is_present ? ++last_epoch_ : 0;
  is_present ? sender_->Open(other.address()) : sender_->Close(other.address());
}

void RemoteMembers::Tick() {
  const absl::Time now = context_->now();
  for (auto& [id, other] : others_) {
    if (other.status.has_left) continue;
    if (context_->mesh().Answers(other.node, other.session)) other.answered_at = now;
    SetPresent(other, now < other.answered_at + kAbsentAfter);
  }
  std::erase_if(others_,
                [now](const auto& entry) { return now > entry.second.answered_at + kAbsentKept; });
  if (now > expected_until_) expected_.clear();
  ListRanked();
  if (!own_.has_left) Greet();
}

void RemoteMembers::Greet() {
  for (auto each = greeted_.begin(); each != greeted_.end();) {
    const Peer* const peer = context_->mesh().Find(each->first);
    const bool is_lost = peer == nullptr || peer->info.session != each->second ||
                         (peer->silent() && context_->now() > peer->silence->since + kAbsentAfter);
    if (is_lost) sender_->Close({each->first, 0});
    each = is_lost ? greeted_.erase(each) : std::next(each);
  }
  for (const auto& [node, peer] : context_->mesh().peers()) {
    if (!peer.silent() && greeted_.emplace(node, peer.info.session).second)
      sender_->Open({node, 0});
  }
  const Address here(context_->self().node_id, 0);
  if (!sender_->IsOpen(here)) sender_->Open(here);
}

void RemoteMembers::Expect(const std::vector<uint32_t>& node_ranks) {
  expected_ = {node_ranks.begin(), node_ranks.end()};
  expected_.erase(own_.position.node_rank);
  expected_until_ = context_->now() + kExpectedFor;
  ListRanked();
}

void RemoteMembers::ListRanked() {
  ranked_.clear();
  const MemberPosition& own = own_.position;
  for (const auto& [id, other] : others_) {
    const MemberPosition& position = other.position();
    if (!own.has_rank() || position.generation != own.generation) continue;
    expected_.erase(position.node_rank);
    if (other.epoch == 0 || position.machines != own.machines) continue;
    if (position.node_rank == own.node_rank) {
      is_replaced_ |= ClaimOf(position) > ClaimOf(own);
      continue;
    }
    const RemoteMember*& holder = ranked_[position.node_rank];
    if (holder == nullptr || ClaimOf(position) > ClaimOf(holder->position())) holder = &other;
  }
}

bool RemoteMembers::MayReturn(uint64_t node_rank, absl::Duration time) const {
  return node_rank != kNone && std::ranges::any_of(others_, [&](const auto& entry) {
           const RemoteMember& other = entry.second;
           return other.position().generation == own_.position.generation &&
                  other.position().node_rank == node_rank && other.epoch == 0 &&
                  !other.status.has_left && context_->now() < other.answered_at + time;
         });
}

}  // namespace weightmesh::collective
