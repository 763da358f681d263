// Membership: the peers that are known, syncs with them, and which of them are silent.
#include "daemon/core/mesh/membership.h"

#include <algorithm>
#include <utility>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// News causes syncs with one node at most this often.
constexpr absl::Duration kNewsInterval = absl::Milliseconds(10);
constexpr absl::Duration kSyncTimeoutMin = absl::Seconds(2);
// Syncs that may be open at once with nodes that do not answer. A liar may tell of nodes that do
// not exist; syncs with them must not delay those with real ones.
constexpr size_t kUnheardSyncsMax = 128;
// Routine syncs can wait longest. But they measure the backlog, so they must not cease.
constexpr int kBacklogsBetweenSyncs = 4;
constexpr absl::Duration kBusySyncPauseMax = absl::Seconds(2);
// The first sync with a node opens a connection, which costs as much as ten calls. About so many
// are open at a time.
constexpr int kFirstSyncsAtOnce = 2;
constexpr absl::Duration kWatchedFor = absl::Seconds(15);
// Swim is told that a node lives at most this often.
constexpr absl::Duration kSwimNewsInterval = absl::Milliseconds(100);

// In [0, 1): a random number that differs for each node and time.
double InTurn(NodeId node, absl::Time now) {
  return CounterRng(node.low ^ static_cast<uint64_t>(absl::ToUnixNanos(now))).Unit();
}

}  // namespace

Membership::Membership(MembershipOptions options, absl::Time now)
    : options_(std::move(options)), next_seed_(now), stirred_at_(now) {
  for (const std::string& address : options_.seeds) AddSeed(now, address, /*is_found=*/false);
}

const Peer* Membership::Find(NodeId node) const { return PeerOf(node); }

Peer* Membership::PeerOf(NodeId node) const {
  const auto found = index_.find(node);
  return found == index_.end() ? nullptr : found->second;
}

absl::Duration SyncTimeout(absl::Duration sync_interval) {
  return std::max(kSyncTimeoutMin, 2 * sync_interval);
}

bool Membership::Learn(absl::Time now, const SyncMessage& message) {
  const Peer* known = Find(message.self.node_id);
  if (known != nullptr && known->info.session == message.self.session &&
      message.sequence <= known->sequence) {
    return false;
  }
  Speaks(now, message.self, {message.generation, now - message.uptime});
  if (Peer* sender = PeerOf(message.self.node_id)) sender->sequence = message.sequence;
  return true;
}

void Membership::Speaks(absl::Time now, const NodeInfo& sender, const Tenure& tenure) {
  LearnNode(now, sender, /*first_hand=*/true);
  Peer* peer = PeerOf(sender.node_id);
  if (peer == nullptr) return;
  Tenure& known = peer->tenure;
  known.started_at = tenure.started_at;
  if (tenure.generation <= known.generation + kGenerationLeapMax) {
    known.generation = std::max(known.generation, tenure.generation);
  }
}

void Membership::Moves(absl::Time now, const NodeInfo& node) {
  const Peer* peer = Find(node.node_id);
  if (peer == nullptr || peer->info.session != node.session) return;
  LearnNode(now, node, /*first_hand=*/true);
}

// Only a node itself may say that it has another session or address. What others tell is used for
// nodes that are new here.
void Membership::LearnNode(absl::Time now, const NodeInfo& info, bool first_hand) {
  if (info.node_id == options_.self.node_id) return;
  Peer* peer = PeerOf(info.node_id);
  if (peer == nullptr) {
    const bool is_full = peers_.size() + 1 >= options_.nodes_max;
    if (is_full && !(first_hand && MakeRoom())) return;
    peer = AddPeer(now, info);
  }
  if (!first_hand) return;
  // The answer to a sync with the former address could not be matched to the node.
  if (peer->info.control_address != info.control_address) EndSync(peer);
  if (peer->info.session != info.session) peer->sequence = 0;
  SetInfo(peer, info);
}

// REQUIRES: the node is not known.
Peer* Membership::AddPeer(absl::Time now, const NodeInfo& info) {
  Peer* peer = &peers_.emplace(info.node_id, Peer{}).first->second;
  index_.emplace(info.node_id, peer);
  by_address_.emplace(Hash64(info.control_address), info.node_id);
  peer->info = info;
  peer->next_sync = stirred_at_ = now;
  absl::Duration spread = Backlog() * peers_not_lost() / kFirstSyncsAtOnce;
  peer->excused_until = now + kFirstSilenceExcused + 4 * spread;
  if (is_large()) spread += SyncSpacing(options_.sync_interval, peers_not_lost());
  // All daemons learn of a new one at once, and each costs it a handshake.
  peer->next_sync += spread * InTurn(info.node_id, now);
  SetDue(peer);
  return peer;
}

