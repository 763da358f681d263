// AllGathers: one member's all-gathers, and the agreement on who was absent from them; core thread.
//
// Each member sends its value to all others, and a member that has all values has the result after
// half a round trip. A machine may die when only some have its value. So a member that gives up on
// a value names an *arbiter*, the lowest present member that has given one, and from then on takes
// only that member's result. The arbiter takes over any result that exists. Otherwise it decides,
// once all have named it. Machines that cannot reach each other decide apart.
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
  // The pointers must outlive this. It keeps own->waits.
  AllGathers(MemberStatus* own, const RemoteMembers* membership, ReliableSender* sender)
      : own_(*own), membership_(*membership), sender_(sender) {}

  // This member wants the result. Its value counts unless it has skipped the gather.
  void Contribute(const Key& key, std::string_view value);
  void Take(const RemoteMember& from, const Note& note);

  // Decides what can be decided, and sends what the others wait for. `skips`: this member will
  // never give a value to that wait of another. `insists`: no value of that gather may be missing
  // yet.
  void Advance(absl::FunctionRef<bool(const Wait&)> skips,
               absl::FunctionRef<bool(const Key&)> must_wait_for_all);

  // Whether this member has neither given a value nor skipped.
  bool Owes(const Key& key) const;
  bool Lacks(const Key& key, const RemoteMember& other) const;
  // The values by member; none while they are not decided.
  std::optional<std::map<uint32_t, std::string>> Result(const Key& key) const;
  void Clear();

 private:
  struct PartialValue {
    uint32_t bytes = 0;
    std::map<uint32_t, std::shared_ptr<const std::string>> pieces;
  };
  // What another member has got in its present epoch.
  struct SentState {
    uint64_t epoch = 0;
    bool own_part = false;
    bool decision = false;
    bool relayed = false;
  };
  enum class Part : uint8_t { kOwed, kGiven, kSkipped };
  struct Gather {
    uint64_t age = 0;
    uint64_t bytes = 0;
    Part own = Part::kOwed;
    std::map<uint32_t, PartialValue> parts;
    std::set<uint32_t> whole;  // the members of the complete cells
    std::optional<std::vector<uint32_t>> result;
    // By MemberPosition::id.
    std::set<uint64_t> skippers;
    std::map<uint64_t, std::vector<uint32_t>> decisions;
    std::map<uint64_t, SentState> sent;

    bool Votes(const RemoteMember& other) const {
      return whole.contains(other.position().node_rank) && !skippers.contains(other.position().id);
    }
  };

  Gather& Open(const Key& key);
  void ForgetOld();
  void Store(const Piece& piece);
  void Decide(Wait& wait, Gather& gather, bool must_wait_for_all);
  // Returns whether all present members have given a value or skipped.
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
