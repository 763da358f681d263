// The all-gather between the machines (*members*) of `weightmesh run --ddp`. It ends even if a
// machine dies in the middle, and the survivors must then agree on whose values count.
//
// Nothing is ever requested. Each member's status lists the gathers that it *waits* for, and the
// others send what it needs:
//
// 1. Every member sends its value, in pieces, or a *skip* if it will never contribute.
// 2. A member that has the values of all machines has the result. That is the normal case.
// 3. If only the values of absent machines or skippers are missing, the member names an *arbiter*
//    in its status: the lowest present node rank that has contributed.
// 4. The arbiter adopts a result that another member already has. Otherwise it decides on the
//    values that it holds, once all contributors have named it.
// 5. It sends that *decision* to the others, with the values that they lack.
//
// The owner calls Contribute when its script begins a gather, Take for each message, Advance after
// every event, and Result until that has a value. The state is:
//
// - own_: this member's status. sender_->Announce sends it to all, and Post sends a note to one.
// - membership_: ranked() has the other members that are present, by node rank. expected() has the
//   ranks that are known to be taken, but whose machines have not been heard from yet.
// - gathers_: a Gather for each key. `own` says whether this member still owes its value, has given
//   it or has skipped. `whole` has the node ranks whose values are complete here, and `result`
//   those that count. `skippers` and `decisions` record the others' notes, by member id.
// - by_age_: the same keys, numbered in the order of their creation up to last_age_.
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

// Finds or creates the gather.
AllGathers::Gather& AllGathers::Open(const Key& key) {
  const auto [entry, is_new] = gathers_.try_emplace(key);
  if (is_new) {
    entry->second.age = ++last_age_;
    by_age_[last_age_] = key;
    ForgetOld();
    WEIGHTMESH_INVARIANT(gathers_.size() == by_age_.size());
  }
  return entry->second;
}

