// The all-gather of --ddp collectives, and its agreement when a machine dies in the middle
// (all_gathers.h). Nothing is ever requested: each member's status lists the gathers that it waits
// for, and the others send the values, skips and decisions that it needs.
#include "daemon/core/collective/all_gathers.h"

#include <algorithm>
#include <utility>

#include "proto/invariant.h"

namespace weightmesh::collective {
namespace {

// Old results are kept for a machine that was cut off and must catch up. The newest few stay
// whatever their size, and the others within these limits on the daemon's memory.
constexpr size_t kGathersKeptMin = 4;
constexpr size_t kGathersKeptMax = 256;
constexpr uint64_t kKeptBytesMax = 32 << 20;

const Wait* FindWait(const MemberStatus& status, const Key& key) {
  const auto found = std::ranges::find(status.waits, key, &Wait::key);
  return found == status.waits.end() ? nullptr : &*found;
}

}  // namespace

AllGathers::Gather& AllGathers::Open(const Key& key) {
  const auto [entry, is_new] = gathers_.try_emplace(key);
  if (is_new) {
    by_age_[entry->second.age = ++last_age_] = key;
    ForgetOld();
    WEIGHTMESH_INVARIANT(gathers_.size() == by_age_.size());
  }
  return entry->second;
}

void AllGathers::ForgetOld() {
  for (auto old = by_age_.begin(); old->first + kGathersKeptMin <= last_age_;) {
    if (gathers_.size() <= kGathersKeptMax && bytes_ <= kKeptBytesMax) return;
    const Key key = old->second;
    const auto waits = [&](const auto& each) {
      return FindWait(each.second->status, key) != nullptr;
    };
    // The agent may be in an average, and fetch the result of its next collective afterwards.
    if (key == Key{own_.position.count} || FindWait(own_, key) != nullptr ||
        std::ranges::any_of(membership_.ranked(), waits)) {
      ++old;
      continue;
    }
    bytes_ -= gathers_.extract(key).mapped().bytes;
    old = by_age_.erase(old);
  }
}

void AllGathers::Clear() {
  own_.waits.clear();
  gathers_.clear();
  by_age_.clear();
  bytes_ = 0;
}

void AllGathers::Store(const Piece& piece) {
  Gather& gather = Open(piece.key);
  const size_t bytes = piece.bytes->size();
  if (piece.node_rank >= own_.position.machines || gather.bytes + bytes > kGatherBytesMax) return;
  PartialValue& part =
      gather.parts.try_emplace(piece.node_rank, PartialValue{piece.value_bytes, {}}).first->second;
  if (part.bytes != piece.value_bytes || !part.pieces.emplace(piece.index, piece.bytes).second)
    return;
  gather.bytes += bytes;
  bytes_ += bytes;
  if (part.pieces.size() == PiecesOf(part.bytes)) gather.whole.insert(piece.node_rank);
}

void AllGathers::Contribute(const Key& key, std::string_view value) {
  Gather& gather = Open(key);
  if (gather.result.has_value() || FindWait(own_, key) != nullptr) return;
  own_.waits.push_back({key, own_.position.passed_barrier});
  sender_->Announce(/*is_urgent=*/true);
  if (gather.own != Part::kOwed) return;
  gather.own = Part::kGiven;
  const auto bytes = static_cast<uint32_t>(value.size());
  for (uint32_t k = 0; k < PiecesOf(bytes); ++k) {
    Store(
        {key, static_cast<uint32_t>(own_.position.node_rank), bytes, k,
         std::make_shared<const std::string>(value.substr(size_t{k} * kPieceBytes, kPieceBytes))});
  }
}

void AllGathers::Take(const RemoteMember& from, const Note& note) {
  if (const auto* piece = std::get_if<Piece>(&note)) Store(*piece);
  if (const auto* skip = std::get_if<Skip>(&note))
    Open(skip->key).skippers.insert(from.position().id);
  if (const auto* decision = std::get_if<Decision>(&note)) {
    Open(decision->key).decisions[from.position().id] = decision->node_ranks;
  }
}

void AllGathers::Advance(absl::FunctionRef<bool(const Wait&)> skips,
                         absl::FunctionRef<bool(const Key&)> must_wait_for_all) {
  for (Wait& wait : own_.waits) {
    Gather& gather = Open(wait.key);
    for (const auto& [node_rank, other] : membership_.ranked())
      SendOwnPart(wait.key, gather, *other);
    Decide(wait, gather, must_wait_for_all(wait.key));
  }
  // This needs no announcement. A peer that still sees the old wait sends nothing twice.
  std::erase_if(own_.waits, [this](const Wait& wait) { return Open(wait.key).result.has_value(); });
  for (const auto& [node_rank, other] : membership_.ranked()) {
    for (const Wait& wait : other->status.waits) {
      Gather& gather = Open(wait.key);
      if (gather.own == Part::kOwed && skips(wait)) gather.own = Part::kSkipped;
      Serve(wait, gather, *other);
    }
  }
}

void AllGathers::Decide(Wait& wait, Gather& gather, bool must_wait_for_all) {
  WEIGHTMESH_INVARIANT(!gather.result.has_value());
  if (AdoptDecision(wait, gather)) return;
  const bool has_all = wait.arbiter == kNone && gather.decisions.empty() &&
                       gather.whole.size() == own_.position.machines;
  if (!has_all) {
    if (must_wait_for_all || !ChooseArbiter(wait, gather) || AdoptDecision(wait, gather)) return;
    if (wait.arbiter != own_.position.node_rank) return;
    for (const auto& [node_rank, other] : membership_.ranked()) {
      const Wait* const theirs = FindWait(other->status, wait.key);
      if (gather.Votes(*other) && (theirs == nullptr || theirs->arbiter != wait.arbiter)) return;
    }
  }
  gather.result.emplace(gather.whole.begin(), gather.whole.end());
}

bool AllGathers::ChooseArbiter(Wait& wait, const Gather& gather) {
  if (!membership_.expected().empty()) return false;
  uint64_t arbiter = gather.own == Part::kGiven ? own_.position.node_rank : kNone;
  for (const auto& [node_rank, other] : membership_.ranked()) {
    if (Lacks(wait.key, *other)) return false;
    if (gather.Votes(*other)) arbiter = std::min<uint64_t>(arbiter, node_rank);
  }
  if (arbiter == kNone) arbiter = own_.position.node_rank;
  if (std::exchange(wait.arbiter, arbiter) == arbiter) return true;
  wait.lacks.clear();
  for (uint32_t node_rank = 0; node_rank < own_.position.machines; ++node_rank) {
    if (!gather.whole.contains(node_rank)) wait.lacks.push_back(node_rank);
  }
  sender_->Announce(/*is_urgent=*/true);
  return true;
}

bool AllGathers::AdoptDecision(const Wait& wait, Gather& gather) const {
  const bool is_free = wait.arbiter == kNone || wait.arbiter == own_.position.node_rank;
  for (const auto& [node_rank, other] : membership_.ranked()) {
    const auto decision = gather.decisions.find(other->position().id);
    if (decision == gather.decisions.end() || !(is_free || node_rank == wait.arbiter)) continue;
    if (!std::ranges::includes(gather.whole, decision->second)) continue;
    gather.result = decision->second;
    return true;
  }
  return false;
}

AllGathers::SentState& AllGathers::SendOwnPart(const Key& key, Gather& gather,
                                               const RemoteMember& other) {
  SentState& sent = gather.sent[other.position().id];
  if (sent.epoch != other.epoch) sent = {other.epoch};
  if (gather.own == Part::kOwed || std::exchange(sent.own_part, true)) return sent;
  if (gather.own == Part::kSkipped) {
    sender_->Post(other.address(), Skip{key});
  } else {
    SendValue(key, gather, own_.position.node_rank, other);
  }
  return sent;
}

// Sends a waiting member this one's part. An arbiter also sends its decision, and relays the values
// that the member lacks.
void AllGathers::Serve(const Wait& wait, Gather& gather, const RemoteMember& other) {
  SentState& sent = SendOwnPart(wait.key, gather, other);
  if (!gather.result.has_value()) return;
  const auto counts = [&](uint64_t node_rank) {
    return std::ranges::binary_search(*gather.result, node_rank);
  };
  const bool is_asked =
      wait.arbiter == own_.position.node_rank || wait.arbiter == other.position().node_rank;
  if ((is_asked || !counts(other.position().node_rank)) && !std::exchange(sent.decision, true)) {
    sender_->Post(other.address(), Decision{wait.key, *gather.result});
  }
  if (!is_asked || std::exchange(sent.relayed, true)) return;
  for (const uint32_t node_rank : wait.lacks) {
    if (counts(node_rank)) SendValue(wait.key, gather, node_rank, other);
  }
}

void AllGathers::SendValue(const Key& key, const Gather& gather, uint32_t node_rank,
                           const RemoteMember& to) {
  const auto part = gather.parts.find(node_rank);
  if (part == gather.parts.end()) return;
  for (const auto& [index, bytes] : part->second.pieces) {
    sender_->Post(to.address(), Piece{key, node_rank, part->second.bytes, index, bytes});
  }
}

bool AllGathers::Owes(const Key& key) const {
  const auto found = gathers_.find(key);
  return found == gathers_.end() || found->second.own == Part::kOwed;
}

bool AllGathers::Lacks(const Key& key, const RemoteMember& other) const {
  const auto found = gathers_.find(key);
  return found == gathers_.end() || !(found->second.whole.contains(other.position().node_rank) ||
                                      found->second.skippers.contains(other.position().id));
}

std::optional<std::map<uint32_t, std::string>> AllGathers::Result(const Key& key) const {
  const auto found = gathers_.find(key);
  if (found == gathers_.end() || !found->second.result.has_value()) return std::nullopt;
  WEIGHTMESH_INVARIANT(std::ranges::includes(found->second.whole, *found->second.result));
  std::map<uint32_t, std::string> values;
  for (const uint32_t node_rank : *found->second.result) {
    std::string& value = values[node_rank];
    for (const auto& [index, bytes] : found->second.parts.at(node_rank).pieces) value += *bytes;
  }
  return values;
}

}  // namespace weightmesh::collective
