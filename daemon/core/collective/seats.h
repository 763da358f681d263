// Seats: those of this daemon's agents. Passes each event to its seat, and carries the letters
// between them; core thread.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "daemon/core/collective/script_state.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/node/node_context.h"

namespace weightmesh::collective {

class Seat;

class Seats {
 public:
  // `context` must outlive this.
  explicit Seats(NodeContext* context);
  ~Seats();

  void On(const SeatRequested& event);
  void On(const LetterReceived& event);
  void On(const LetterEnded& event);
  // False: that attachment is no seat.
  bool On(const TrainerGone& event);
  // To be called several times a second.
  void Tick();

  // Whether the daemon must stay a moment, to tell others that a seat is left.
  bool HasLastWords() const;
  bool GatherOften() const;
  // The script that trains a local replica. Empty unless exactly one seat matches the name.
  std::optional<ScriptState> FindScript(const std::string& replica_name) const;

 private:
  void CarryLocalLetters();

  NodeContext* const context_;
  std::map<AttachId, std::unique_ptr<Seat>> seats_;
  std::deque<SendLetter> local_;
  absl::Time gathered_at_ = absl::InfinitePast();
};

}  // namespace weightmesh::collective