// Drops the oldest gathers while there are too many, except the newest kGathersKeptMin and those
// that somebody still needs.
void AllGathers::ForgetOld() {
  for (auto old = by_age_.begin(); old->first + kGathersKeptMin <= last_age_;) {
    if (gathers_.size() <= kGathersKeptMax && bytes_ <= kKeptBytesMax) return;
    const Key key = old->second;
    const auto waits = [&](const auto& each) {
      return FindWait(each.second->status, key) != nullptr;
    };
    // The gather of the script's next collective stays, too. The script may be busy averaging
    // weights, and fetch that result afterwards.
    const bool is_next_collective = key == Key{own_.position.count};
    if (is_next_collective || FindWait(own_, key) != nullptr ||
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

// Keeps a piece of some member's value. Pieces that are repeated, inconsistent or beyond the size
// limit are ignored.
void AllGathers::Store(const Piece& piece) {
  Gather& gather = Open(piece.key);
  const size_t bytes = piece.bytes->size();
  if (piece.node_rank >= own_.position.machines || gather.bytes + bytes > kGatherBytesMax) return;
  PartialValue& part =
      gather.parts.try_emplace(piece.node_rank, PartialValue{piece.value_bytes, {}}).first->second;
  if (part.bytes != piece.value_bytes) return;
  const bool is_new = part.pieces.emplace(piece.index, piece.bytes).second;
  if (!is_new) return;
  gather.bytes += bytes;
  bytes_ += bytes;
  if (part.pieces.size() == PiecesOf(part.bytes)) gather.whole.insert(piece.node_rank);
}

void AllGathers::Contribute(const Key& key, std::string_view value) {
  Gather& gather = Open(key);
  // The agent repeats a request after an interruption, so the gather may be decided or awaited
  // already.
  if (gather.result.has_value() || FindWait(own_, key) != nullptr) return;
  // passed_barrier says how far this member has trained. A machine that has joined the training
  // later sees from it that it must skip this gather.
  own_.waits.push_back({key, own_.position.passed_barrier});
  sender_->Announce(/*is_urgent=*/true);
  if (gather.own != Part::kOwed) return;  // after a skip it only waits for the others' values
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

// First works on the gathers that this member waits for, and then serves those of the others.
// `skips` tells whether this member will never contribute to a gather. `must_wait_for_all` forbids
// going on without an absent machine, as at the job's start.
void AllGathers::Advance(absl::FunctionRef<bool(const Wait&)> skips,
                         absl::FunctionRef<bool(const Key&)> must_wait_for_all) {
  for (Wait& wait : own_.waits) {
    Gather& gather = Open(wait.key);
    for (const auto& [node_rank, other] : membership_.ranked())
      SendOwnPart(wait.key, gather, *other);
    Decide(wait, gather, must_wait_for_all(wait.key));
  }
  // The end of a wait is not announced. A peer that still sees it has already sent everything, and
  // sends nothing twice.
  std::erase_if(own_.waits, [this](const Wait& wait) { return Open(wait.key).result.has_value(); });
  for (const auto& [node_rank, other] : membership_.ranked()) {
    for (const Wait& wait : other->status.waits) {
      Gather& gather = Open(wait.key);
      if (gather.own == Part::kOwed && skips(wait)) gather.own = Part::kSkipped;
      Serve(wait, gather, *other);
    }
  }
}

// Sets the gather's result if it is known by now (steps 2 to 4 above).
void AllGathers::Decide(Wait& wait, Gather& gather, bool must_wait_for_all) {
  WEIGHTMESH_INVARIANT(!gather.result.has_value());
  if (AdoptDecision(wait, gather)) return;
  // Having all values settles it only if no arbiter is involved. Otherwise the others may already
  // have agreed on fewer values.
  const bool has_all = wait.arbiter == kNone && gather.decisions.empty() &&
                       gather.whole.size() == own_.position.machines;
  if (!has_all) {
    if (must_wait_for_all || !ChooseArbiter(wait, gather)) return;
    if (AdoptDecision(wait, gather)) return;  // a new arbiter may make another decision valid
    if (wait.arbiter != own_.position.node_rank) return;
    // This member is the arbiter. A contributor that has not named it may still reach a result of
    // its own, so it waits for all of them.
    for (const auto& [node_rank, other] : membership_.ranked()) {
      const Wait* const theirs = FindWait(other->status, wait.key);
      const bool has_named_this = theirs != nullptr && theirs->arbiter == wait.arbiter;
      if (gather.HasContributed(*other) && !has_named_this) return;
    }
  }
  gather.result.emplace(gather.whole.begin(), gather.whole.end());
}

// Names the arbiter in `wait`, and lists there the values that this member lacks. Returns false if
// it is too early, because a present or expected member has yet to contribute or skip.
bool AllGathers::ChooseArbiter(Wait& wait, const Gather& gather) {
  if (!membership_.expected().empty()) return false;
  uint64_t arbiter = gather.own == Part::kGiven ? own_.position.node_rank : kNone;
  for (const auto& [node_rank, other] : membership_.ranked()) {
    if (Lacks(wait.key, *other)) return false;
    if (gather.HasContributed(*other)) arbiter = std::min<uint64_t>(arbiter, node_rank);
  }
  if (arbiter == kNone) arbiter = own_.position.node_rank;  // nobody present has contributed
  if (wait.arbiter == arbiter) return true;
  wait.arbiter = arbiter;
  wait.lacks.clear();
  for (uint32_t node_rank = 0; node_rank < own_.position.machines; ++node_rank) {
    if (!gather.whole.contains(node_rank)) wait.lacks.push_back(node_rank);
  }
  sender_->Announce(/*is_urgent=*/true);
  return true;
}

// Takes over a result that another member has sent, provided that all its values are here. A member
// that has named another one as its arbiter accepts only that one's result.
bool AllGathers::AdoptDecision(const Wait& wait, Gather& gather) const {
  const bool accepts_any = wait.arbiter == kNone || wait.arbiter == own_.position.node_rank;
  for (const auto& [node_rank, other] : membership_.ranked()) {
    const auto decision = gather.decisions.find(other->position().id);
    if (decision == gather.decisions.end()) continue;
    if (!accepts_any && node_rank != wait.arbiter) continue;
    if (!std::ranges::includes(gather.whole, decision->second)) continue;
    gather.result = decision->second;
    return true;
  }
  return false;
}

// Sends this member's value or skip to `other`, once. Returns the record of what `other` was sent.
// Its `epoch` changes whenever it may have missed messages, and everything is then sent again.
AllGathers::SentState& AllGathers::SendOwnPart(const Key& key, Gather& gather,
                                               const RemoteMember& other) {
  SentState& sent = gather.sent[other.position().id];
  if (sent.epoch != other.epoch) sent = {.epoch = other.epoch};
  if (gather.own == Part::kOwed || sent.own_part) return sent;
  sent.own_part = true;
  if (gather.own == Part::kSkipped) {
    sender_->Post(other.address(), Skip{key});
  } else {
    SendValue(key, gather, own_.position.node_rank, other);
  }
  return sent;
}

// Sends a waiting member this one's value or skip. If this member has the result, it may also send
// that, and relay the values that the other one lacks.
void AllGathers::Serve(const Wait& wait, Gather& gather, const RemoteMember& other) {
  SentState& sent = SendOwnPart(wait.key, gather, other);
  if (!gather.result.has_value()) return;
  const auto counts = [&](uint64_t node_rank) {
    return std::ranges::binary_search(*gather.result, node_rank);
  };
  // An arbiter supplies its result to the others, and they supply theirs to a waiting arbiter.
  const bool must_supply =
      wait.arbiter == own_.position.node_rank || wait.arbiter == other.position().node_rank;
  // A member whose own value does not count could not reach this result by itself.
  const bool needs_decision = must_supply || !counts(other.position().node_rank);
  if (needs_decision && !sent.decision) {
    sent.decision = true;
    sender_->Post(other.address(), Decision{wait.key, *gather.result});
  }
  if (!must_supply || sent.relayed) return;
  sent.relayed = true;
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

// Whether this member has neither contributed nor skipped.
bool AllGathers::Owes(const Key& key) const {
  const auto found = gathers_.find(key);
  return found == gathers_.end() || found->second.own == Part::kOwed;
}

// Whether neither a complete value nor a skip has come from `other`.
bool AllGathers::Lacks(const Key& key, const RemoteMember& other) const {
  const auto found = gathers_.find(key);
  return found == gathers_.end() || !(found->second.whole.contains(other.position().node_rank) ||
                                      found->second.skippers.contains(other.position().id));
}

// The values that count, by node rank, or nothing while the gather is undecided.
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
