// CommandReader: takes the trainer's commands out of the control page, and checks them, since the
// trainer can write anything there. Confined to the core thread.
#pragma once

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/status/status.h"
#include "absl/types/span.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/mem/arena.h"

namespace weightmesh {

class CommandReader {
 public:
  using Sink = absl::FunctionRef<void(const Event&)>;

  // `arena` must outlive the reader.
  CommandReader(AttachId attach, const Arena* arena);

  // Calls `sink` with one event for each command posted so far, at most kCommandsMax;
  // Mixed::segments is valid during that call. Ignores commands with an impossible kind, slot or
  // round. DataLoss: the trainer has overwritten the count of posted commands. The ring is then
  // unusable, and the attachment must end. `sink` may write to the arena, but must not destroy it
  // or the reader.
  absl::Status Drain(Sink sink);

  // Tells the reader which segments the trainer received in `round`. The next Mixed of that round
  // has results for these, and kNone for all others.
  void ExpectMixed(Round round, absl::Span<const FrozenSegment> segments);

  // The numbers that the trainer reports, in the order in which they first appeared. Rows whose
  // name is not printable UTF-8 are left out.
  std::vector<std::pair<std::string, double>> Scalars() const;

 private:
  void Take(const control_page::Command& command, Sink sink);
  void ReadMixed(Round round);

  const AttachId attach_;
  const Arena* const arena_;
  uint64_t taken_ = 0;  // the trainer can overwrite the page's own count
  bool is_overwritten_ = false;
  Round delivered_round_{};
  std::vector<bool> delivered_;              // by row, of delivered_round_
  std::vector<MixedSegmentResult> results_;  // by row; reused by every Mixed
};

}  // namespace weightmesh
