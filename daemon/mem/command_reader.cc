// Validation of everything that the trainer writes into the control page.
#include "daemon/mem/command_reader.h"

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <cstring>

#include "absl/strings/str_cat.h"
#include "absl/strings/string_view.h"
#include "daemon/core/base/check.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/printable_text.h"

namespace weightmesh {

using control_page::Command;
using control_page::CommandKind;
using control_page::ControlPage;
using control_page::kCommandsMax;

namespace {

// Copies `shared` once, since the trainer may change it between our check and our use. The fence
// keeps the compiler from reading the original a second time.
template <typename T>
T CopyOnce(const T& shared) {
  T copy;
  std::memcpy(&copy, &shared, sizeof copy);
  std::atomic_signal_fence(std::memory_order_seq_cst);
  return copy;
}

// The trainer's result for a delivered segment; an unknown outcome counts as CORRUPT.
MixedSegmentResult Sanitise(const control_page::MixedSegment& mixed) {
  MixedSegmentResult result;
  switch (static_cast<Outcome>(mixed.outcome)) {
    case Outcome::kArrived:
    case Outcome::kRefused:
      result.outcome = static_cast<Outcome>(mixed.outcome);
      break;
    default:
      result.outcome = Outcome::kCorrupt;
  }
  if (result.outcome == Outcome::kArrived) {
    result.difference_squared = ClampDistance(mixed.difference_squared);
  }
  return result;
}

}  // namespace

CommandReader::CommandReader(AttachId attach, const Arena* arena)
    : attach_(attach),
      arena_(arena),
      delivered_(arena->layout().rows()),
      results_(arena->layout().rows()) {}

absl::Status CommandReader::Drain(Sink sink) {
  ControlPage* const page = arena_->page();
  const uint64_t posted = page->commands_posted.load(std::memory_order_acquire);
  if (is_overwritten_ || posted - taken_ > kCommandsMax) {
    is_overwritten_ = true;
    return absl::DataLossError(absl::StrCat(
        "the trainer's count of posted commands is ", posted, " while ", taken_, " were taken and ",
        kCommandsMax,
        " fit: the control page was overwritten; look for a write out of bounds in the "
        "trainer, and attach it again"));
  }
  while (taken_ != posted) {
    const Command command = CopyOnce(page->commands[taken_ % kCommandsMax]);
    ++taken_;
    page->commands_taken.store(taken_, std::memory_order_release);
    Take(command, sink);
  }
  return absl::OkStatus();
}

void CommandReader::Take(const Command& command, Sink sink) {
  const Round round{command.round};
  if (round == kNoRound || round > kRoundMax) return;
  switch (static_cast<CommandKind>(command.kind)) {
    case CommandKind::kPublish: {
      if (command.slot >= arena_->layout().slots) break;
      Published published{attach_, round, SlotId{command.slot}};
      published.peers_max =
          static_cast<uint8_t>(command.distance_bits >> control_page::kPeersShift);
      if (arena_->step_page() != nullptr) {
        published.record = CopyOnce(arena_->step_page()->published[command.slot]);
        published.is_withheld = command.distance_bits == control_page::kWithheld;
        published.stop = std::min(arena_->page()->stop.load(), kStepMax);
      }
      if (published.record.step <= kStepMax) sink(published);
      break;
    }
    case CommandKind::kSkip:
      return sink(PublishSkipped{attach_, round});
    case CommandKind::kCollect:
      return sink(CollectRequested{attach_, round, command.slot == 1});
    case CommandKind::kCaughtUp:
      return sink(CaughtUp{attach_});
    case CommandKind::kAgree: {
      const double distance = std::bit_cast<double>(command.distance_bits);
      if (std::isnan(distance) || distance < 0 || command.slot > 1) break;
      return sink(AgreementWanted{attach_, round, distance, command.slot == 1});
    }
    case CommandKind::kMeet: {
      MeetingRequested meeting{attach_, command.slot == 1, WayOfRequest(command.distance_bits)};
      (meeting.first ? meeting.step : meeting.digest) = DigestOfRequest(command.distance_bits);
      meeting.step = std::min(meeting.step, kStepMax);
      meeting.stop = arena_->page()->stop.load();
      meeting.terms = ConsensusWaitOfWord(arena_->page()->meeting_terms.load());
      return sink(meeting);
    }
    case CommandKind::kPullAgain:
      ReadMixed(round);
      return sink(PullAgainRequested{attach_, round, results_});
    case CommandKind::kCopyTaskDone:
      for (size_t i = 0; i < results_.size(); ++i) {
        results_[i] = Sanitise(CopyOnce(arena_->mixed()[i]));
      }
      return sink(CopyTaskDone{attach_, results_});
    case CommandKind::kMixed:
      ReadMixed(round);
      return sink(Mixed{attach_, round, results_});
  }
}

void CommandReader::ExpectMixed(Round round, absl::Span<const FrozenSegment> segments) {
  WEIGHTMESH_CHECK(segments.size() == delivered_.size(), "a collect must have a row for each pull");
  delivered_round_ = round;
  for (size_t i = 0; i < delivered_.size(); ++i) delivered_[i] = segments[i].delivered;
}

void CommandReader::ReadMixed(Round round) {
  const absl::Span<const control_page::MixedSegment> rows = arena_->mixed();
  for (size_t i = 0; i < results_.size(); ++i) {
    const bool expected = round == delivered_round_ && delivered_[i];
    results_[i] = expected ? Sanitise(CopyOnce(rows[i])) : MixedSegmentResult{};
  }
}

std::vector<std::pair<std::string, double>> CommandReader::Scalars() const {
  const ControlPage& page = *arena_->page();
  const uint64_t count = std::min<uint64_t>(page.scalar_count.load(std::memory_order_acquire),
                                            control_page::kScalarsMax);
  std::vector<std::pair<std::string, double>> scalars;
  for (uint64_t i = 0; i < count; ++i) {
    char name[control_page::kScalarNameBytesMax];
    std::memcpy(name, page.scalars[i].name, sizeof name);
    std::atomic_signal_fence(std::memory_order_seq_cst);
    const auto* end = static_cast<const char*>(std::memchr(name, 0, sizeof name));
    if (end == nullptr || end == name) continue;
    if (!utf8::IsPrintable(name)) continue;
    const uint64_t bits = page.scalars[i].value_bits.load(std::memory_order_relaxed);
    scalars.emplace_back(std::string(name, static_cast<size_t>(end - name)),
                         std::bit_cast<double>(bits));
  }
  return scalars;
}

}  // namespace weightmesh