void Membership::SetInfo(Peer* peer, const NodeInfo& info) {
  if (peer->info.control_address != info.control_address) {
    ForgetAddress(peer->info);
    by_address_.emplace(Hash64(info.control_address), info.node_id);
  }
  if (peer->info.session != info.session) peer->path_loss.reset();
  peer->info = info;
}

void Membership::ForgetAddress(const NodeInfo& info) {
  const auto [begin, end] = by_address_.equal_range(Hash64(info.control_address));
  by_address_.erase(std::find_if(
      begin, end, [&info](const auto& entry) { return entry.second == info.node_id; }));
}

// REQUIRES: the node is known.
void Membership::Erase(NodeId node) {
  const Peer& peer = *Find(node);
  ForgetAddress(peer.info);
  due_.erase({peer.due, peer.info.node_id});
  unheard_syncs_ -= peer.sync_unheard;
  answering_ -= peer.Answers();
  silent_ -= peer.silent();
  lost_ -= peer.is_lost;
  index_.erase(node);
  peers_.erase(node);
}

void Membership::SetSilence(Peer* peer, std::unique_ptr<Silence> silence) {
  SetLost(peer, false);
  answering_ -= peer->Answers();
  silent_ -= peer->silent();
  peer->silence = std::move(silence);
  silent_ += peer->silent();
  answering_ += peer->Answers();
}

void Membership::SetHeard(Peer* peer, absl::Time now) {
  answering_ -= peer->Answers();
  peer->heard_at = now;
  answering_ += peer->Answers();
}

std::vector<Peer*> Membership::At(absl::string_view address, NodeId only) {
  std::vector<Peer*> there;
  const auto [begin, end] = by_address_.equal_range(Hash64(address));
  for (auto entry = begin; entry != end; ++entry) {
    if (!only.IsZero() && entry->second != only) continue;
    Peer* peer = PeerOf(entry->second);
    if (peer->info.control_address == address) there.push_back(peer);
  }
  return there;
}

// A node that speaks for itself displaces one that only others have told of. Returns false when
// there is none.
bool Membership::MakeRoom() {
  const auto never_heard = std::find_if(peers_.begin(), peers_.end(), [](const auto& entry) {
    return entry.second.heard_at == absl::InfinitePast();
  });
  if (never_heard == peers_.end()) return false;
  displaced_.push_back(never_heard->second.info);
  Erase(never_heard->first);
  return true;
}

void Membership::MarkLeft(NodeId node, SessionId session, bool left) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->info.session != session) return;
  peer->left_session = left ? session : 0;
}

SignOfLife Membership::Heard(absl::Time now, NodeId node) {
  Peer* peer = PeerOf(node);
  return peer == nullptr ? SignOfLife{} : Heard(now, peer);
}

SignOfLife Membership::FrameCame(absl::Time now, NodeId node) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr) return {};
  SignOfLife sign = Heard(now, peer);
  peer->excused_until = absl::InfinitePast();
  if (peer->path_loss != nullptr) {
    sign.path_was_lost_for = now - peer->path_loss->since;
    peer->path_loss.reset();
  }
  return sign;
}

SignOfLife Membership::Heard(absl::Time now, Peer* peer) {
  SignOfLife sign;
  if (!peer->HasLeft()) {
    sign.ended_silence = peer->silent();
    SetHeard(peer, now);
    if (sign.ended_silence) SetSilence(peer, nullptr);
  }
  if (now >= peer->next_swim_news) {
    peer->next_swim_news = now + kSwimNewsInterval;
    sign.session = peer->info.session;
    sign.is_news_to_swim = true;
  }
  return sign;
}

bool Membership::MarkSilent(absl::Time now, NodeId node, absl::string_view reason) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->silent()) return false;
  const bool is_excused = IsExcused(now, *peer, now);
  SetSilence(peer, std::make_unique<Silence>(Silence{std::string(reason), now, is_excused}));
  ++nodes_lost_;
  stirred_at_ = now;
  return true;
}

bool Membership::EndExcuse(absl::Time now, NodeId node) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || !peer->silent() || peer->HasLeft()) return false;
  return !IsExcused(now, *peer, peer->silence->since) &&
         std::exchange(peer->silence->is_excused, false);
}

void Membership::Explain(NodeId node, absl::string_view reason) {
  Peer* peer = PeerOf(node);
  if (peer != nullptr && peer->silent()) peer->silence->reason = std::string(reason);
}

