// Gathers: one seat's all-gathers, and the agreement on who was absent from them; core thread.
//
// Each seat sends its value to all others, and a seat that has all values has the result after half
// a round trip. A machine may die when only some have its value. So a seat that gives up on a value
// names an *arbiter*, the lowest present seat that has given one, and from then on takes only that
// seat's result. The arbiter takes over any result that exists. Otherwise it decides, once all have
// named it. Machines that cannot reach each other decide apart.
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
#include "daemon/core/collective/roster.h"

namespace weightmesh::collective {

class Gathers {
 public:
  // The pointers must outlive this. It keeps own->waits.
  Gathers(SeatStatus* own, const Roster* roster, Courier* courier)
      : own_(*own), roster_(*roster), courier_(courier) {}

  // This seat wants the result. Its value counts unless it has skipped the gather.
  void Give(const Key& key, std::string_view value);
  void Take(const Other& from, const Note& note);

  // Decides what can be decided, and sends what the others wait for. `skips`: this seat will never
  // give a value to that wait of another. `insists`: no value of that gather may be missing yet.
  void Advance(absl::FunctionRef<bool(const Wait&)> skips,
               absl::FunctionRef<bool(const Key&)> insists);

  // Whether this seat has neither given a value nor skipped.
  bool Owes(const Key& key) const;
  bool Lacks(const Key& key, const Other& other) const;
  // The values by seat; none while they are not decided.
  std::optional<std::map<uint32_t, std::string>> Result(const Key& key) const;
  void Clear();

 private:
  struct Cell {
    uint32_t bytes = 0;
    std::map<uint32_t, std::shared_ptr<const std::string>> pieces;
  };
  // What another seat has got in its present epoch.
  struct Told {
    uint64_t epoch = 0;
    bool own_part = false;
    bool verdict = false;
    bool relayed = false;
  };
  enum class Part : uint8_t { kOwed, kGiven, kSkipped };
  struct Gather {
    uint64_t age = 0;
    uint64_t bytes = 0;
    Part own = Part::kOwed;
    std::map<uint32_t, Cell> cells;
    std::set<uint32_t> whole;  // the seats of the complete cells
    std::optional<std::vector<uint32_t>> result;
    // By Place::id.
    std::set<uint64_t> skippers;
    std::map<uint64_t, std::vector<uint32_t>> verdicts;
    std::map<uint64_t, Told> told;

    bool Votes(const Other& other) const {
      return whole.contains(other.place().seat) && !skippers.contains(other.place().id);
    }
  };

  Gather& Open(const Key& key);
  void ForgetOld();
  void Store(const Piece& piece);
  void Decide(Wait& wait, Gather& gather, bool insists);
  // Returns whether all present seats have given a value or skipped.
  bool NameArbiter(Wait& wait, const Gather& gather);
  bool AdoptVerdict(const Wait& wait, Gather& gather) const;
  Told& TellOwnPart(const Key& key, Gather& gather, const Other& other);
  void Serve(const Wait& wait, Gather& gather, const Other& other);
  void SendCell(const Key& key, const Gather& gather, uint32_t seat, const Other& to);

  SeatStatus& own_;
  const Roster& roster_;
  Courier* const courier_;
  std::map<Key, Gather> gathers_;
  std::map<uint64_t, Key> by_age_;
  uint64_t last_age_ = 0;
  uint64_t bytes_ = 0;
};

}  // namespace weightmesh::collective
