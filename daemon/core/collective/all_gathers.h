// AllGathers: one --ddp member's all-gathers, including the agreement on which machines were absent
// from each. Core thread.
//
// Each member sends its value to all others, so normally everyone has the result after half a round
// trip. But a machine may die when only some have its value. A member that gives up on a value
// therefore names an *arbiter*, the lowest present rank that has contributed, and from then on
// accepts only that member's result. The arbiter adopts any result that already exists. Otherwise
// it decides, once all members have named it.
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
  // The pointers must outlive this. It maintains own->waits.
  AllGathers(MemberStatus* own, const RemoteMembers* membership, ReliableSender* sender)
      : own_(*own), membership_(*membership), sender_(sender) {}

  // Contributes this member's value, unless it has already skipped the gather, and waits for the
  // result.
  void Contribute(const Key& key, std::string_view value);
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
  void Clear();

 private:
  struct PartialValue {
    uint32_t bytes = 0;
    std::map<uint32_t, std::shared_ptr<const std::string>> pieces;
  };
  // What has been sent to another member in its current epoch.
  struct SentState {
    uint64_t epoch = 0;
    bool own_part = false;
    bool decision = false;
    bool relayed = false;
  };
  enum class Part : uint8_t { kOwed, kGiven, kSkipped };
  struct Gather {
    uint64_t age = 0;  // its key in by_age_
    uint64_t bytes = 0;
    Part own = Part::kOwed;
    std::map<uint32_t, PartialValue> parts;       // by node rank
    std::set<uint32_t> whole;                     // the node ranks whose values are complete
    std::optional<std::vector<uint32_t>> result;  // the node ranks whose values count
    // By MemberPosition::id.
    std::set<uint64_t> skippers;
    std::map<uint64_t, std::vector<uint32_t>> decisions;
    std::map<uint64_t, SentState> sent;

    bool Votes(const RemoteMember& other) const {
      return whole.contains(other.position().node_rank) && !skippers.contains(other.position().id);
    }
  };

  // Finds or creates the gather.
  Gather& Open(const Key& key);
  void ForgetOld();
  void Store(const Piece& piece);
  void Decide(Wait& wait, Gather& gather, bool must_wait_for_all);
  // Returns false while a present member has neither contributed nor skipped.
  bool ChooseArbiter(Wait& wait, const Gather& gather);
  bool AdoptDecision(const Wait& wait, Gather& gather) const;
  SentState& SendOwnPart(const Key& key, Gather& gather, const RemoteMember& other);
  void Serve(const Wait& wait, Gather& gather, const RemoteMember& other);
  void SendValue(const Key& key, const Gather& gather, uint32_t node_rank, const RemoteMember& to);

  MemberStatus& own_;
  const RemoteMembers& membership_;
  ReliableSender* const sender_;
  std::map<Key, Gather> gathers_;
  std::map<uint64_t, Key> by_age_;
  uint64_t last_age_ = 0;
  uint64_t bytes_ = 0;
};

}  // namespace weightmesh::collective
