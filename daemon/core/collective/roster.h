// Roster: the other machines of one seat's world, and which of them are present; core thread.
//
// A machine is absent at once when its agent has ended. If its daemon falls silent, it stays
// present for a few seconds, so that a lost packet or a restarted daemon changes no result.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <vector>

#include "daemon/core/collective/courier.h"

namespace weightmesh::collective {

inline constexpr absl::Duration kAbsentAfter = absl::Seconds(5);

struct Other {
  SeatStatus status;
  NodeId node;
  SessionId session = 0;
  absl::Time answered_at;
  // Changes whenever it may have missed notes. 0: it is absent.
  uint64_t epoch = 0;

  const Place& place() const { return status.place; }
  Address address() const { return {node, status.place.id}; }
};

class Roster {
 public:
  // The pointers must outlive this.
  Roster(const SeatStatus* own, NodeContext* context, Courier* courier)
      : own_(*own), context_(context), courier_(courier) {}

  // Returns the sender; null if there is no room for it.
  const Other* Hear(const Letter& letter);
  void Tick();
  // This machine has a seat now, and these seats are known to be taken.
  void Expect(const std::vector<uint32_t>& seats);

  // By id; also absent ones, and those without a seat.
  const std::map<uint64_t, Other>& all() const { return others_; }
  // The present ones with another seat of this generation, by seat.
  const std::map<uint32_t, const Other*>& seated() const { return seated_; }
  // Seats that are taken by machines from which nothing has come yet.
  const std::set<uint32_t>& expected() const { return expected_; }
  // Whether the seat's machine was cut off within the last `time`, and may still live.
  bool MayReturn(uint64_t seat, absl::Duration time) const;
  // Whether another machine has got this one's seat.
  bool is_replaced() const { return is_replaced_; }

 private:
  void SetPresent(Other& other, bool is_present);
  void ListSeats();
  void Greet();

  const SeatStatus& own_;
  NodeContext* const context_;
  Courier* const courier_;
  std::map<uint64_t, Other> others_;
  std::map<uint32_t, const Other*> seated_;
  std::set<uint32_t> expected_;
  absl::Time expected_until_;
  std::map<NodeId, SessionId> greeted_;
  uint64_t last_epoch_ = 0;
  bool is_replaced_ = false;
};

}  // namespace weightmesh::collective
