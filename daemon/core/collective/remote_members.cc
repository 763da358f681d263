// Discovers the other machines (*members*) of a `weightmesh run --ddp` job, and tracks which are
// present. Barriers and all-gathers wait only for present members.
//
// A new member *greets* every daemon of the mesh by sending it its status, and the members there
// answer with theirs. After that a member is present while its daemon answers the failure detector,
// and for a few seconds longer. A present member has an *epoch* other than 0. Each time it becomes
// present it gets a new one, which tells the senders to repeat everything.
//
// The owner calls Receive for each message, Tick several times a second, and Expect once this
// machine has its rank. own_ is this machine's status. others_ has all members that were heard
// from, by id. ranked_ has those that are present and hold a rank in the same *generation*, which
// changes when all machines restart. expected_ has the ranks that are known to be taken, but whose
// machines have not been heard from. A *session* identifies one process of a daemon.
#include "daemon/core/collective/remote_members.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "daemon/core/collective/loss_rules.h"
#include "daemon/core/collective/member_queries.h"
#include "daemon/core/collective/takeover_rules.h"

namespace weightmesh::collective {
namespace {

// How long gathers wait for a machine that is known to have a rank, but has not been heard from.
constexpr absl::Duration kExpectedFor = absl::Seconds(30);
// How long an absent member is remembered, so that its late messages are recognized as old.
constexpr absl::Duration kAbsentKept = absl::Minutes(5);

// Orders the statuses of one member, which may arrive out of order. The version starts anew
// whenever the member's *agent* (its launcher process) reconnects to its daemon, which
// `connections` counts.
auto FreshnessOf(const MemberStatus& status) {
  return std::tuple(status.position.connections, status.version);
}
// Of two machines with one node rank, the higher claim keeps it. A rank that is granted later has a
// higher tenure.
auto ClaimOf(const MemberPosition& position) { return std::tuple(position.tenure, position.id); }

}  // namespace

// Stores the sender's status unless a newer one is known, and returns the sender. Returns null if
// the table is full.
const RemoteMember* RemoteMembers::Receive(const MemberMessage& message) {
  const MemberPosition& position = message.status.position;
  if (others_.size() >= kOthersMax && !others_.contains(position.id)) return nullptr;
  RemoteMember& other = others_[position.id];
  // ranked_ must be rebuilt if one of these changes.
  const auto listing_key = [&other] {
    return std::tuple(other.epoch, other.position().generation);
  };
  const auto before = listing_key();
  if (FreshnessOf(message.status) >= FreshnessOf(other.status)) {
    // Its agent has reconnected, and may have missed messages. Being absent for a moment gives it a
    // new epoch.
    if (position.connections != other.position().connections)
      SetPresent(other, /*is_present=*/false);
    other.status = message.status;
    other.node = message.self.node_id;
    other.session = message.self.session;
    other.answered_at = context_->now();
    other.is_daemon_gone = false;
    // The same holds for a greeting (to the id 0), whose sender may have forgotten this member.
    if (message.to == 0) SetPresent(other, /*is_present=*/false);
    SetPresent(other, !other.status.has_left);
  }
  const bool is_trusted = position.generation == own_.position.generation && !IsDropped(other);
  if (is_trusted) is_dropped_ |= std::ranges::contains(other.status.dropped, own_.position.id);
  const bool has_dropped = is_trusted && Drop(other.status.dropped);
  if (has_dropped || listing_key() != before) ListRanked();
  return &other;
}

bool RemoteMembers::IsDropped(const RemoteMember& other) const {
  return std::ranges::binary_search(own_.dropped, other.position().id);
}

bool RemoteMembers::Drop(const std::vector<uint64_t>& ids) {
  const size_t before = own_.dropped.size();
  for (const uint64_t id : ids) {
    const auto place = std::ranges::lower_bound(own_.dropped, id);
    if (others_.contains(id) && (place == own_.dropped.end() || *place != id))
      own_.dropped.insert(place, id);
  }
  if (own_.dropped.size() == before) return false;
  sender_->Announce(/*is_urgent=*/true);
  return true;
}

// Messages go only to present members, so this also opens or closes the sender's channel.
void RemoteMembers::SetPresent(RemoteMember& other, bool is_present) {
  if (is_present == other.is_present()) return;
  other.epoch = is_present ? ++last_epoch_ : 0;
  if (is_present) {
    sender_->Open(other.address());
  } else {
    sender_->Close(other.address());
  }
}

void RemoteMembers::Tick() {
  const absl::Time now = context_->now();
  for (auto& [id, other] : others_) {
    if (other.status.has_left) continue;  // its agent has ended, so it stays absent
    if (context_->mesh().Answers(other.node, other.session)) {
      other.answered_at = now;
      other.is_daemon_gone = false;
    } else if (other.is_present()) {
      // Another daemon may have taken its address since.
      const Peer* const peer = context_->mesh().Find(other.node);
      other.is_daemon_gone |= sender_->IsDaemonGone(other.address()) ||
                              (peer != nullptr && peer->info.session != other.session);
      sender_->Knock(other.address());
    }
    // Only an answer makes it present again, and not a longer patience.
    const bool stays = other.is_present() && now < other.answered_at + PatienceWith(other);
    SetPresent(other, stays || other.answered_at == now);
  }
  std::erase_if(others_, [&](const auto& entry) {
    // This script may evaluate for an hour, and must still learn of a loss afterwards.
    const MemberPosition& theirs = entry.second.position();
    const bool is_missed = theirs.has_rank() && theirs.generation == own_.position.generation &&
                           !ranked_.contains(theirs.node_rank);
    return !is_missed && now > entry.second.answered_at + kAbsentKept;
  });
  std::erase_if(own_.dropped, [this](uint64_t id) { return !others_.contains(id); });
  Drop(FindMembersToDrop(own_, *this));
  if (now > expected_until_) vanished_.merge(std::exchange(expected_, {}));
  ListRanked();
  if (!own_.has_left) Greet();
}

bool RemoteMembers::Answers(const RemoteMember& other) const {
  return other.is_present() && context_->now() < other.answered_at + kAbsentAfter;
}

absl::Duration RemoteMembers::PatienceWith(const RemoteMember& other) const {
  const bool is_needed = (NeedsAllMachines(own_) || own_.deals) && !other.status.has_succeeded &&
                         other.position().generation == own_.position.generation;
  if (!is_needed || Answers(other)) return kAbsentAfter;
  // Nobody can take over from rank 0 without a restart, nor without a quorum.
  if (own_.deals && other.position().node_rank != 0 && HasQuorum(own_, *this))
    return other.is_daemon_gone ? kAbsentAfter : kTakenOverAfter;
  const bool goes_on = own_.deals || own_.loop == Loop::kRestartable;
  return other.is_daemon_gone && goes_on ? kGoneDaemonAwaited : kLostAfter;
}

// Greets each daemon once, including this one, by opening a channel to the member id 0 there. A
// daemon that has restarted or was cut off is greeted again.
void RemoteMembers::Greet() {
  // greeted_ has the session in which each daemon was greeted. A silent peer is one that does not
  // answer.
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

// The gathers will wait for these ranks for a while, even before their machines are heard from.
void RemoteMembers::Expect(const std::vector<uint32_t>& node_ranks) {
  expected_ = {node_ranks.begin(), node_ranks.end()};
  expected_.erase(own_.position.node_rank);
  expected_until_ = context_->now() + kExpectedFor;
  ListRanked();
}

// Rebuilds ranked_ from the present members of this generation of the job. It also finds out
// whether another machine has taken this one's rank.
void RemoteMembers::ListRanked() {
  ranked_.clear();
  const MemberPosition& own = own_.position;
  for (const auto& [id, other] : others_) {
    const MemberPosition& position = other.position();
    if (!own.has_rank() || position.generation != own.generation) continue;
    expected_.erase(position.node_rank);
    vanished_.erase(position.node_rank);
    if (!other.is_present() || IsDropped(other) || position.machines != own.machines) continue;
    if (position.node_rank == own.node_rank) {
      is_replaced_ |= ClaimOf(position) > ClaimOf(own);
      continue;
    }
    const RemoteMember*& holder = ranked_[position.node_rank];
    if (holder == nullptr || ClaimOf(position) > ClaimOf(holder->position())) holder = &other;
  }
}

// Whether that rank's machine was cut off within the last `time`, and may still be alive.
bool RemoteMembers::MayReturn(uint64_t node_rank, absl::Duration time) const {
  if (node_rank == kNone) return false;
  return std::ranges::any_of(others_, [&](const auto& entry) {
    const RemoteMember& other = entry.second;
    const bool has_that_rank = other.position().generation == own_.position.generation &&
                               other.position().node_rank == node_rank;
    const bool is_cut_off = !other.is_present() && !other.status.has_left;
    return has_that_rank && is_cut_off && context_->now() < other.answered_at + time;
  });
}

}  // namespace weightmesh::collective
