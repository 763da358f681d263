// AllGathers: the all-gathers of one machine under `weightmesh run --ddp`. Each machine is a
// *member* with a node rank, and contributes one byte string (its *value*) to each gather. Unlike
// NCCL's, a gather ends even if machines die, and the survivors agree on whose values count.
// LocalMember owns this, and feeds it the other members' messages (*notes*). It runs on the
// daemon's core thread.
//
// Each member sends its value to all others, so normally everyone has the result after half a round
// trip. A member that will never contribute sends a *skip* instead. But a machine may die when only
// some have its value. A member that gives up on a value therefore names an *arbiter*, the lowest
// present rank that has contributed, and from then on accepts only that member's result. The
// arbiter adopts any result that already exists. Otherwise it decides, once all contributors have
// named it.
//
// The owner calls Contribute when its script begins a gather, Take for each note, and Advance after
// every event. It polls Result until that has a value. A Key identifies a gather on all machines.
// Each member's status has a Wait for each gather whose result it lacks, and the others send it
// what it needs without being asked.
//
// Invariants:
// - A result never changes, and this member has all values that it names.
// - Machines that can reach each other get the same result (`sim_collective_test`). Those that
//   cannot decide separately.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "absl/functional/function_ref.h"
#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

class AllGathers {
 public:
  // `own` is this member's status, `membership` knows which others are present, and `sender`
  // delivers notes to them. All must outlive this. This class keeps own->waits, the list of
  // undecided gathers that the other members see, up to date.
  AllGathers(MemberStatus* own, const RemoteMembers* membership, ReliableSender* sender)
      : own_(*own), membership_(*membership), sender_(sender) {}

  // Contributes this member's value, unless it has already skipped the gather. The gather is then
  // in own->waits until Advance finds its result.
  void Contribute(const Key& key, std::string_view value);
  // Stores a piece of a value, a skip or a decision from another member.
  void Take(const RemoteMember& from, const Note& note);

  // Decides what can be decided, and sends what the others wait for. `skips` says that this member
  // will never contribute to a gather. `must_wait_for_all` forbids giving up on any of its values
  // yet.
  void Advance(absl::FunctionRef<bool(const Wait&)> skips,
               absl::FunctionRef<bool(const Key&)> must_wait_for_all);

  // Whether this member has neither contributed nor skipped.
  bool Owes(const Key& key) const;
  // Whether neither a value nor a skip has come from `other`.
  bool Lacks(const Key& key, const RemoteMember& other) const;
  // The values by node rank, or nothing while the gather is undecided.
  std::optional<std::map<uint32_t, std::string>> Result(const Key& key) const;
  // Forgets all gathers, when this member leaves.
  void Clear();

 private:
  // A large value arrives in pieces, in any order.
  struct PartialValue {
    uint32_t bytes = 0;  // of the whole value
    std::map<uint32_t, std::shared_ptr<const std::string>> pieces;
  };
  // What has been sent to another member. It is reset when RemoteMember::epoch changes, because
  // that member may then have missed messages.
  struct SentState {
    uint64_t epoch = 0;
    bool own_part = false;  // this member's value or skip
    bool decision = false;
    bool relayed = false;  // the values of third members that it lacks
  };
  // This member's contribution to a gather: still to come, made, or declined for good.
  enum class Part : uint8_t { kOwed, kGiven, kSkipped };
  struct Gather {
    uint64_t age = 0;    // its key in by_age_
    uint64_t bytes = 0;  // of all stored pieces
    Part own = Part::kOwed;
    std::map<uint32_t, PartialValue> parts;       // by node rank
    std::set<uint32_t> whole;                     // the node ranks whose values are complete
    std::optional<std::vector<uint32_t>> result;  // the node ranks whose values count
    // These three name members by MemberPosition::id.
    std::set<uint64_t> skippers;
    std::map<uint64_t, std::vector<uint32_t>> decisions;  // the results that others have sent
    std::map<uint64_t, SentState> sent;

    // Whether `other` has contributed, and so has a say in the choice of the arbiter.
    bool HasContributed(const RemoteMember& other) const {
      return whole.contains(other.position().node_rank) && !skippers.contains(other.position().id);
    }
  };

  // Finds or creates the gather.
  Gather& Open(const Key& key);
  // Drops the oldest gathers that nobody waits for, to bound the memory.
  void ForgetOld();
  void Store(const Piece& piece);
  // Sets the gather's result if it is known by now.
  void Decide(Wait& wait, Gather& gather, bool must_wait_for_all);
  // Returns false while a present member has neither contributed nor skipped.
  bool ChooseArbiter(Wait& wait, const Gather& gather);
  // Takes over another member's result, if that is allowed and all its values are here.
  bool AdoptDecision(const Wait& wait, Gather& gather) const;
  SentState& SendOwnPart(const Key& key, Gather& gather, const RemoteMember& other);
  // Sends `other` what it needs for the gather that it waits for.
  void Serve(const Wait& wait, Gather& gather, const RemoteMember& other);
  void SendValue(const Key& key, const Gather& gather, uint32_t node_rank, const RemoteMember& to);

  MemberStatus& own_;
  const RemoteMembers& membership_;
  ReliableSender* const sender_;
  std::map<Key, Gather> gathers_;
  std::map<uint64_t, Key> by_age_;  // in the order of their creation
  uint64_t last_age_ = 0;
  uint64_t bytes_ = 0;  // of all gathers
};

}  // namespace weightmesh::collective