std::vector<NodeInfo> Membership::ForgetSilent(absl::Time now,
                                               absl::FunctionRef<bool(NodeId)> is_needed) {
  if (silent_ == 0 && displaced_.empty()) return {};
  std::vector<const Peer*> silent;
  for (const auto& [node, peer] : peers_) {
    if (peer.silent() && !is_needed(node)) silent.push_back(&peer);
  }
  std::stable_sort(silent.begin(), silent.end(), [](const Peer* a, const Peer* b) {
    return a->silence->since < b->silence->since;
  });
  std::vector<NodeInfo> forgotten = std::exchange(displaced_, {});
  std::erase_if(forgotten, [this](const NodeInfo& node) { return Find(node.node_id) != nullptr; });
  for (size_t k = 0; k < silent.size(); ++k) {
    const bool too_many = silent.size() - k > kSilentPeersMax;
    if (too_many || now - silent[k]->silence->since >= kSilentPeerKept) {
      forgotten.push_back(silent[k]->info);
    }
  }
  for (const NodeInfo& node : forgotten) {
    if (Find(node.node_id) != nullptr) Erase(node.node_id);
  }
  return forgotten;
}

std::vector<NodeId> Membership::SyncAnswered(absl::Time now, absl::string_view address,
                                             const NodeInfo& from, NodeId called) {
  std::vector<NodeId> displaced;
  for (Seed& seed : seeds_) {
    if (seed.address != address) continue;
    seed.open = false;
    seed.node = from.node_id;
    seed.answered_at = now;
    seed.next_try = now + options_.sync_interval;
    WakeForSeed(now, seed);
  }
  for (Peer* peer : At(address, called)) {
    // The answer of a silent node has waited for the node to wake up, not for the network.
    if (peer->sync_open && !peer->silent()) {
      peer->round_trip.Add(now - peer->synced_at);
      usual_round_trip_.Add(now - peer->synced_at);
    }
    peer->sync_is_unanswered = false;
    EndSync(peer);
    if (peer->info.node_id == from.node_id) {
      if (!IsSwamped()) peer->excused_until = absl::InfinitePast();
    } else {
      displaced.push_back(peer->info.node_id);
    }
  }
  return displaced;
}

std::vector<NodeId> Membership::SyncFailed(absl::Time now, absl::string_view address,
                                           NodeId called) {
  std::vector<NodeId> unheard;
  for (Seed& seed : seeds_) {
    if (seed.address != address) continue;
    seed.open = false;
    seed.next_try = now + options_.sync_interval;
    WakeForSeed(now, seed);
  }
  for (Peer* peer : At(address, called)) {
    if (!peer->sync_open) continue;
    EndSync(peer);
    peer->sync_has_failed = true;
    // The backlog has grown since this sync got its timeout, so the next one decides.
    const absl::Duration waited = now - peer->synced_at;
    const bool was_hasty =
        waited >= kSyncTimeoutMin && 2 * waited < CallTimeout(peer->info.node_id);
    if (was_hasty && IsSwamped()) continue;
    if (peer->heard_at <= peer->synced_at) unheard.push_back(peer->info.node_id);
  }
  return unheard;
}

void Membership::ProbeEnded(NodeId node) {
  if (Peer* peer = PeerOf(node)) peer->probe_open = false;
}

bool Membership::ProbeFailed(NodeId node) {
  ProbeEnded(node);
  const Peer* peer = Find(node);
  return peer != nullptr && peer->heard_at <= peer->probed_at;
}

void Membership::ProbeNow(absl::Time now, NodeId node, absl::Duration timeout, Actions* actions,
                          bool follows_loss) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr || peer->probe_open) return;
  peer->probe_open = true;
  peer->probed_at = now;
  actions->push_back(
      Probe{node, peer->info.control_address, std::max(timeout, CallTimeout(node)), follows_loss});
}

bool Membership::SyncSoon(absl::Time now, absl::FunctionRef<std::set<NodeId>()> concerned) {
  stirred_at_ = now;
  size_t told = 0;
  const auto tell = [&](Peer* peer) {
    SyncPeerBy(now, peer);
    told += peer->silent() ? 0 : 1;
  };
  if (is_large()) {
    for (NodeId node : concerned()) {
      if (Peer* peer = PeerOf(node)) tell(peer);
    }
  } else {
    for (auto& [node, peer] : peers_) tell(&peer);
  }
  return told >= kCrowdPeersMin && told == peers_not_lost();
}

void Membership::Watch(absl::Time now) {
  if (now < std::exchange(watched_until_, now + kWatchedFor)) return;
  const absl::Duration spacing = SyncSpacing(options_.sync_interval, answering_) / 2;
  for (auto& [node, peer] : peers_) SyncPeerBy(now + spacing * InTurn(node, now), &peer);
}

void Membership::SyncAgain(absl::Time now, NodeId node) {
  Peer* peer = PeerOf(node);
  if (peer == nullptr) return;
  SyncPeerBy(std::max(now, peer->synced_at + options_.sync_interval), peer);
}

