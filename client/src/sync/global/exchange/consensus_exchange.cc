// Runs this replica's part of a *consensus*, which is an exact average of all replicas' weights,
// and checks that all members have got the same weights. A nonzero *key* identifies each consensus.
//
// The model is averaged in slices called *segments*, each by the replica that owns it. This file
// waits until every segment has its averaged values, its *result*. It then sends the other members
// a *vote* with a digest of all results. Equal digests from all members mean success. Each member
// also votes at the start, with kNoDigest, to say that it takes part. Only the number of members is
// known in advance, and not who they are. Votes can be lost, so Tick asks again for those that are
// missing.
//
// Call order: Begin; then OnVersionChanged, OnVote, Forget and Tick, until `state_` turns from
// kOpen to kAgreed or kFailed; then End, which sets kNone.
//
// State:
// - `missing_` has the segments without a result, and `results_` the others' values, which the
//   trainer copies into its weights. `changed_` has the segments that have changed at all since
//   Begin.
// - `version_id_sum_` adds up the results' version ids, which are hashes of the values' history. It
//   becomes this replica's `digest_` when no result is missing.
// - `votes_` and `progress_` hold what each other member last sent. `early_votes_` holds votes that
//   came before their Begin, and `previous_vote_` is this replica's vote in the previous consensus.
// - `context_` is shared by the whole sync protocol. It has the model, the peers (including this
//   replica), the outgoing messages, and the time in seconds.
#include "client/src/sync/global/exchange/consensus_exchange.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {
namespace {

// Real digests are odd. These two say that a member still lacks results, and that it has given up.
constexpr uint64_t kNoDigest = 0;
constexpr uint64_t kGivenUp = 2;
// All members begin at about the same time, so one that has not voted within this many reply
// timeouts is lost. With fewer, one lost datagram could fail the consensus.
constexpr double kFirstVoteTimeouts = 3;
// Votes are repeated at least this often, in seconds. The others wait for a slow member only while
// its votes show progress, so this must stay well below their limit of 60 s.
constexpr double kVotePauseMax = 10;

}  // namespace

// Starts a consensus of that many `members`, and tells the peers that this replica takes part.
void ConsensusExchange::Begin(uint64_t key, uint32_t members) {
  WEIGHTMESH_INVARIANT(key != 0);
  // A slower member may still ask for this replica's vote in the previous consensus.
  previous_vote_ = {key_, digest_};
  key_ = key;
  members_ = members;
  state_ = State::kOpen;
  for (uint32_t k = 0; k < context_.model.layout().count(); ++k) missing_.insert(missing_.end(), k);
  version_id_sum_ = 0;
  votes_.clear();
  progress_.clear();
  changed_.clear();
  // Faster members have voted before this replica began.
  for (const auto& [id, vote] : std::exchange(early_votes_, {})) {
    if (vote.key == key) votes_[id] = vote.digest;
  }
  began_at_ = context_.now;
  Announce(kNoDigest);
}

// A member that leaves without all results tells the others, so that they stop waiting for it.
void ConsensusExchange::End() {
  if (state_ != State::kNone && digest_ == kNoDigest) Announce(kGivenUp);
  state_ = State::kNone;
}

// Sets this replica's digest, sends it to all peers, and checks whether that decides the outcome.
void ConsensusExchange::Announce(uint64_t digest) {
  digest_ = digest;
  votes_sent_at_ = context_.now;
  for (const PeerId id : context_.membership.Others()) SendVote(id, /*needs_reply=*/false);
  DecideOutcome();
}

void ConsensusExchange::SendVote(PeerId to, bool needs_reply) {
  // This number rises while averaged segments arrive, which shows the others that waiting is
  // worthwhile. Each segment counts once when it changes, and once more when it has its result.
  const uint64_t progress = changed_.size() + context_.model.layout().count() - missing_.size();
  context_.outbox.Post(
      to,
      VoteMessage{
          .needs_reply = needs_reply, .consensus = key_, .progress = progress, .digest = digest_});
}

