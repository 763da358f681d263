// Collects the result of each segment during a consensus, and compares digests with the other
// members to find out whether all have the same weights. consensus_exchange.h describes the
// procedure. Votes can be lost, so Tick asks again for those that are missing.
#include "client/src/global/consensus_exchange.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// The digest of a member that has given up. Real digests are odd, and 0 means "not yet".
constexpr uint64_t kGivenUp = 2;
// All members begin at about the same time, so one that has not voted within this many reply
// timeouts is lost. With fewer, one lost datagram could fail the consensus.
constexpr double kFirstVoteTimeouts = 3;
// Votes are repeated at least this often, in seconds. The others wait for a slow member only while
// its votes show progress, so this must stay well below their limit of 60 s.
constexpr double kVotePauseMax = 10;

}  // namespace

void ConsensusExchange::Begin(uint64_t key, uint32_t members) {
  WEIGHTMESH_INVARIANT(key != 0);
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

void ConsensusExchange::End() {
  if (state_ != State::kNone && digest_ == 0) Announce(kGivenUp);
  state_ = State::kNone;
}

void ConsensusExchange::Announce(uint64_t digest) {
  digest_ = digest;
  repeated_at_ = context_.now;
  for (const PeerId id : context_.membership.Others()) SendVote(id, /*needs_reply=*/false);
  Count();
}

void ConsensusExchange::SendVote(PeerId to, bool needs_reply) {
  const uint64_t progress = moved_.size() + context_.model.layout().count() - missing_.size();
  context_.outbox.Post(to, VoteMessage{needs_reply, key_, progress, digest_});
}

void ConsensusExchange::OnVersionChanged(uint32_t segment) {
  GlobalModel& model = context_.model;
  if (state_ != State::kOpen || HasResult(segment) || model.is_quantized(segment)) return;
  moved_.insert(segment);
  if (model.RecordOf(segment).consensus != key_) return;
  missing_.erase(segment);
  results_[segment] = EncodeSegment(model.layout().segments[segment], model.ValuesOf(segment), 32);
  model.changes().erase(segment);
  sum_ += model.VersionOf(segment).id;
  if (missing_.empty()) Announce(sum_ | 1);
}

void ConsensusExchange::OnVote(PeerId from, const VoteMessage& vote) {
  if (vote.needs_reply && vote.consensus == earlier_.key)
    context_.outbox.Post(from, VoteMessage{.consensus = earlier_.key, .digest = earlier_.digest});
  if (vote.consensus != key_) {
    early_[from] = {vote.consensus, vote.digest};
    return;
  }
  if (vote.needs_reply) SendVote(from, /*needs_reply=*/false);
  if (vote.progress > progress_[from]) {
    progress_[from] = vote.progress;
    ++context_.counts.awaited_messages;
  }
  uint64_t& digest = votes_[from];
  if (vote.digest != 0) digest = vote.digest;
  Count();
}

void ConsensusExchange::Forget(PeerId peer) {
  early_.erase(peer);
  if (const auto found = votes_.find(peer); found != votes_.end() && found->second == 0)
    found->second = kGivenUp;
  Count();
}

// Decides the outcome: it fails on a different digest or a missing member, and succeeds when all
// members have sent this replica's digest.
void ConsensusExchange::Count() {
  if (state_ != State::kOpen) return;
  uint32_t equal = digest_ % 2;
  size_t possible = context_.membership.peers().size();
  for (const auto& [id, digest] : votes_) {
    possible += context_.membership.peers().contains(id) ? 0 : 1;
    if (digest == kGivenUp || (digest != 0 && digest_ != 0 && digest != digest_))
      state_ = State::kFailed;
    equal += digest != 0 && digest == digest_ ? 1 : 0;
  }
  const bool is_overdue = context_.now > began_at_ + kFirstVoteTimeouts * context_.ReplyTimeout();
  if (possible < members_ || (is_overdue && votes_.size() + 1 < members_)) state_ = State::kFailed;
  if (equal >= members_) state_ = State::kAgreed;
}

void ConsensusExchange::Tick() {
  const double pause =
      std::min(context_.ReplyTimeout() / 2, kVotePauseMax + context_.OverloadAllowance() / 4);
  if (state_ != State::kOpen || context_.now < repeated_at_ + pause) return;
  repeated_at_ = context_.now;
  for (auto& [id, peer] : context_.membership.peers()) {
    const auto vote = votes_.find(id);
    if (id == context_.membership.self()) continue;
    if (vote == votes_.end() ? votes_.size() + 1 >= members_ : vote->second != 0) continue;
    if (peer.is_silent) Forget(id);
    if (vote != votes_.end()) peer.requested_at = std::min(peer.requested_at, context_.now);
    SendVote(id, /*needs_reply=*/true);
  }
  Count();
}

}  // namespace weightmesh::client::global
