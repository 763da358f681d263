// Which snapshot a request gets, and when a slot goes back to the trainer.
#include "daemon/core/source/published_snapshots.h"

#include <algorithm>

namespace weightmesh {
namespace {

// How often a reader may take each segment of one snapshot. Once is enough; in async once in each
// of its rounds for which the snapshot is new enough. Without a limit a reader could keep the slot
// from the trainer for ever.
constexpr size_t kReadsPerSegmentMax = 2;

}  // namespace

PublishedSnapshots::PublishedSnapshots(AttachId attach, const RunConfig* config, SlotKeeper* keeper,
                                       uint32_t segments)
    : attach_(attach), config_(config), keeper_(keeper), segments_(segments) {}

void PublishedSnapshots::Publish(SlotId slot_id, Round round, bool claimed, uint32_t roster_size) {
  passed_round_ = round;
  published_round_ = round;
  history_[published_count_++ % kRoundsRemembered] = round;
  readers_.resize(roster_size);
  Slot& slot = slots_[Value(slot_id)];
  slot.round = round;
  slot.held = config_->mode == Mode::kLockstep;
  slot.claimed = claimed;
  slot.reads.assign(roster_size, 0);
  ReleaseIfUnused(slot_id);
}

void PublishedSnapshots::ClaimsEnded(SlotId slot) {
  slots_[Value(slot)].claimed = false;
  ReleaseIfUnused(slot);
}

PublishedSnapshots::Choice PublishedSnapshots::Choose(const PullRequest& request,
                                                      uint32_t reader) const {
  const bool takes_newest = config_->mode == Mode::kAsync || CatchesUp(request);
  const Round round_being_read = RoundReadBy(reader);
  Choice choice = takes_newest ? ChooseNewest(request, round_being_read)
                               : ChooseRound(request.round, round_being_read);
  if (choice.verdict == wire::Verdict::kData && HasReadEnough(choice.slot, reader)) {
    choice.verdict = wire::Verdict::kBusy;
  }
  return choice;
}

PublishedSnapshots::Choice PublishedSnapshots::ChooseRound(Round round,
                                                           Round round_being_read) const {
  if (round > passed_round_) return {wire::Verdict::kWaiting};
  for (uint32_t k = 0; k < slots_.size(); ++k) {
    if (slots_[k].round != round || round == kNoRound) continue;
    if (round_being_read != kNoRound && round_being_read != round) return {wire::Verdict::kWaiting};
    return {wire::Verdict::kData, SlotId{k}};
  }
  return {VerdictWithoutSlot(round)};
}

// The newest snapshot that is new enough. There is no GONE or SKIPPED here: a snapshot that is lost
// has a newer one after it, and a skipped round has neighbours.
PublishedSnapshots::Choice PublishedSnapshots::ChooseNewest(const PullRequest& request,
                                                            Round round_being_read) const {
  Round oldest = allows_stale_ ? OldestRound(*config_, request.round) : request.round;
  if (CatchesUp(request)) oldest = request.oldest_round;
  Choice newest{wire::Verdict::kWaiting};
  for (uint32_t k = 0; k < slots_.size(); ++k) {
    const Round round = slots_[k].round;
    if (round == kNoRound || round < oldest) continue;
    if (round_being_read != kNoRound && round_being_read != round) continue;
    if (newest.verdict == wire::Verdict::kData && round <= RoundIn(newest.slot)) continue;
    newest = {wire::Verdict::kData, SlotId{k}};
  }
  return newest;
}

// Joining replicas all read the newest round, so that they take at most one slot from the trainer.
bool PublishedSnapshots::HasRoomToCatchUp(uint64_t catch_ups_max) const {
  if (catch_ups_ == 0) return true;
  return catch_ups_ < catch_ups_max && catch_up_round_ == published_round_;
}

bool PublishedSnapshots::HasReadEnough(SlotId slot, uint32_t reader) const {
  const std::vector<uint32_t>& reads = slots_[Value(slot)].reads;
  const size_t reads_max =
      (kReadsPerSegmentMax + config_->staleness_rounds_max) * config_->peers * segments_;
  return reader < reads.size() && reads[reader] >= reads_max;
}

Round PublishedSnapshots::RoundReadBy(uint32_t reader) const {
  const bool reads = reader < readers_.size() && readers_[reader].transfers > 0;
  return reads ? readers_[reader].round : kNoRound;
}

wire::Verdict PublishedSnapshots::VerdictWithoutSlot(Round round) const {
  const size_t remembered = std::min(published_count_, kRoundsRemembered);
  bool older_known = published_count_ <= kRoundsRemembered;
  for (size_t k = 0; k < remembered; ++k) {
    if (history_[k] == round) return wire::Verdict::kGone;
    older_known |= history_[k] < round;
  }
  return older_known ? wire::Verdict::kSkipped : wire::Verdict::kGone;
}

bool PublishedSnapshots::BeginRead(SlotId slot_id, const PullRequest& request, uint32_t reader) {
  Slot& slot = slots_[Value(slot_id)];
  if (!slot.held && !keeper_->Hold(attach_, slot_id, slot.round)) {
    slot.round = kNoRound;
    return false;
  }
  slot.held = true;
  ++slot.transfers;
  if (reader >= slot.reads.size()) slot.reads.resize(reader + 1, 0);  // it has joined since
  ++slot.reads[reader];
  if (reader >= readers_.size()) readers_.resize(reader + 1);
  readers_[reader].round = slot.round;
  ++readers_[reader].transfers;
  if (CatchesUp(request)) {
    ++catch_ups_;
    catch_up_round_ = slot.round;
  }
  return true;
}

bool PublishedSnapshots::EndRead(SlotId slot, const PullRequest& request, uint32_t reader) {
  --slots_[Value(slot)].transfers;
  if (CatchesUp(request)) --catch_ups_;
  const bool reads_nothing = --readers_[reader].transfers == 0;
  ReleaseIfUnused(slot);
  return reads_nothing || CatchesUp(request);
}

void PublishedSnapshots::ReleaseIfUnused(SlotId slot_id) {
  Slot& slot = slots_[Value(slot_id)];
  if (!slot.held || slot.transfers > 0 || slot.claimed) return;
  slot.held = false;
  keeper_->Release(attach_, slot_id, slot.round);
}

bool PublishedSnapshots::IsIdle() const {
  return std::all_of(slots_.begin(), slots_.end(),
                     [](const Slot& slot) { return slot.transfers == 0 && !slot.claimed; });
}

std::vector<uint32_t> PublishedSnapshots::Readers() const {
  std::vector<uint32_t> readers;
  for (uint32_t reader = 0; reader < readers_.size(); ++reader) {
    if (readers_[reader].transfers > 0) readers.push_back(reader);
  }
  return readers;
}

}  // namespace weightmesh
