// The results of a consensus, and the votes on them.
#include "client/src/global/meeting.h"

namespace weightmesh::client::global {
namespace {

constexpr uint64_t kGivenUp = 2;  // true digests are odd
// All members begin at about the same time. One that is unheard of for so many patiences is lost.
constexpr double kRollCallPatiences = 3;
// The others wait for a slow member only while its votes show progress.
constexpr double kVotePauseMax = 10;

}  // namespace

void Meeting::Begin(uint64_t key, uint32_t members) {
  earlier_ = {std::exchange(key_, key), digest_};
  members_ = members;
  state_ = State::kOpen;
  for (uint32_t k = 0; k < context_.model.layout().count(); ++k) missing_.insert(missing_.end(), k);
  sum_ = 0;
  votes_.clear();
  progress_.clear();
  moved_.clear();
  for (const auto& [id, vote] : std::exchange(early_, {})) {
    if (vote.key == key) votes_[id] = vote.digest;
  }
  began_at_ = context_.now;
  Announce(0);
}

void Meeting::End() {
  if (state_ != State::kNone && digest_ == 0) Announce(kGivenUp);
  state_ = State::kNone;
}

void Meeting::Announce(uint64_t digest) {
  digest_ = digest;
  repeated_at_ = context_.now;
  for (const PeerId id : context_.roster.Others()) SendVote(id, Message::kIsAnswer);
  Count();
}

void Meeting::SendVote(PeerId to, uint8_t flags) {
  context_.outbox.Post(to,
                       {.kind = Message::Kind::kVote,
                        .flags = flags,
                        .steps = moved_.size() + context_.model.layout().count() - missing_.size(),
                        .meeting = key_,
                        .detail = digest_});
}

void Meeting::Moved(uint32_t segment) {
  GlobalModel& model = context_.model;
  if (state_ != State::kOpen || HasResult(segment) || model.is_rounded(segment)) return;
  moved_.insert(segment);
  if (model.RecordOf(segment).meeting != key_) return;
  missing_.erase(segment);
  results_[segment] = EncodeSegment(model.layout().segments[segment], model.ValuesOf(segment), 32);
  model.changes().erase(segment);
  sum_ += model.VersionOf(segment).id;
  if (missing_.empty()) Announce(sum_ | 1);
}

void Meeting::OnVote(PeerId from, const Message& vote) {
  const bool asks = !vote.Is(Message::kIsAnswer);
  if (asks && vote.meeting == earlier_.key) {
    context_.outbox.Post(from, {.kind = Message::Kind::kVote,
                                .flags = Message::kIsAnswer,
                                .meeting = earlier_.key,
                                .detail = earlier_.digest});
  }
  if (vote.meeting != key_) {
    early_[from] = {vote.meeting, vote.detail};
    return;
  }
  if (asks) SendVote(from, Message::kIsAnswer);
  if (vote.steps > progress_[from]) {
    progress_[from] = vote.steps;
    ++context_.counts.awaited_messages;
  }
  uint64_t& digest = votes_[from];
  if (vote.detail != 0) digest = vote.detail;
  Count();
}

void Meeting::Forget(PeerId peer) {
  early_.erase(peer);
  if (const auto found = votes_.find(peer); found != votes_.end() && found->second == 0)
    found->second = kGivenUp;
  Count();
}

void Meeting::Count() {
  if (state_ != State::kOpen) return;
  uint32_t equal = digest_ % 2;
  size_t possible = context_.roster.peers().size();
  for (const auto& [id, digest] : votes_) {
    possible += context_.roster.peers().contains(id) ? 0 : 1;
    if (digest == kGivenUp || (digest != 0 && digest_ != 0 && digest != digest_))
      state_ = State::kFailed;
    equal += digest != 0 && digest == digest_ ? 1 : 0;
  }
  const bool is_overdue = context_.now > began_at_ + kRollCallPatiences * context_.Patience();
  if (possible < members_ || (is_overdue && votes_.size() + 1 < members_)) state_ = State::kFailed;
  if (equal >= members_) state_ = State::kAgreed;
}

void Meeting::Tick() {
  const double pause = std::min(context_.Patience() / 2, kVotePauseMax + context_.Slack() / 4);
  if (state_ != State::kOpen || context_.now < repeated_at_ + pause) return;
  repeated_at_ = context_.now;
  for (auto& [id, peer] : context_.roster.peers()) {
    const auto vote = votes_.find(id);
    if (id == context_.roster.self()) continue;
    if (vote == votes_.end() ? votes_.size() + 1 >= members_ : vote->second != 0) continue;
    if (peer.is_silent) Forget(id);
    if (vote != votes_.end()) peer.asked_at = std::min(peer.asked_at, context_.now);
    SendVote(id, 0);
  }
  Count();
}

}  // namespace weightmesh::client::global