void Membership::Follow(absl::Time now, const NodeInfo& node, bool in_turn, Actions* actions) {
  Peer* known = PeerOf(node.node_id);
  if (known == nullptr || !is_large()) return;
  const double turn = in_turn ? InTurn(options_.self.node_id, now) : 0;
  const absl::Time time = now + turn * FollowSpread(options_.sync_interval, peers_not_lost());
  if (known->info.session == node.session) return SyncPeerBy(time, known);
  // Usually this is the node's former process.
  const std::vector<Peer*> there = At(node.control_address, node.node_id);
  for (Peer* peer : there) SyncPeerBy(time, peer);
  if (!there.empty()) return;
  actions->push_back(Sync{node.control_address, SyncTimeout(options_.sync_interval), node.node_id});
}

// Moves the next sync forward to `time`.
void Membership::SyncPeerBy(absl::Time time, Peer* peer) {
  if (peer->silent()) return;
  peer->next_sync =
      std::min(peer->next_sync, std::max(time, peer->synced_at + kNewsInterval + 2 * Backlog()));
  SetDue(peer);
}

// The next sync waits for the end of an open one, even if it is due before.
void Membership::SetDue(Peer* peer) {
  const NodeId node = peer->info.node_id;
  due_.erase({peer->due, node});
  const bool waits = peer->sync_open || peer->is_lost;
  peer->due = waits ? absl::InfiniteFuture() : peer->next_sync;
  if (!waits) due_.emplace(peer->due, node);
}

// False: the peer's first sync must wait, and is due again then.
bool Membership::TakeTurnToConnect(absl::Time now, Peer* peer) {
  if (peer->sync_has_begun) return true;
  if (now < next_first_sync_) {
    peer->next_sync = next_first_sync_;
    SetDue(peer);
    return false;
  }
  next_first_sync_ =
      now + std::min(usual_round_trip_.mean(), usual_round_trip_.latest()) / kFirstSyncsAtOnce;
  return true;
}

void Membership::BeginSync(absl::Time now, Peer* peer, Actions* actions) {
  const absl::Duration timeout =
      std::max(SyncTimeout(options_.sync_interval), CallTimeout(peer->info.node_id));
  peer->sync_open = peer->sync_is_unanswered = peer->sync_has_begun = true;
  peer->sync_unheard = !peer->Answers();
  unheard_syncs_ += peer->sync_unheard;
  peer->synced_at = now;
  SetDue(peer);
  actions->push_back(Sync{peer->info.control_address, timeout, peer->info.node_id});
}

void Membership::EndSync(Peer* peer) {
  peer->sync_open = false;
  unheard_syncs_ -= peer->sync_unheard;
  peer->sync_unheard = false;
  SetDue(peer);
}

void Membership::Tick(absl::Time now, Actions* actions) {
  if (now < next_deadline()) return;
  const absl::Duration spacing = RoutineSpacing(now);
  const absl::Duration in_queues =
      std::max(Backlog(), std::min(kBacklogsBetweenSyncs * Backlog(), kBusySyncPauseMax)) *
      answering_;
  const bool many = spacing + in_queues > options_.sync_interval;
  std::vector<Peer*> due;
  for (auto next = due_.begin(); next != due_.end() && next->first <= now; ++next) {
    due.push_back(PeerOf(next->second));
  }
  std::vector<Peer*> unheard;
  for (Peer* peer : due) {
    if (!TakeTurnToConnect(now, peer)) continue;
    peer->next_sync = now + options_.sync_interval;
    if (peer->Answers()) {
      // The random part spreads the syncs of a large mesh.
      const double turn = InTurn(peer->info.node_id, now);
      if (many) peer->next_sync = now + spacing * (0.5 + turn) + 2 * turn * in_queues;
      BeginSync(now, peer, actions);
    } else {
      SetDue(peer);
      unheard.push_back(peer);
    }
  }
  // They take turns: the peer that was tried longest ago comes first.
  const size_t room = kUnheardSyncsMax - std::min(kUnheardSyncsMax, unheard_syncs_);
  std::stable_sort(unheard.begin(), unheard.end(),
                   [](const Peer* a, const Peer* b) { return a->synced_at < b->synced_at; });
  if (unheard.size() > room) unheard.resize(room);
  for (Peer* peer : unheard) BeginSync(now, peer, actions);
  if (now >= next_seed_) AskSeeds(now, actions);
}

absl::Time Membership::next_deadline() const {
  return due_.empty() ? next_seed_ : std::min(next_seed_, due_.begin()->first);
}

void Membership::WakeForSeed(absl::Time now, const Seed& seed) {
  if (!seed.open) next_seed_ = std::min(next_seed_, std::max(now, seed.next_try));
}

}  // namespace weightmesh
