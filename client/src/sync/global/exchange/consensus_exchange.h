// ConsensusExchange: this replica's part in a *consensus*, which is an exact average of all
// replicas' weights. Afterwards all members have bitwise equal weights. A script asks for one
// before it saves or evaluates. This class gets its time, peers and outbox from a Context.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The daemons choose the members of a consensus, and tell the library their number. Then:
// 1. Each member sends one update of every segment, and the owner waits for all of them.
// 2. The segment's values after that outer step are its *result*, and replace the trainer's
//    weights.
// 3. Each member sends the others *votes*. The first has no digest, and only says that it takes
//    part. Once it has all results, it sends their digest: the sum of their version ids, which
//    hash each segment's history. If it leaves before that, it votes that it has given up.
// 4. The consensus succeeds only if all digests are equal, so it stays correct if owners change.
//    It fails if a member gives up, is lost before its digest, or sends no first vote in time.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <vector>

#include "client/src/sync/global/state/context.h"

namespace weightmesh::client::global {

class ConsensusExchange {
 public:
  // kNone: there is no consensus. kOpen: it is under way. The last two are its outcomes.
  enum class State : uint8_t { kNone, kOpen, kAgreed, kFailed };

  // `context` must outlive this.
  explicit ConsensusExchange(Context* context) : context_(*context) {}

  // `key` identifies the consensus. It is not 0, and is the same on all `members`.
  void Begin(uint64_t key, uint32_t members);
  // Leaves the consensus. If this replica still lacks a result, it fails for the others, too.
  void End();
  void Fail() { state_ = State::kFailed; }
  // Call it when the segment has a new version, which may be its result.
  void OnVersionChanged(uint32_t segment);
  void OnVote(PeerId from, const VoteMessage& vote);
  // Call it when a peer has left. If it had voted without a digest, the consensus fails.
  void Forget(PeerId peer);
  // Call it periodically. It asks again for the votes that are missing.
  void Tick();

  State state() const { return state_; }
  uint64_t key() const { return key_; }
  uint32_t members() const { return members_; }
  bool HasResult(uint32_t segment) const {
    return state_ != State::kNone && !missing_.contains(segment);
  }
  // The segments that have no result yet.
  const std::set<uint32_t>& missing() const { return missing_; }
  // The results by segment, in fp32. The caller erases each one that it writes into the weights.
  std::map<uint32_t, SharedCode>& results() { return results_; }

 private:
  struct Vote {
    uint64_t key = 0;
    uint64_t digest = 0;
  };

  void SendVote(PeerId to, bool needs_reply);
  // Sets this replica's digest, and sends it to all peers.
  void Announce(uint64_t digest);
  // Decides the outcome, if the votes allow that.
  void DecideOutcome();

  Context& context_;
  State state_ = State::kNone;
  uint64_t key_ = 0;
  uint32_t members_ = 0;
  std::set<uint32_t> missing_;
  std::map<uint32_t, SharedCode> results_;
  // The segments that have changed during this consensus. Votes carry their number as a sign of
  // progress, because the others wait for a slow member only while that rises.
  std::set<uint32_t> changed_;
  uint64_t version_id_sum_ = 0;  // of the results' version ids
  uint64_t digest_ = 0;          // 0: results are missing; 2: it has given up; a real one is odd
  Vote previous_vote_;  // the vote of the previous consensus, which a member may still ask for
  std::map<PeerId, uint64_t> votes_;     // each member's digest; 0 while it has none
  std::map<PeerId, uint64_t> progress_;  // the highest progress in each member's votes
  std::map<PeerId, Vote> early_votes_;   // votes for a consensus that has not begun here yet
  double began_at_ = 0;                  // in seconds; the timeout for first votes counts from here
  double votes_sent_at_ = 0;  // when it last announced its vote or asked for the missing ones
};

}  // namespace weightmesh::client::global
