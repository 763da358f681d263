// Values, skips and verdicts are sent for the waits that a status shows, so none is ever asked for.
#include "daemon/core/collective/gathers.h"

#include <algorithm>
#include <utility>

namespace weightmesh::collective {
namespace {

// Old results serve a machine that was cut off. The newest ones are kept whatever their size.
constexpr size_t kGathersKeptMin = 4;
constexpr size_t kGathersKeptMax = 256;
constexpr uint64_t kKeptBytesMax = 32 << 20;

const Wait* FindWait(const SeatStatus& status, const Key& key) {
  const auto found = std::ranges::find(status.waits, key, &Wait::key);
  return found == status.waits.end() ? nullptr : &*found;
}

}  // namespace

Gathers::Gather& Gathers::Open(const Key& key) {
  const auto [entry, is_new] = gathers_.try_emplace(key);
  if (is_new) {
    by_age_[entry->second.age = ++last_age_] = key;
    ForgetOld();
  }
  return entry->second;
}

void Gathers::ForgetOld() {
  for (auto old = by_age_.begin(); old->first + kGathersKeptMin <= last_age_;) {
    if (gathers_.size() <= kGathersKeptMax && bytes_ <= kKeptBytesMax) return;
    const Key key = old->second;
    const auto waits = [&](const auto& each) {
      return FindWait(each.second->status, key) != nullptr;
    };
    // The agent may be in a meeting, and fetch the result of its next collective afterwards.
    if (key == Key{own_.place.count} || FindWait(own_, key) != nullptr ||
        std::ranges::any_of(roster_.seated(), waits)) {
      ++old;
      continue;
    }
    bytes_ -= gathers_.extract(key).mapped().bytes;
    old = by_age_.erase(old);
  }
}

void Gathers::Clear() {
  own_.waits.clear();
  gathers_.clear();
  by_age_.clear();
  bytes_ = 0;
}

void Gathers::Store(const Piece& piece) {
  Gather& gather = Open(piece.key);
  const size_t bytes = piece.bytes->size();
  if (piece.seat >= own_.place.machines || gather.bytes + bytes > kGatherBytesMax) return;
  Cell& cell = gather.cells.try_emplace(piece.seat, Cell{piece.value_bytes, {}}).first->second;
  if (cell.bytes != piece.value_bytes || !cell.pieces.emplace(piece.index, piece.bytes).second)
    return;
  gather.bytes += bytes;
  bytes_ += bytes;
  if (cell.pieces.size() == PiecesOf(cell.bytes)) gather.whole.insert(piece.seat);
}

void Gathers::Give(const Key& key, std::string_view value) {
  Gather& gather = Open(key);
  if (gather.result.has_value() || FindWait(own_, key) != nullptr) return;
  own_.waits.push_back({key, own_.place.passed_gate});
  courier_->Announce(/*is_urgent=*/true);
  if (gather.own != Part::kOwed) return;
  gather.own = Part::kGiven;
  const auto bytes = static_cast<uint32_t>(value.size());
  for (uint32_t k = 0; k < PiecesOf(bytes); ++k) {
    Store(
        {key, static_cast<uint32_t>(own_.place.seat), bytes, k,
         std::make_shared<const std::string>(value.substr(size_t{k} * kPieceBytes, kPieceBytes))});
  }
}

void Gathers::Take(const Other& from, const Note& note) {
  if (const auto* piece = std::get_if<Piece>(&note)) Store(*piece);
  if (const auto* skip = std::get_if<Skip>(&note)) Open(skip->key).skippers.insert(from.place().id);
  if (const auto* verdict = std::get_if<Verdict>(&note)) {
    Open(verdict->key).verdicts[from.place().id] = verdict->seats;
  }
}

void Gathers::Advance(absl::FunctionRef<bool(const Wait&)> skips,
                      absl::FunctionRef<bool(const Key&)> insists) {
  for (Wait& wait : own_.waits) {
    Gather& gather = Open(wait.key);
    for (const auto& [seat, other] : roster_.seated()) TellOwnPart(wait.key, gather, *other);
    Decide(wait, gather, insists(wait.key));
  }
  // The next status tells that soon enough: an outdated wait is sent nothing twice.
  std::erase_if(own_.waits, [this](const Wait& wait) { return Open(wait.key).result.has_value(); });
  for (const auto& [seat, other] : roster_.seated()) {
    for (const Wait& wait : other->status.waits) {
      Gather& gather = Open(wait.key);
      if (gather.own == Part::kOwed && skips(wait)) gather.own = Part::kSkipped;
      Serve(wait, gather, *other);
    }
  }
}

void Gathers::Decide(Wait& wait, Gather& gather, bool insists) {
  if (AdoptVerdict(wait, gather)) return;
  const bool has_all = wait.arbiter == kNone && gather.verdicts.empty() &&
                       gather.whole.size() == own_.place.machines;
  if (!has_all) {
    if (insists || !NameArbiter(wait, gather) || AdoptVerdict(wait, gather)) return;
    if (wait.arbiter != own_.place.seat) return;
    for (const auto& [seat, other] : roster_.seated()) {
      const Wait* const theirs = FindWait(other->status, wait.key);
      if (gather.Votes(*other) && (theirs == nullptr || theirs->arbiter != wait.arbiter)) return;
    }
  }
  gather.result.emplace(gather.whole.begin(), gather.whole.end());
}

bool Gathers::NameArbiter(Wait& wait, const Gather& gather) {
  if (!roster_.expected().empty()) return false;
  uint64_t arbiter = gather.own == Part::kGiven ? own_.place.seat : kNone;
  for (const auto& [seat, other] : roster_.seated()) {
    if (Lacks(wait.key, *other)) return false;
    if (gather.Votes(*other)) arbiter = std::min<uint64_t>(arbiter, seat);
  }
  if (arbiter == kNone) arbiter = own_.place.seat;
  if (std::exchange(wait.arbiter, arbiter) == arbiter) return true;
  wait.lacks.clear();
  for (uint32_t seat = 0; seat < own_.place.machines; ++seat) {
    if (!gather.whole.contains(seat)) wait.lacks.push_back(seat);
  }
  courier_->Announce(/*is_urgent=*/true);
  return true;
}

bool Gathers::AdoptVerdict(const Wait& wait, Gather& gather) const {
  const bool is_free = wait.arbiter == kNone || wait.arbiter == own_.place.seat;
  for (const auto& [seat, other] : roster_.seated()) {
    const auto verdict = gather.verdicts.find(other->place().id);
    if (verdict == gather.verdicts.end() || !(is_free || seat == wait.arbiter)) continue;
    if (!std::ranges::includes(gather.whole, verdict->second)) continue;
    gather.result = verdict->second;
    return true;
  }
  return false;
}

Gathers::Told& Gathers::TellOwnPart(const Key& key, Gather& gather, const Other& other) {
  Told& told = gather.told[other.place().id];
  if (told.epoch != other.epoch) told = {other.epoch};
  if (gather.own == Part::kOwed || std::exchange(told.own_part, true)) return told;
  if (gather.own == Part::kSkipped) {
    courier_->Post(other.address(), Skip{key});
  } else {
    SendCell(key, gather, own_.place.seat, other);
  }
  return told;
}

void Gathers::Serve(const Wait& wait, Gather& gather, const Other& other) {
  Told& told = TellOwnPart(wait.key, gather, other);
  if (!gather.result.has_value()) return;
  const auto counts = [&](uint64_t seat) {
    return std::ranges::binary_search(*gather.result, seat);
  };
  const bool is_asked = wait.arbiter == own_.place.seat || wait.arbiter == other.place().seat;
  if ((is_asked || !counts(other.place().seat)) && !std::exchange(told.verdict, true)) {
    courier_->Post(other.address(), Verdict{wait.key, *gather.result});
  }
  if (!is_asked || std::exchange(told.relayed, true)) return;
  for (const uint32_t seat : wait.lacks) {
    if (counts(seat)) SendCell(wait.key, gather, seat, other);
  }
}

void Gathers::SendCell(const Key& key, const Gather& gather, uint32_t seat, const Other& to) {
  const auto cell = gather.cells.find(seat);
  if (cell == gather.cells.end()) return;
  for (const auto& [index, bytes] : cell->second.pieces) {
    courier_->Post(to.address(), Piece{key, seat, cell->second.bytes, index, bytes});
  }
}

bool Gathers::Owes(const Key& key) const {
  const auto found = gathers_.find(key);
  return found == gathers_.end() || found->second.own == Part::kOwed;
}

bool Gathers::Lacks(const Key& key, const Other& other) const {
  const auto found = gathers_.find(key);
  return found == gathers_.end() || !(found->second.whole.contains(other.place().seat) ||
                                      found->second.skippers.contains(other.place().id));
}

std::optional<std::map<uint32_t, std::string>> Gathers::Result(const Key& key) const {
  const auto found = gathers_.find(key);
  if (found == gathers_.end() || !found->second.result.has_value()) return std::nullopt;
  std::map<uint32_t, std::string> values;
  for (const uint32_t seat : *found->second.result) {
    std::string& value = values[seat];
    for (const auto& [index, bytes] : found->second.cells.at(seat).pieces) value += *bytes;
  }
  return values;
}

}  // namespace weightmesh::collective
