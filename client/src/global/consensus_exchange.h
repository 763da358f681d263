// ConsensusExchange: this replica's part in the exchange of a consensus. Pure.
//
// The daemons have chosen the members, and tell their number. Each member sends one update of every
// segment, and an owner waits for all of them. Their step gives the *result*, which replaces x.
// Then the members compare digests, so success means equal bits whatever has happened to the
// owners.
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

  // `key` is not 0, and the same on all `members`.
  void Begin(uint64_t key, uint32_t members);
  // If it is still open, it fails for the others, too.
  void End();
  void Fail() { state_ = State::kFailed; }
  // The segment has another version.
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
  // The segments without a result.
  const std::set<uint32_t>& missing() const { return missing_; }
  // By segment, in 32 bits. Whoever writes one into x erases it.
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
  std::set<uint32_t> moved_;  // segments that have got a version in this consensus
  uint64_t sum_ = 0;          // of the results' ids
  uint64_t digest_ = 0;       // once all are there
  Vote earlier_;              // a member may still lack it
  std::map<PeerId, uint64_t> votes_;
  std::map<PeerId, uint64_t> progress_;  // as the last votes have told it
  std::map<PeerId, Vote> early_;         // for a consensus that has not begun here
  double began_at_ = 0;
  double repeated_at_ = 0;
};

}  // namespace weightmesh::client::global
