// A seat outlives its agent, so that a machine that was cut off meanwhile does not wait for it.
#include "daemon/core/collective/seats.h"

#include <algorithm>

#include "daemon/core/collective/seat.h"

namespace weightmesh::collective {
namespace {

constexpr absl::Duration kLeftSeatKept = absl::Minutes(10);
constexpr absl::Duration kLastWordsTime = absl::Seconds(3);
constexpr absl::Duration kOftenWithin = absl::Seconds(10);
// Beyond so many, the oldest left ones go. The attach server limits the others.
constexpr size_t kSeatsKeptMax = 256;

}  // namespace

Seats::Seats(NodeContext* context) : context_(context) {}
Seats::~Seats() = default;

void Seats::On(const SeatRequested& event) {
  const Request& request = *event.request;
  if (request.terms.ask == Ask::kGather) gathered_at_ = context_->now();
  if (const auto found = seats_.find(event.attach); found != seats_.end()) {
    found->second->Take(request);
  } else if (request.terms.ask == Ask::kEnter) {
    seats_[event.attach] = std::make_unique<Seat>(event.attach, request, context_, &local_);
    seats_[event.attach]->Tick();
  }
  CarryLocalLetters();
}

void Seats::On(const LetterReceived& event) {
  for (auto& [attach, seat] : seats_) seat->Take(*event.letter);
  CarryLocalLetters();
}

void Seats::On(const LetterEnded& event) {
  const auto found = seats_.find(event.attach);
  if (found != seats_.end()) found->second->Ended(event.call, event.has_arrived);
  CarryLocalLetters();
}

bool Seats::On(const TrainerGone& event) {
  const auto found = seats_.find(event.attach);
  if (found == seats_.end()) return false;
  found->second->Leave();
  CarryLocalLetters();
  return true;
}

void Seats::Tick() {
  std::erase_if(seats_, [this](const auto& entry) {
    const absl::Duration kept = seats_.size() > kSeatsKeptMax ? kLastWordsTime : kLeftSeatKept;
    return context_->now() > entry.second->left_at() + kept;
  });
  for (auto& [attach, seat] : seats_) seat->Tick();
  CarryLocalLetters();
}

void Seats::CarryLocalLetters() {
  for (; !local_.empty(); local_.pop_front()) {
    const SendLetter& sent = local_.front();
    for (auto& [attach, seat] : seats_) seat->Take(*sent.letter);
    seats_.at(sent.attach)->Ended(sent.call, /*has_arrived=*/true);
  }
}

bool Seats::GatherOften() const { return context_->now() < gathered_at_ + kOftenWithin; }

std::optional<ScriptState> Seats::FindScript(const std::string& replica_name) const {
  std::optional<ScriptState> found;
  for (const auto& [attach, seat] : seats_) {
    if (!seat->HasReplica(replica_name)) continue;
    if (found.has_value()) return std::nullopt;
    found = seat->DescribeScript();
  }
  return found;
}

bool Seats::HasLastWords() const {
  return std::ranges::any_of(seats_, [this](const auto& entry) {
    const Seat& seat = *entry.second;
    return absl::AbsDuration(context_->now() - seat.left_at()) < kLastWordsTime &&
           !seat.HasToldAll();
  });
}

}  // namespace weightmesh::collective