// Takes the segment's values as its result if this consensus has produced them. An 8-bit copy of
// the segment does not count, because it differs from the other members' values.
void ConsensusExchange::OnVersionChanged(uint32_t segment) {
  GlobalModel& model = context_.model;
  if (state_ != State::kOpen || HasResult(segment) || model.is_quantized(segment)) return;
  changed_.insert(segment);
  // The segment's metadata names the consensus that has made this version, or 0 for ordinary
  // training.
  if (model.RecordOf(segment).consensus != key_) return;
  missing_.erase(segment);
  results_[segment] = EncodeSegment(model.layout().segments[segment], model.ValuesOf(segment), 32);
  // The result will overwrite the trainer's weights, so the changes queued for them are obsolete.
  model.changes().erase(segment);
  version_id_sum_ += model.VersionOf(segment).id;
  if (missing_.empty()) Announce(version_id_sum_ | 1);  // real digests are odd
}

// Records a peer's vote, and replies if it asks. A vote with another key is kept, because that
// consensus may be about to begin here.
void ConsensusExchange::OnVote(PeerId from, const VoteMessage& vote) {
  // A slower member is still in the previous consensus, and lacks this replica's vote in it.
  if (vote.needs_reply && vote.consensus == previous_vote_.key)
    context_.outbox.Post(
        from, VoteMessage{.consensus = previous_vote_.key, .digest = previous_vote_.digest});
  if (vote.consensus != key_) {
    early_votes_[from] = {vote.consensus, vote.digest};
    return;
  }
  if (vote.needs_reply) SendVote(from, /*needs_reply=*/false);
  if (vote.progress > progress_[from]) {
    progress_[from] = vote.progress;
    // The waiting trainer watches this counter, and does not time out while it rises.
    ++context_.counts.awaited_messages;
  }
  // Any vote enters its sender as a member. A delayed first vote must not erase a digest.
  uint64_t& digest = votes_[from];
  if (vote.digest != kNoDigest) digest = vote.digest;
  DecideOutcome();
}

// A member that leaves before it has sent its digest counts as having given up.
void ConsensusExchange::Forget(PeerId peer) {
  early_votes_.erase(peer);
  if (const auto found = votes_.find(peer); found != votes_.end() && found->second == kNoDigest)
    found->second = kGivenUp;
  DecideOutcome();
}

// Decides the outcome: it fails on a different digest or a missing member, and succeeds when all
// members have sent this replica's digest.
void ConsensusExchange::DecideOutcome() {
  if (state_ != State::kOpen) return;
  // Only a real digest is odd.
  const bool has_own_digest = digest_ % 2 == 1;
  uint32_t agreeing = has_own_digest ? 1 : 0;
  // The replicas that can count: all present ones, and those that have voted and then left.
  size_t possible_voters = context_.membership.peers().size();
  for (const auto& [id, digest] : votes_) {
    if (!context_.membership.peers().contains(id)) ++possible_voters;
    const bool are_both_known = digest != kNoDigest && digest_ != kNoDigest;
    if (digest == kGivenUp || (are_both_known && digest != digest_)) state_ = State::kFailed;
    if (are_both_known && digest == digest_) ++agreeing;
  }
  const bool is_overdue = context_.now > began_at_ + kFirstVoteTimeouts * context_.ReplyTimeout();
  // `votes_` lacks this replica's own vote, hence the + 1.
  const bool lacks_voters = votes_.size() + 1 < members_;
  if (possible_voters < members_ || (is_overdue && lacks_voters)) state_ = State::kFailed;
  if (agreeing >= members_) state_ = State::kAgreed;  // this overrides a failure above
}

// Periodically asks each peer whose digest is missing to vote again.
void ConsensusExchange::Tick() {
  // OverloadAllowance is the time that is added to timeouts while the daemon is overloaded.
  const double pause =
      std::min(context_.ReplyTimeout() / 2, kVotePauseMax + context_.OverloadAllowance() / 4);
  if (state_ != State::kOpen || context_.now < votes_sent_at_ + pause) return;
  votes_sent_at_ = context_.now;
  for (auto& [id, peer] : context_.membership.peers()) {
    const auto vote = votes_.find(id);
    if (id == context_.membership.self()) continue;
    // A peer that has not voted may be no member. It is asked only while members are missing.
    const bool has_voted = vote != votes_.end();
    const bool is_awaited = has_voted ? vote->second == kNoDigest : votes_.size() + 1 < members_;
    if (!is_awaited) continue;
    // A *silent* peer has not replied in time, and is treated as if it had left.
    if (peer.is_silent) Forget(id);
    // This starts the timeout after which a member that does not reply counts as silent.
    if (has_voted) peer.requested_at = std::min(peer.requested_at, context_.now);
    SendVote(id, /*needs_reply=*/true);
  }
  DecideOutcome();
}

}  // namespace weightmesh::client::global
