// ConsensusExchange: this replica's part in a consensus, after which all members have bitwise equal
// weights. It has no clock or I/O.
//
// The daemons have chosen the members, and tell the library their number. Each member sends one
// update of every segment, and the owner waits for all of them. The resulting values replace the
// trainer's weights x. The members then exchange *votes* with a digest of their results. The
// consensus succeeds only if all digests are equal, whatever has happened to the owners meanwhile.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <vector>

#include "client/src/global/context.h"

namespace weightmesh::client::global {

class ConsensusExchange {
 public:
  enum class State : uint8_t { kNone, kOpen, kAgreed, kFailed };

  // `context` must outlive this.
  explicit ConsensusExchange(Context* context) : context_(*context) {}

  // `key` identifies the consensus. It is not 0, and is the same on all `members`.
  void Begin(uint64_t key, uint32_t members);
  // Leaves the consensus. If this replica has no result yet, it fails for the others, too.
  void End();
  void Fail() { state_ = State::kFailed; }
  // Call it when the segment has a new version, which may be its result.
  void OnVersionChanged(uint32_t segment);
  void OnVote(PeerId from, const VoteMessage& vote);
  void Forget(PeerId peer);
  void Tick();

  State state() const { return state_; }
  uint64_t key() const { return key_; }
  uint32_t members() const { return members_; }
  bool HasResult(uint32_t segment) const {
    return state_ != State::kNone && !missing_.contains(segment);
  }
  // The segments that have no result yet.
  const std::set<uint32_t>& missing() const { return missing_; }
  // The results by segment, in fp32. The caller erases each one that it writes into x.
  std::map<uint32_t, SharedCode>& results() { return results_; }

 private:
  struct Vote {
    uint64_t key = 0;
    uint64_t digest = 0;
  };

  void SendVote(PeerId to, bool needs_reply);
  void Announce(uint64_t digest);
  void Count();

  Context& context_;
  State state_ = State::kNone;
  uint64_t key_ = 0;
  uint32_t members_ = 0;
  std::set<uint32_t> missing_;
  std::map<uint32_t, SharedCode> results_;
  std::set<uint32_t> moved_;  // the segments that have got a new version during this consensus
  uint64_t sum_ = 0;          // of the results' Version::id
  uint64_t digest_ = 0;       // 0 until all results are there
  Vote earlier_;  // the vote of the previous consensus, which a member may still ask for
  std::map<PeerId, uint64_t> votes_;     // each member's digest; 0 while it has none
  std::map<PeerId, uint64_t> progress_;  // each member's last VoteMessage::progress
  std::map<PeerId, Vote> early_;         // votes for a consensus that has not begun here yet
  double began_at_ = 0;
  double repeated_at_ = 0;
};

}  // namespace weightmesh::client::global
